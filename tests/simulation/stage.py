"""`Stage`: a quiet cluster whose shards are sent single frames, to stop a transaction at a chosen step."""

import asyncio
from contextlib import suppress

from shardkv import AsyncClient, errors
from shardkv.control.shards import replicas
from shardkv.control.shards.meta_txn import MetaTxnBuilder
from shardkv.errors import ShardKVError
from shardkv.transport.channel import Channel
from shardkv.wire.checks import DELETE, PUT
from shardkv.wire.frames import WANT_VERSIONS, Call, RawAnswer, Read, Refused, Write, route_of
from shardkv.wire.hello import Identity
from shardkv.wire.messages import decode_any, raw
from shardkv.wire.transactions import commit_frame
from tests.simulation.story import Story, expect
from tests.simulation.world import scheduler
from tests.simulation.world.cluster import ROUTERS, Shape

TIMEOUT_MS = 12_000
DELETION = DELETE, b"", 0


def put(value, ttl_ms=0):
    return PUT, value, ttl_ms


class Sent:
    """A request. `result` is its reply, the payload of that, or its error."""

    def __init__(self):
        self.is_done, self.result = False, None

    def __call__(self, reply):
        if isinstance(reply, Refused):
            reply = reply.error()
        elif getattr(reply, "problems", None):
            reply = reply.problems[0].error()
        self.is_done, self.result = True, decode_any(reply.payload) if isinstance(reply, RawAnswer) else reply

    def wait(self):
        assert scheduler.run(TIMEOUT_MS / 1000 + 2, lambda: self.is_done), "A request is never answered."
        return self.result

    @property
    def succeeds(self):
        return not isinstance(self.wait(), ShardKVError)


class Sender:
    """A process with one connection. It never retries."""

    def __init__(self, target="router-1", role="client"):
        self.loop = scheduler.Loop(f"sender-{next(scheduler.serial)}")
        self._channel = Channel([f"{target}:1"], me=lambda: Identity(role, self.loop.name))
        self.loop.call_soon(self._channel.start)
        assert scheduler.run(5, lambda: self._channel.connected)

    def send(self, frame):
        sent, frame.deadline_ms = Sent(), frame.deadline_ms or TIMEOUT_MS
        self.send_with_callback(frame, sent)
        return sent

    def send_with_callback(self, frame, on_reply):
        self.loop.call_soon(self._channel.send, frame, on_reply)

    def call(self, op, message, deadline_ms=None):
        return self.send(Call(0, 0, 0, deadline_ms, op, raw(message)))

    def read(self, *keys):
        return self.send(Read(0, 0, 0, None, [*keys], want=WANT_VERSIONS))

    def get(self, key):
        result = self.read(key).wait()
        return result if isinstance(result, ShardKVError) else result.values[0]

    def write(self, key, value, ttl_ms=0):
        return self.send(Write(0, 0, 0, None, None, 0, PUT, [key], [value], want=WANT_VERSIONS, ttl_ms=ttl_ms))

    def put(self, key, value, ttl_ms=0):
        """Returns the version."""
        answer = self.write(key, value, ttl_ms).wait()
        if isinstance(answer, Exception):
            raise answer
        return answer.versions

    def commit(
        self,
        changed,
        reads=None,
        ranges=(),
        *,
        owner=b"",
        session=None,
        again=False,
        deadline_ms=None,
        route=0,
        home=None,
    ):
        frame = commit_frame(changed, reads or {}, ranges, owner, home=home)
        frame.sessions, frame.numbers, frame.again = session or scheduler.rng.randbytes(16), 1, again
        frame.want, frame.deadline_ms = WANT_VERSIONS, deadline_ms
        frame.routes = [route] * len(frame.keys) if route else None
        return self.send(frame)


