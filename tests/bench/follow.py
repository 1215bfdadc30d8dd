"""`restore --at` after a month of `follow` on S3: `python -m tests.bench.follow [WRITES_PER_DAY...]`.

The real `SeriesWriter` stores 30 days of moments, 10 s apart, from a made-up watch. Each write of 100 bytes falls into
a moment of its own, which is the worst case. There is a backup for each day, and nothing is pruned. The real command
then restores the last moment, a day after its backup, from a mock of S3 that delays each request by 20 ms.
"""

import itertools
import os
import subprocess
import sys
import tempfile
import time
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import msgspec
from msgspec.structs import replace

from shardkv.backup.following.series_writer import SeriesWriter, WriterContext
from shardkv.backup.location import format
from shardkv.backup.location.ends import write_ends
from shardkv.backup.location.repository import Repository, open_objects
from shardkv.backup.times import format_time
from shardkv.wire import watch as wire
from tests.shardkv.backup.world import cluster
from tests.worlds.cluster import shardkv
from tests.worlds.s3_mock import LOCATION, mock_s3

DAYS, EVERY_S, DELAY_S = 30, 10, 0.02
MOMENTS_PER_DAY = 86_400 // EVERY_S


class MadeUpWatch:
    cursor = "made up"

    def __init__(self):
        self.changes = []
        self.is_caught_up = False

    def catch_up(self):
        self.is_caught_up = False

    def pages(self, wait_s):
        page = SimpleNamespace(changes=self.changes)
        self.changes = []
        self.is_caught_up = True
        return [page]


def store_month(s3, topology, manifest, writes_per_day):
    """Fill the bucket, starting from a backup of one empty shard. Return the time of the last moment."""
    bucket = SimpleNamespace(location=LOCATION, write=lambda name, chunks: s3.put(f"kv/{name}", b"".join(chunks)))
    watch = MadeUpWatch()
    db = SimpleNamespace(watch=lambda **options: nullcontext(watch))
    context = WriterContext(
        bucket, lambda name: nullcontext(db), lambda: None, EVERY_S, keep_s=86_400, timeout_s=30, tag=b""
    )
    writer = SeriesWriter(context, topology, "default")
    [keyspace] = manifest.keyspaces
    [shard] = keyspace.shards
    version = shard.last_version
    now_ms = manifest.taken_ms - (DAYS + 1) * 86_400_000
    for day in range(DAYS):
        id = f"{day + 1:06d}-{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime(now_ms / 1000))}"
        saved = replace(keyspace, shards=[replace(shard, layout=shard.layout_up_to(version))])
        daily = replace(manifest, id=id, taken_ms=now_ms, keyspaces=[saved])
        bucket.write(format.name_in(id, format.MANIFEST), [format.encode_manifest(daily)])
        bucket.write(format.record_of(id, format.COMPLETE), [])
        if not day:
            writer.begin(id)
        for moment in range(MOMENTS_PER_DAY):
            now_ms += 1000 * EVERY_S
            if (moment + 1) * writes_per_day // MOMENTS_PER_DAY > moment * writes_per_day // MOMENTS_PER_DAY:
                version += 1
                watch.changes.append((version, b"key-%d" % version, wire.PUT, 0, os.urandom(100)))
            node = SimpleNamespace(
                shards=topology.keyspace("default").shards, pinned=SimpleNamespace(versions=[version])
            )
            cut = SimpleNamespace(topology=topology, nodes=[node], taken_ms=now_ms, term=manifest.term)
            end = writer.store_moment(cut, id)
    write_ends(bucket, [end])
    return now_ms


def measure(world, manifest, writes_per_day):
    with mock_s3() as s3:
        topology = world.admin._for_backup(0, None).topology()
        last_ms = store_month(s3, topology, manifest, writes_per_day)
        objects = sum(name.startswith("kv/changes/") for name in s3.objects)
        requests = itertools.count()
        s3.fault = lambda method, key: (next(requests), time.sleep(DELAY_S))[1]
        command = [
            "backup",
            "restore",
            LOCATION,
            "--at",
            format_time(last_ms),
            "--prefix",
            "key",
            "--dry-run",
            "--json",
        ]
        started, cpu_before = time.monotonic(), sum(os.times()[2:4])
        printed = subprocess.run(shardkv(*command, "--router", world.addresses[0]), check=True, stdout=subprocess.PIPE)
        seconds, cpu_s = time.monotonic() - started, sum(os.times()[2:4]) - cpu_before
    assert msgspec.json.decode(printed.stdout)["keyspaces"][0]["differences"]["added"] == writes_per_day
    print(
        f"{writes_per_day:,} writes a day: {objects:,} objects; the restore takes {next(requests):,} requests and "
        f"{seconds:.1f} s, with {cpu_s:.1f} s of CPU"
    )


def main(rates):
    with tempfile.TemporaryDirectory() as directory, cluster(Path(directory), 1) as world:
        world.admin.drop_keyspace("default")
        world.admin.create_keyspace("default", shards=1)
        backup = world.admin.create_backup(Path(directory, "backups"))
        manifest = Repository(open_objects(Path(directory, "backups"))).manifest(backup.id)
        for writes_per_day in rates:
            measure(world, manifest, min(writes_per_day, MOMENTS_PER_DAY))


if __name__ == "__main__":
    main([*map(int, sys.argv[1:])] or [0, 144, MOMENTS_PER_DAY])
