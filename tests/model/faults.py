"""Faults. Each is a generator that takes the `Run`: the callers start at its `yield`, and it then ends the fault."""

import contextlib
import itertools
import signal
import time
from collections.abc import Callable
from dataclasses import dataclass

from shardkv import Client, InvalidArgument
from shardkv.base.this_program import process_name
from tests.model.caller import MIDDLE

SENT_S = 0.2
"""Time for the callers' first requests to arrive. A slower one only misses the fault."""
SILENT_S = 1.2
"""Long enough for clients to abandon a process."""
SHARDS_MAX = 8
DISCONNECTS = 8
DROPPED = b"dropped/"
"""A prefix of no caller, between those of others."""


@dataclass(frozen=True)
class Fault:
    name: str
    during: Callable
    """Takes the `Run`, and returns a context manager."""
    direct: bool | None = None
    """Which clients it is aimed at. None: both kinds."""


FAULTS = {}


def fault(*, direct=None):
    def register(generator):
        FAULTS[generator.__name__] = Fault(generator.__name__, contextlib.contextmanager(generator), direct)
        return FAULTS[generator.__name__]

    return register


@fault()
def calm(run):
    yield


# Links


def _on_links(run, names, command):
    for name in names:
        run.world.wires.do(getattr(run.world.proxies[name], command))


def _lost_replies(run, names, changes=()):
    _on_links(run, names, "lose_all_answers")
    yield
    run.wait_for_callers(SENT_S)
    run.finish([change(run, keyspace) for change in changes for keyspace in run.keyspaces])
    _on_links(run, names, "cut_mute")


def _late_requests(run, names, changes=()):
    _on_links(run, names, "strand")
    yield
    run.wait_for_callers(SENT_S)
    _on_links(run, names, "cut_senders")
    run.wait_for_callers()
    run.finish([change(run, keyspace) for change in changes for keyspace in run.keyspaces])
    _on_links(run, names, "heal")
    time.sleep(SENT_S)
    _on_links(run, names, "cut_mute")


@fault(direct=False)
def lost_router_replies(run):
    yield from _lost_replies(run, run.world.routers)


@fault()
def lost_node_replies(run):
    yield from _lost_replies(run, run.world.nodes)


@fault(direct=False)
def late_router_requests(run):
    yield from _late_requests(run, run.world.routers)


@fault()
def late_node_requests(run):
    yield from _late_requests(run, run.world.nodes)


# Processes


def _pause(run, name, seconds):
    run.world.signal(name, signal.SIGSTOP)
    yield
    run.wait_for_callers(seconds)
    run.world.signal(name, signal.SIGCONT)
    time.sleep(SENT_S)


def _restart(run, name):
    yield
    time.sleep(run.rng.uniform(0, 0.05))
    run.world.kill(name)
    run.world.restart(name)
    run.world.wait_serving()


@fault()
def disconnected_clients(run):
    """The operator disconnects the callers, also from writes that have started and whose replies are held back."""
    _on_links(run, run.world.nodes[:1], "lose_all_answers")
    yield
    run.wait_for_callers(SENT_S)
    listed, disconnected = 0, 0
    with run.callers_kept_busy():
        for _ in range(DISCONNECTS):
            for client in run.admin.clients().clients:
                if client.name.endswith(process_name()):
                    listed += 1
                    with contextlib.suppress(InvalidArgument):  # its last connection has ended since the listing
                        run.admin.disconnect(client.id)
                        disconnected += 1
            _on_links(run, run.world.nodes[:1], "cut_mute")
    assert disconnected or not listed


@fault(direct=False)
def paused_router(run):
    yield from _pause(run, run.world.routers[run.rounds["paused_router"] % len(run.world.routers)], 3 * SILENT_S)


@fault()
def paused_node(run):
    yield from _pause(run, run.rng.choice(run.world.nodes), SILENT_S)


@fault(direct=False)
def restarted_router(run):
    yield from _restart(run, run.rng.choice(run.world.routers))


@fault()
def restarted_node(run):
    yield from _restart(run, run.rng.choice(run.world.nodes))


