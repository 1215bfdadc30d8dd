"""The runbooks of backups and standbys on MinIO, with versions, and on Garage."""

import os
import re
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import pytest

from shardkv import Admin, ReadOnly, TryAgain, UnknownKeyspace
from shardkv.backup import prune_backups, verify_backups
from shardkv.backup.location import series_ends
from tests.shardkv.backup.world import cluster
from tests.worlds.s3 import BUCKET
from tests.worlds.s3_servers import garage, minio, signed_request
from tests.worlds.waiting import until

EAST, WEST = f"s3://{BUCKET}/from-east", f"s3://{BUCKET}/from-west"
WAIT_S = 120


def takes_writes(db):
    with suppress(ReadOnly):
        return db.put("probe", "x")
    return False


def has(db, key):
    with suppress(TryAgain, UnknownKeyspace):
        return db.get(key)


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("server", [minio, garage])
def test_the_runbook(server, tmp_path, monkeypatch):
    def keep_running(world, call, location, **options):
        admin = stack.enter_context(Admin(world.addresses, timeout=60))
        running.append(threads.submit(call, admin, location, stop=stop, on_progress=reports.append, **options))
        stack.callback(lambda job=running[-1]: stop.set() or job.result())

    def warned(words):
        return any(words in each.warning for each in reports)

    stop, reports, running = threading.Event(), [], []
    monkeypatch.setattr(series_ends, "REWRITES_MAX", 5)
    with ExitStack() as stack:
        variables = stack.enter_context(server(tmp_path))
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            monkeypatch.delenv(name)
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        east, west = (stack.enter_context(cluster(tmp_path / name, 1)) for name in ("east", "west"))
        east_db, west_db = (stack.enter_context(each.client(timeout=60)) for each in (east, west))
        threads = stack.enter_context(ThreadPoolExecutor(4))

        east_db.put("first", "x")
        keep_running(east, Admin.follow_backup, EAST, every=0.5, rotate_ends=True)
        until(lambda: any(each.stored_ms for each in reports), timeout_s=WAIT_S)
        assert warned("ignores conditional puts") == (server is garage) and not warned("keeps versions")
        west.admin.create_standby(EAST)
        keep_running(west, Admin.run_standby, EAST)
        until(lambda: west.admin.status().site.taken_ms, timeout_s=WAIT_S)
        keep_running(west, Admin.follow_backup, WEST, every=0.5)
        keep_running(east, Admin.run_standby, WEST)
        until(lambda: not west.admin.check_standby(east.admin).problems, timeout_s=WAIT_S)
        assert bool(west.admin.check_standby().warnings) == (server is garage)
        assert warned("keeps versions") == (server is minio)

        for _ in range(2):
            east.admin.create_backup(EAST)
        assert prune_backups(EAST, keep=1).removed and verify_backups(EAST).ok
        east.admin.restore_backup(EAST, at="latest", keyspace="default", as_name="copy")
        east.admin.drop_keyspace("copy")
        east_db.put("pruned", "x")  # the standby copies its keyspace again if `prune` has overtaken it
        until(lambda: has(west_db, "pruned"), timeout_s=WAIT_S)

        assert not west.admin.switch_standby(east.admin).warnings
        west_db.put("second", "x")
        until(lambda: has(east_db, "second"), timeout_s=WAIT_S)
        assert east.admin.promote_standby().source_is_told
        until(lambda: not takes_writes(west_db), timeout_s=WAIT_S)
        assert east_db.get("first") and takes_writes(east_db)

        if server is minio:
            listed = signed_request(variables, "GET", f"{BUCKET}?prefix=from-east%2Fends%2F&versions=").stdout
            counts = Counter(re.findall("<Key>(.*?)</Key>", listed))
            assert len(counts) > 2 and max(counts.values()) <= 5 + 2, "its rewrites, its retirement and its deletion"
