"""A cache that is full: its hit rate against Redis, its disk under steady writes, and its rate of puts.

    python -m tests.bench.sizes [hits] [disk] [puts] [--keys 100000] [--disk-mb 1000] [--nodes 3] [--json]

hits  Gets of Zipf-distributed keys, ten times as many as fit; each miss is followed by a put. Redis runs the same
      requests with `allkeys-lru`, and with the memory in which it holds as many keys.
disk  New keys with random values replace the cache eight times, on one node. Its memtables are a sixteenth of the
      maximum, as the default ones are of 1 GB. The disk is all files of the node, logs included.
puts  New keys, alone and 100 in a call, into a full cache, an empty one, and a keyspace without a limit.
"""

import argparse
import json
import os
import random
import statistics
import time
from itertools import accumulate, count

from shardkv import Admin
from shardkv.loadgen.cpu import cpu_s
from tests.bench import cluster_servers
from tests.bench.replica_worlds import TIMEOUT_S, scratch
from tests.bench.report import RATE, WITHIN, heading, machine, met, note, row_line
from tests.bench.steady import disk_bytes
from tests.worlds.cluster import cluster_world

KEY_BYTES, VALUE_BYTES = 16, 200
ROW_BYTES = KEY_BYTES + VALUE_BYTES
BATCH = 100
ZIPF = 0.9
REQUESTS_PER_KEY = 12
"""For each key that fits. The first half fills the caches, and is not counted."""
DISK_VALUE_BYTES = 2000
TURNOVERS = 8
ROUNDS = 5


def key_of(number):
    """Keys whose order says nothing about their age or popularity."""
    return b"%016x" % (number * 0x9E3779B97F4A7C15 % 2**64)


