"""The callers of transactions: what a function sees, hot keys, and calls that end early."""

import asyncio
from contextlib import suppress
from itertools import count

from shardkv import AsyncClient, Client, WriteBatch
from shardkv.backup.restoring.diff_restore import wait_usable
from shardkv.client.aio.flow import queued_transaction, windows
from shardkv.wire.frames import Read, Write
from shardkv.wire.snapshot import OpenSnapshot
from shardkv.wire.transactions import ClaimRequest
from tests.simulation.stage import Stage, put
from tests.simulation.story import expect
from tests.simulation.transactions import TransactionStory
from tests.simulation.workloads.operations import LOCATION
from tests.simulation.world import network, scheduler
from tests.simulation.world.cluster import ROUTERS, Shape
from tests.simulation.world.network import BlockingSocket
from tests.simulation.world.scheduler import rng, run

HOT = [b"1-hot", b"\xc8-hot"]
"""In two shards."""


def _quiet_story():
    return TransactionStory(Shape(shards=2, partition="range"), programs=0)


def _start(story, name, function, tasks=1):
    """Start a program whose tasks each await `function(db)`. Returns its loop."""

    async def program():
        db = AsyncClient(ROUTERS)
        await asyncio.gather(*(story.as_program(function(db)) for _ in range(tasks)))

    loop = scheduler.Loop(name)
    loop.create_task(program())
    return loop


def _increment(seconds, done):
    async def function(tx):
        for key in rng.sample(HOT, 2):
            await tx.incr(key)
        await asyncio.sleep(seconds)

    async def call(db):
        await db.transact(function)
        done.append(scheduler.peek())

    return call


def _repeat(call, is_over):
    async def calls(db):
        while not is_over():
            await call(db)

    return calls


def _beside_transfers(call):
    story = TransactionStory(Shape(nodes=4, shards=8), calls=["transfer", "blind_transfer", call], rate_s=20)
    run(1.5)
    story.expect_no_failures(since=0)
    return story


def audits_meet_transfers():
    return _beside_transfers("audit")


def scans_meet_transfers():
    return _beside_transfers("scan_everything")


def overlapping_reads_meet_writes():
    story = TransactionStory(Shape(nodes=4, shards=8), calls=["overlap_reads", "insert"], tasks=1, rate_s=8)
    run(3)
    story.expect_no_failures(since=0)
    return story


def absent_key_comes_and_goes_between_reads():
    """A token is in one of two keys. It moves before each request of the first attempt that looks for it."""
    story = _quiet_story()
    with Client(ROUTERS) as db, Client(ROUTERS) as mover:
        mover.put(HOT[1], "token")
        moves, send = [HOT, HOT[::-1], None], db._send

        def send_after_a_move(request, timeout_s):
            if moves and (move := moves.pop()):
                batch = WriteBatch()
                batch.delete(move[0]), batch.put(move[1], "token")
                mover.write(batch, atomic=True)
            return send(request, timeout_s)

        db._send = send_after_a_move
        expect(db.transact(lambda tx: any(map(tx.get, HOT))), "The function saw the token in neither key.")
    return story