class Stage:
    """Three shards with three primaries. Keys that start with `a`, `b` and `c` are in one each, in this order."""

    def __init__(self, replicas=1, *, nodes=3, **shape):
        self.story = story = Story(Shape(nodes=nodes, replicas=replicas, shards=3, **shape))
        story.clients.stop()
        self.cluster, self.faults, self.admin = story.cluster, story.faults, story.admin
        self.a, self.b, self.c = self._prefixes()
        assert len({*map(self.node_of, (self.a, self.b, self.c))}) == 3
        self.db = Sender()
        warm_up = {prefix + b"warm": put(b"") for prefix in (self.a, self.b, self.c)}
        assert self.db.commit(warm_up).succeeds
        scheduler.run(0.3)

    def _prefixes(self):
        view = self.cluster.topology.keyspaces["default"]
        if view.partition == "range":
            return [shard.start + b"!" for shard in view.shards]
        candidates = ([b"%c{%d}" % (letter, number) for number in range(100)] for letter in b"abc")
        return [next(key for key in keys if view.position(key) == at) for at, keys in enumerate(candidates)]

    def shard_of(self, key):
        return self.cluster.topology.keyspaces["default"].shard_for(key)

    def node_of(self, key):
        return self.shard_of(key).node

    def route_of(self, key):
        return route_of(self.shard_of(key).id, self.shard_of(key).epoch)

    def stop_at(self, step, strike, *arguments, **options):
        """Send a commit, and call `strike` with the node that reaches a failpoint. Returns the request."""
        struck = []
        self.faults.ambush([step], lambda node: (struck.append(node), strike(node)))
        sent = self.db.commit(*arguments, **options)
        self.story.wait(lambda: struck)
        return sent

    def pause_before_commit(self, seconds, *arguments, **options):
        """All participants are prepared, and the home is frozen."""
        return self.stop_at("home.prepared", lambda node: self.faults.pause(node, seconds), *arguments, **options)

    def commit_without_finish(self, seconds, changed, *arguments):
        """The client has its answer, but the participant of `b` hears nothing from the home."""
        links = [(self.node_of(self.a), self.node_of(self.b))]
        cut = lambda node: self.faults.cut_links(links, seconds)  # noqa: E731
        assert self.stop_at("home.committed", cut, changed, *arguments).succeeds

    def raise_epoch(self, key):
        """End the period of a shard, as an aborted change does."""
        builder = MetaTxnBuilder(self.cluster.topology)
        builder.put_shard(replicas.next_epoch(self.shard_of(key), ""))
        txn = builder.txn()
        self.cluster.machines[self.cluster.store_host].loop.create_task(self.cluster.store.txn(txn.compares, txn.puts))

    def locks(self):
        """The claims and unfinished transactions of all running nodes."""
        processes = [each.process for each in self.cluster.machines.values() if each.runs and each.process]
        states = [state for each in processes for state in each._transactions._shards.states.values()]
        claims = sum(len([*queue]) for each in processes for queue in each._committer.claims.queues.values())
        return claims + sum(len(state.participants) + len(state.running) + len(state.committed) for state in states)

    def expect_no_locks(self, seconds=3):
        expect(scheduler.run(seconds, lambda: not self.locks()), "A lock or record is left.")

    def expect_values(self, values, finding="The transaction is torn"):
        found = {key: self.db.get(key) for key in values}
        expect(found == values, f"{finding}: {found}, not {values}.")

    def expect_whole(self, *keys):
        found = [*map(self.db.get, keys)]
        expect(len({*found}) == 1, f"The transaction is torn: {found}.")

    def end(self):
        self.expect_no_locks()
        return self.story


def keep_adding(s, callers, keys_of):
    """Let callers add to keys in transactions. Returns the function that stops them."""
    is_running, stopped = [True], []

    async def add(tx, number):
        for key in keys_of(number):
            tx.add(key)

    async def call(db, number):
        while is_running:
            with suppress(errors.TryAgain, errors.OutcomeUnknown):
                await db.transact(add, number)

    async def program():
        async with AsyncClient(ROUTERS, timeout=10) as db:
            stopped.append(await asyncio.gather(*(call(db, number) for number in range(callers))))

    def stop():
        is_running.clear()
        s.faults.heal()
        for machine in s.cluster.machines.values():
            machine.disk.slow_s = 0
        s.story.wait(lambda: stopped, 40)

    scheduler.Loop("callers").create_task(program())
    return stop