def hit_rate(batches, get_many, put_many):
    value, hits = bytes(VALUE_BYTES), []
    for keys in batches:
        missed = [key for key, found in zip(keys, get_many(keys), strict=True) if found is None]
        hits.append(1 - len(missed) / len(keys))
        if missed:
            put_many(dict.fromkeys(missed, value))
    return statistics.mean(hits[len(hits) // 2 :])


def redis_hit_rate(directory, batches, keys):
    """Return the hit rate, and the number of keys at the end."""
    import redis

    with cluster_servers.redis(directory, "no") as server, redis.Redis(port=server.server.port) as db:
        db.config_set("appendonly", "no")
        for first in range(0, keys, BATCH):
            db.mset({key_of(-number): bytes(VALUE_BYTES) for number in range(first + 1, min(keys, first + BATCH) + 1)})
        db.config_set("maxmemory", db.info("memory")["used_memory"])
        db.config_set("maxmemory-policy", "allkeys-lru")
        db.flushall()
        return hit_rate(batches, db.mget, db.mset), db.dbsize()


def hits(arguments):
    if problem := cluster_servers.missing(["redis-server", "redis-py"]):
        raise SystemExit(problem)
    keys, rng = arguments.keys, random.Random(1)
    weights = [*accumulate(rank**-ZIPF for rank in range(1, 10 * keys + 1))]
    requests = [*map(key_of, rng.choices(range(10 * keys), cum_weights=weights, k=REQUESTS_PER_KEY * keys))]
    batches = [requests[first : first + BATCH] for first in range(0, len(requests), BATCH)]
    with scratch() as directory:
        theirs, their_keys = redis_hit_rate(directory / "redis", batches, keys)
        with cluster_world(directory, "--nodes", str(arguments.nodes)) as world, Admin(world.address) as admin:
            admin.create_keyspace("cache", max_bytes=their_keys * ROW_BYTES, cache=True)
            with world.client(keyspace="cache", timeout=TIMEOUT_S) as db:
                ours = hit_rate(batches, lambda keys: map(db.get_many(keys).get, keys), db.put_many)
                our_keys = db.count()
    yield "hit rate, against Redis with allkeys-lru", RATE, 0.9, [ours / theirs], [[ours], [theirs]]
    yield "  keys at the end", RATE, None, [our_keys / their_keys], [[our_keys], [their_keys]]


def disk(arguments):
    max_bytes, numbers, samples = int(arguments.disk_mb * 1e6), count(), []
    config = f"[engine]\nmemtable_bytes_max = {max_bytes // 16}\n"
    with scratch() as directory, cluster_world(directory, "--nodes", "1", config=config) as world:
        with Admin(world.address) as admin:
            admin.create_keyspace("cache", max_bytes=max_bytes, cache=True)
        with world.client(keyspace="cache", timeout=TIMEOUT_S) as db:
            for step in range(20 * TURNOVERS):
                note(f"disk: turnover {step / 20:.1f} of {TURNOVERS}")
                for _ in range(max(1, max_bytes // 20 // (BATCH * DISK_VALUE_BYTES))):
                    db.put_many({key_of(next(numbers)): os.urandom(DISK_VALUE_BYTES) for _ in range(BATCH)})
                samples.append(disk_bytes(world.data_dir / "node-1") / max_bytes)
    note("")
    early, late = samples[40:100], samples[100:]
    yield "disk against the maximum, last three turnovers", WITHIN, 2, late, [[each * max_bytes for each in late], []]
    means = statistics.mean(late), statistics.mean(early)
    yield "  their mean, against the three before", WITHIN, 1.1, [means[0] / means[1]], [[means[0]], [means[1]]]


def puts(arguments):
    keys, numbers = arguments.keys, count()

    def put(db, total, batch):
        """Return the puts per second, and per second of CPU."""
        calls = [{key_of(next(numbers)): os.urandom(VALUE_BYTES) for _ in range(batch)} for _ in range(total // batch)]
        started, cpu_before_s = time.perf_counter(), used_cpu_s()
        for rows in calls:
            db.put_many(rows)
        return total / (time.perf_counter() - started), total / (used_cpu_s() - cpu_before_s)

    def used_cpu_s():
        return time.process_time() + sum(map(cpu_s, pids))

    with scratch() as directory, cluster_world(directory, "--nodes", str(arguments.nodes)) as world:
        with Admin(world.address) as admin:
            pids = [record["pid"] for record in world.records().values()]
            admin.create_keyspace("full", max_bytes=keys * ROW_BYTES, cache=True)
            admin.create_keyspace("empty", max_bytes=100 * keys * ROW_BYTES, cache=True)
        with (
            world.client(keyspace="full", timeout=TIMEOUT_S) as full,
            world.client(keyspace="empty", timeout=TIMEOUT_S) as empty,
            world.client(timeout=TIMEOUT_S) as unlimited,
        ):
            put(full, 2 * keys, BATCH)
            for batch, total in (BATCH, keys // 2), (1, keys // 40):
                rounds = [[put(db, total, batch) for db in (full, empty, unlimited)] for _ in range(ROUNDS)]
                of_full, of_empty, of_unlimited = zip(*rounds, strict=True)
                yield _compared(
                    f"puts/s, {batch} in a call: full cache against an empty one", 0.6, of_full, of_empty, 0
                )
                yield _compared("  per second of CPU", None, of_full, of_empty, 1)
                yield _compared("  per second of CPU: the empty one against no limit", None, of_empty, of_unlimited, 1)


def _compared(title, target, ours, others, figure):
    cells = [[each[figure] for each in rounds] for rounds in (ours, others)]
    return title, RATE, target, [one / other for one, other in zip(*cells, strict=True)], cells


PARTS = {"hits": hits, "disk": disk, "puts": puts}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART", help="hits, disk or puts. Default: all")
    parser.add_argument("--keys", type=int, default=100_000, help="that fit, for hits and puts. Default: 100000")
    parser.add_argument("--disk-mb", type=float, default=1000, help="the maximum, for disk. Default: 1000")
    parser.add_argument("--nodes", type=int, default=3, help="for hits and puts. Default: 3")
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    arguments = parser.parse_args()
    if unknown := {*arguments.parts} - {*PARTS}:
        parser.error(f"There is no part {min(unknown)!r}. Choose from {', '.join(PARTS)}.")
    if arguments.keys < 1000 or arguments.disk_mb < 10:
        parser.error("Pass at least 1000 keys and 10 MB.")
    show = (lambda line: None) if arguments.json else lambda line: print(line, flush=True)
    facts, figures = machine(), []
    show(heading("", ["value", "against"]))
    for name in arguments.parts or PARTS:
        for title, kind, target, ratios, cells in PARTS[name](arguments):
            show(row_line(title, kind, target, ratios, cells))
            ratio = statistics.median(ratios)
            figures.append({"part": name, "title": title.strip(), "ratio": ratio, "met": met(kind, target, ratio)})
    if arguments.json:
        print(json.dumps({"machine": facts, "figures": figures}))


if __name__ == "__main__":
    main()