def keyspace_is_replaced_during_an_attempt():
    """The restored rows have the versions that the attempt has read. The swap comes before each kind of request."""
    story = _quiet_story()
    story.clients.stop()
    story.admin.create_keyspace("built", partition=rng.choice(["hash", "range"]), shards=2)
    many = [b"row:%d" % number for number in range(140)]

    def restore():
        story.admin.restore_backup(LOCATION, keyspace="built", replace=True)

    def expect_a_repeat(what, function, kind, *, skipped=0, runs=2):
        """Swap before a request of this kind, after `skipped` others."""
        requests, results = count(), []

        def send_after_a_swap(request, timeout_s):
            if isinstance(request, kind) and next(requests) == skipped:
                restore()
            answer = Client._send(db, request, timeout_s)
            if hasattr(answer, "marks"):
                answer.marks = None  # so that every read needs a check
            return answer

        db._send = send_after_a_swap
        db.transact(lambda tx: (results.append(None), function(tx)))
        expect(len(results) >= runs, f"A function has not run again after a swap before {what}.")

    def conflict_first(tx):
        if tx.get("a") == b"changed":
            restore()
        tx.put("result", "")

    with Client(ROUTERS, keyspace="built", timeout=60, direct=rng.random() < 0.5) as db:
        wait_usable(db, 5)
        db.put_many(dict.fromkeys([b"a", b"z", *many], "built"))
        story.admin.create_backup(LOCATION)
        expect_a_repeat("a read", lambda tx: (tx.get("a"), tx.get("z")), Read, skipped=1)
        expect_a_repeat("a check of keys", lambda tx: (tx.get("a"), tx.get("absent")), Read, skipped=2)
        expect_a_repeat("a check of a range", lambda tx: tx.count(prefix="a"), ClaimRequest)
        expect_a_repeat("a snapshot", lambda tx: [tx.get(key) for key in [b"row:", *many]], OpenSnapshot)
        expect_a_repeat("the commit", lambda tx: tx.put("result", tx.get("a")), Write)
        expect_a_repeat("the commit of a scan", lambda tx: tx.add("empty", tx.count(prefix="b")), Write)
        db.put("a", "changed")
        expect_a_repeat("the commit of reserved rows", conflict_first, Write, skipped=1, runs=3)
    story.admin.drop_keyspace("built")
    return story


def slow_function_on_hot_keys():
    """64 callers and a plain writer share two keys with a function that takes 100 ms, while a shard is split."""
    story, fast, slow, plain = _quiet_story(), [], [], []

    async def write(db):
        plain.append(await db.incr(HOT[0], timeout=3))

    def is_over():
        return story.clients.quiet or (len(slow) >= 2 and story.cluster.topology.jobs[job.id].ended_ms)

    job = story.admin.split_shard(1, at=b"2")
    _start(story, "fast", _repeat(_increment(0, fast), is_over), tasks=64)
    _start(story, "slow", _repeat(_increment(0.1, slow), is_over))
    _start(story, "plain", _repeat(write, is_over))
    run(12, lambda: story.clients.failures or is_over())
    story.clients.stop()
    story.expect_no_failures(since=0)
    expect(story.admin.job(job.id).state == "done", "The split did not succeed.")
    with Client(ROUTERS) as db:
        sums = [int(value or 0) for value in db.get_many(HOT).values()]
    expect(sums == [len(fast + slow + plain), len(fast + slow)], "The counters are wrong.")
    return story


def client_freezes_with_64_reservations():
    queued_transaction.FIXED_PERMITS, windows.START_BYTES = 100, 1 << 30  # as with threads, none waits in the client
    windows.OrderedClaim.wait = lambda _: asyncio.sleep(0)
    story = _quiet_story()
    loop = _start(story, "frozen", _increment(0.5, []), tasks=70)
    story.wait(lambda: sum("RESERVATION" in each for each in story.claims()) >= 64)
    loop.pause()
    frozen_at = scheduler.peek()
    with Client(ROUTERS, timeout=10) as db:
        db.put_many(dict.fromkeys(HOT, "0"))
    expect(scheduler.peek() < frozen_at + 3, f"Writes resumed after {scheduler.peek() - frozen_at:.1f} s.")
    loop.resume()
    return story


@network.without_slow_messages()  # it looks at the claims at fixed times
def calls_end_early_with_reservations():
    """By an error, a return without writes, and a cancellation in the function and while it waits for its turn."""
    story, ended = _quiet_story(), []

    async def second_attempt(db, then):
        attempts = []

        async def function(tx):
            attempts.append(await tx.get_many(HOT))
            if len(attempts) > 1:
                return await then(tx)
            tx.put_many(dict.fromkeys(HOT, "first"))
            await db.put(HOT[0], "disturbs")
            return await asyncio.sleep(0.4)  # earns a long lease

        await db.transact(function)

    async def fail(tx):
        raise ZeroDivisionError

    async def cancel_two(db):
        calls = [asyncio.ensure_future(second_attempt(db, lambda tx: asyncio.sleep(60))) for _ in range(2)]
        await asyncio.sleep(0.8)
        expect(len(story.claims()) >= 3, "No call waits for its turn.")
        for call in rng.sample(calls, 2):
            call.cancel()
        await asyncio.wait(calls)
        expect(all(call.cancelled() for call in calls), "A cancellation was lost.")

    async def program(db):
        for call in (second_attempt(db, fail), second_attempt(db, lambda tx: asyncio.sleep(0)), cancel_two(db)):
            with suppress(ZeroDivisionError):
                await call
            await asyncio.sleep(0.1)
            expect(not story.claims(), f"A call has ended, but {story.claims()[:1]}.")
        ended.append(True)

    _start(story, "program", program)
    story.wait(lambda: ended or scheduler.findings)
    return story