@fault()
def restarted_hung_node(run):
    """What `cluster restart NAME` does to a node that hangs. This cluster has no launcher to run the command."""
    name = run.rng.choice(run.world.nodes)
    run.world.signal(name, signal.SIGSTOP)
    yield
    run.world.signal(name, signal.SIGTERM)
    run.wait_for_callers(SILENT_S)
    run.world.kill(name)
    run.world.restart(name)
    run.world.wait_serving()


# Shards


def holders(shard):
    return [replica.node for replica in shard.replicas]


def _move(run, shard):
    target = run.rng.choice([node for node in run.world.nodes if node not in holders(shard)])
    return run.admin.move_shard(shard.id, target, source=run.rng.choice(holders(shard)))


def _split(run, keyspace):
    shards = run.admin.shards(keyspace)
    if len(shards) >= SHARDS_MAX:
        return _merge(run, keyspace)
    if keyspace == "hash":
        shard = max(shards, key=lambda shard: (shard.stop or 2**64) - shard.start)
        return run.admin.split_shard(shard.id, at=(shard.start + (shard.stop or 2**64)) // 2)
    middles = {caller.prefix + MIDDLE for caller in run.callers if caller.partition == keyspace}
    at = run.rng.choice(sorted(middles - {shard.start for shard in shards}))
    return run.admin.split_shard([shard for shard in shards if shard.start < at][-1].id, at=at)


def _merge(run, keyspace):
    shards = run.admin.shards(keyspace)
    if len(shards) <= 2:
        return _split(run, keyspace)
    left, right = run.rng.choice(list(itertools.pairwise(shards)))
    return run.admin.merge_shards(left.id, right.id)


def _move_any(run, keyspace):
    return _move(run, run.rng.choice(run.admin.shards(keyspace)))


def change_any(run, keyspace):
    return run.rng.choice([_move_any, _split, _merge])(run, keyspace)


def _change_under_load(run, change):
    with run.callers_kept_busy():
        yield
        run.finish([change(run, keyspace) for keyspace in run.keyspaces])


@fault()
def move(run):
    yield from _change_under_load(run, _move_any)


@fault()
def split(run):
    yield from _change_under_load(run, _split)


@fault()
def merge(run):
    yield from _change_under_load(run, _merge)


def _drop_other_keys(run, keyspace):
    """In the hash keyspace, that replaces every shard."""
    with run.client(Client, keyspace) as db:
        db.put_many({b"%b%d" % (DROPPED, number): b"" for number in range(20)})
    return run.admin.drop_range(keyspace, prefix=DROPPED)


@fault()
def dropped_range(run):
    yield from _change_under_load(run, _drop_other_keys)
    for keyspace in run.keyspaces:
        with run.client(Client, keyspace) as db:
            assert db.count(prefix=DROPPED) == 0


@fault()
def backup(run):
    with run.callers_kept_busy():
        yield
        run.admin.create_backup(run.world.directory / "backups")


@fault(direct=True)
def stale_routes(run):
    run.finish([_move(run, shard) for keyspace in run.keyspaces for shard in run.admin.shards(keyspace)])
    yield


@fault(direct=False)
def late_requests_after_a_change(run):
    """The first copy of each request arrives when its shard has moved, split or merged."""
    yield from _late_requests(run, run.world.routers, [run.rng.choice([_move_any, _split, _merge])])


@fault(direct=False)
def retries_after_a_change(run):
    """The retry of each request arrives when its shard has moved, split or merged."""
    yield from _lost_replies(run, run.world.routers, [run.rng.choice([_move_any, _split, _merge])])


@fault()
def slow_move(run):
    """The first answers of the source take so long that its clock seems to be behind."""
    delay_s = 0.6
    shard = run.rng.choice(run.admin.shards("hash"))
    run.world.wires.do(lambda: run.world.proxies[shard.node].delay(delay_s))
    job = _move(run, shard)
    time.sleep(5 * delay_s)  # a hello and a request, there and back
    run.world.heal()
    run.finish([job])
    yield