def _redis(*commands):
    """Return the replies to inline commands."""
    connection = BlockingSocket(("router-1", 1), scheduler.peek() + 1)
    connection.settimeout(10)
    connection.send(b"\r\n".join([*commands, b"PING\r\n"]))
    replies, room = b"", bytearray(4096)
    while not replies.endswith(b"+PONG\r\n"):
        expect(count := connection.recv_into(room), f"The router has hung up after {replies}.")
        replies += room[:count]
    connection.close()
    return replies.split(b"\r\n")[:-2]


def _redis_deletes_on_a_full_disk(replicas):
    """The disk is that of the home, then that of the other part. With replicas, all disks are full."""
    s = Stage(replicas)
    keys = a, b = s.a, s.b
    for full in [[a], [b]] if replicas == 1 else [[a, b, s.c]]:
        rows = {key + number: put(b"1") for key in keys for number in (b"", b"2")}
        assert s.db.commit(rows).succeeds
        s.expect_no_locks()
        disks = [s.cluster.machines[s.node_of(key)].disk for key in full]
        for disk in disks:
            disk.room = 4 << 20
        run(1.5)
        for second in b"SET %s 2" % b, b"UNLINK " + b:
            refusal = _redis(b"MULTI", b"DEL " + a, second, b"EXEC")[-1]
            is_refused = refusal.startswith(b"-") and b"only deletes" in refusal and b"transaction=False" in refusal
            expect(is_refused, f"A full disk answers a commit with {refusal}.")
        s.expect_values(dict.fromkeys(rows, b"1"))
        replies = _redis(b"DEL %s %s none" % keys, b"DEL %s2" % a, b"UNLINK %s2" % b)
        expect(replies == [b":2", b":1", b":1"], f"A full disk refuses DEL: {replies}.")
        s.expect_values(dict.fromkeys(rows), "A deleted key remains")
        for disk in disks:
            disk.room = None
        s.story.wait(lambda: s.db.commit(dict.fromkeys(keys, put(b"0"))).succeeds)
    return s.end()


def redis_deletes_on_a_full_disk():
    return _redis_deletes_on_a_full_disk(1)


def redis_deletes_on_full_replicas():
    return _redis_deletes_on_a_full_disk(3)


def _attempts_beside_leases(*, writes):
    """32 functions read two keys with a TTL, and an absent key of their own. Returns the attempts of each."""
    story, runs = _quiet_story(), []
    with Client(ROUTERS) as db:
        db.put_many(dict.fromkeys(HOT, "lease"), ttl=1000)

    async def call(db):
        key, attempts = b"d-%d" % rng.getrandbits(32), []

        async def function(tx):
            attempts.append(True)
            await tx.get_many([*HOT, key])
            if writes:
                tx.put(key, "done")

        await db.transact(function)
        runs.append(len(attempts))

    _start(story, "callers", call, tasks=32)
    run(12, lambda: story.clients.failures or len(runs) == 32)
    story.expect_no_failures(since=0)
    expect(len(runs) == 32, "Some calls have not ended.")
    return story, runs


def readers_share_keys_with_a_ttl():
    story, runs = _attempts_beside_leases(writes=False)
    expect(max(runs) == 1, f"Readers conflict with each other: {runs}.")
    return story


def writers_share_keys_with_a_ttl():
    story, runs = _attempts_beside_leases(writes=True)
    expect(max(runs) == 1, f"Writers conflict on keys that they only read: {runs}.")
    return story
