"""Makes `v2`: the data directory of a cluster that has been through everything, and what it must show afterwards.

    python -m tests.cluster.golden.make /srv/shardkv        the stored addresses name this directory

The cluster has a hash and a range keyspace. Shards were moved, split and merged; node-3 was added, node-2 removed.
node-4 never joined, node-5 was removed before it could. Then the cluster was stopped, and all rows went into tables.
It was started again and took more writes, which are only in logs, but for those that the last split flushed. In the end
all its processes were killed in the middle of two changes:

  - a move to node-3, with the fence on the disk of node-1 and the commit not sent. Its job is paused.
  - a split on node-1 that is committed, while the node still has the new shards as stagings.

What is committed was made once, by the code of its day: `v1` with tables of format 1, `v2` with tables of format 2. It
is not made again when the code changes: that every later version reads it is the point. After a change of what is
stored, this script makes the next directory: raise `VERSION`.
"""

import contextlib
import json
import os
import shutil
import sqlite3
import sys
import time
import uuid
from pathlib import Path
from typing import Any

import msgspec

from shardkv import Admin
from shardkv.launcher.processes import is_running
from shardkv.launcher.state import ClusterPaths, ProcessRecord
from shardkv.topology import documents
from shardkv_node.engine.files.vfs import OsVfs
from shardkv_node.engine.log.format import HEADER_BYTES
from shardkv_node.engine.log.reader import ENTRY_DECODER
from shardkv_node.engine.tools.compact import compact_store
from shardkv_node.engine.tools.walk_log import LogWalk, WalkedGroup
from tests.cluster.golden import contents
from tests.cluster.golden.identified_writes import IdentifiedWrite, send
from tests.worlds.changes import Meta
from tests.worlds.cluster import ClusterWorld
from tests.worlds.waiting import until

VERSION = "v2"
NODES = ["node-1", "node-3"]
"""Nodes that the cluster has in the end."""
SHORT_TTL_S = 15.0
YEAR_2100_S = 4_102_444_800
RESERVE_KEPT_BYTES = 64
CONFIG = """
[node]
fence_abort_ms = 600_000
"""
"""No watchdog ends a change while the maker prepares the next one."""
SETTINGS = {
    "changes_per_node": 3,
    "rate_bytes_s": 50_000_000,
    "attempts_max": 7,
    "backoff_ms": 200,
    "backoff_most_ms": 30_000,
    "stuck_ms": 90_000,
    "away_ms": 12_000,
    "auto_split": False,
    "split_bytes": 2 << 30,
    "split_ops_s": 30_000,
    "auto_merge": False,
    "merge_bytes": 64 << 20,
    "merge_ops_s": 500,
    "merge_quiet_ms": 300_000,
    "balance_slack": 0.2,
    "jobs_kept": 50,
    "split_busy_ms": 200_000,
    "routers_only": True,
}
"""Every setting, none with its default."""
KEYSPACES = ("default", "people")
Rows = dict[str, dict[bytes, bytes]]


class Maker:
    """One run, in `directory`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.world = ClusterWorld(directory, "--nodes", "2", "--shards", "4", config=CONFIG)
        self.rows: Rows = {name: {} for name in KEYSPACES}
        self.deleted: dict[str, list[str]] = {name: [] for name in KEYSPACES}
        self.expiring: dict[str, str] = {}
        """A key of each keyspace whose TTL is over in the end. They are on node-3, whose log has later writes: so the
        keys are absent also where the test runs with a clock that is behind that of the maker."""
        self.writes: list[dict[str, Any]] = []

    def make(self) -> None:
        """Write `v1/data` and `v1/expected.json`."""
        self._start()
        self._first_life()
        assert self.world.stop() == 0
        for name in NODES:
            compact_store(OsVfs(), str(self.world.data_dir / name / "store"), lambda done, whole: None)
        self._start(GOLDEN_STOPS="node-3=target.commit:STOP,node-1=owner.committed:STOP")
        expected = self._second_life()
        self._kill_all()
        self._strip()
        made = self.directory / VERSION
        shutil.copytree(self.world.data_dir, made / "data")
        self._describe(self.world.data_dir, expected)
        (made / "expected.json").write_text(json.dumps(expected, indent=1, ensure_ascii=False) + "\n")

    def _start(self, **environment: str) -> None:
        os.environ["PYTHONPATH"] = str(Path(__file__).parent / "maker_site")
        os.environ.update(environment)
        self.world.start()
        self.meta = Meta(self.world.address_of("meta"))

    # The first life: everything in tables in the end

    def _first_life(self) -> None:
        with Admin(self.world.address) as admin:
            admin.change_settings(**SETTINGS)
            admin.create_keyspace("people", partition="range", split_at=["h", "p"])
            self._write("first")
            self._identified("first")
            self._change_shards(admin)
            self._change_nodes(admin)
        keyspaces = self.meta.topology().keyspaces
        for name in KEYSPACES:
            candidates = [b"%c expires soon" % first for first in range(ord("a"), ord("z"))]
            key = next(key for key in candidates if keyspaces[name].shard_for(key).node == "node-3")
            self.expiring[name] = key.decode()
            with self.world.client(keyspace=name) as db:
                db.put(key, "over", ttl=SHORT_TTL_S)

    def _change_shards(self, admin: Admin) -> None:
        def done(job: Any) -> list[int]:
            ended = admin.wait_job(job.id)
            assert ended.state == "done", ended
            return list(ended.done)

        for name in KEYSPACES:
            shards = admin.shards(name)
            lower, upper = done(admin.split_shard(shards[0].id, at="d" if name == "people" else None))
            done(admin.merge_shards(upper, shards[1].id))
            done(admin.move_shard(lower, self._other(admin, lower), rate_bytes_s=10_000_000))

    def _other(self, admin: Admin, shard: int) -> str:
        owner = next(each.node for each in admin.shards() if each.id == shard)
        return next(name for name in ("node-1", "node-2") if name != owner)

    def _change_nodes(self, admin: Admin) -> None:
        added = admin.add_node()
        assert added.node == "node-3" and admin.wait_job(added.job).state == "done"
        assert admin.wait_job(admin.remove_node("node-2").id).state == "done"
        until(lambda: "node-2" not in self.world.records(), what="node-2 is stopped")
        assert admin.add_node(host="host-4").node == "node-4"
        never = admin.add_node(host="host-5")
        assert never.node == "node-5"
        admin.cancel_job(never.job)
        admin.wait_job(admin.remove_node("node-5").id)

    # The second life: rows only in logs, and the interruption

    def _second_life(self) -> dict[str, Any]:
        for name, key in self.expiring.items():
            with self.world.client(keyspace=name) as db:
                until(lambda: db.get(key) is None, timeout_s=60, what="the short TTL is over")  # noqa: B023
        self._write("second")
        self._identified("second")
        self._repeat_all()
        rows = {name: self._read(name) for name in KEYSPACES}
        self.world.kill("router-1")
        until(lambda: self.world.records()["router-1"]["restarts"] == 1, what="router-1 is restarted")
        self.world.wait_serving()
        interrupted = self._interrupt()
        absent = {name: [*self.deleted[name], self.expiring[name]] for name in KEYSPACES}
        return {"rows": rows, "absent": absent, "writes": self.writes, "interrupted": interrupted}

    def _interrupt(self) -> dict[str, int]:
        with Admin(self.world.address) as admin:
            of_node = {
                name: next(each.id for each in admin.shards(name) if each.node == "node-1") for name in KEYSPACES
            }
            move = admin.move_shard(of_node["default"], "node-3")
            until(lambda: self._is_stopped("node-3"), what="node-3 stops before the commit")
            admin.set_job_rate(move.id, 20_000_000)
            admin.pause_job(move.id)

            def paused() -> bool:
                change = self.meta.shard(of_node["default"]).change
                return change is not None and change.paused and change.rate_bytes_s == 20_000_000

            until(paused, what="the move is paused")
            at = next(each.start for each in admin.shards("people") if each.id == of_node["people"])
            assert isinstance(at, bytes)
            split = admin.split_shard(of_node["people"], at=(at or b"a") + b"m")
            until(lambda: self._is_stopped("node-1"), what="node-1 stops after the commit")
            assert of_node["people"] not in self.meta.topology().shards
        return {"moved_shard": of_node["default"], "move": move.id, "split_shard": of_node["people"], "split": split.id}

    def _is_stopped(self, name: str) -> bool:
        return Path(f"/proc/{self.world.pid(name)}/stat").read_text().rpartition(")")[2].split()[0] == "T"

    # Rows

    def _write(self, life: str) -> None:
        """Rows with and without a TTL, and deletes; in the second life some of them replace older ones."""
        first = life == "first"
        for name in KEYSPACES:
            keys = [b"%c%s-%02d" % (b"aehkprvz"[number % 8], name[:1].encode(), number) for number in range(40)]
            with self.world.client(keyspace=name) as db:
                chosen = keys[:32] if first else keys[24:]
                self._put(db, name, {key: b"%s %s " % (life.encode(), key) * (len(key) % 3 + 1) for key in chosen})
                for key in keys[0:8] if first else keys[8:16]:
                    ttl = YEAR_2100_S + int(key[-2:]) * 86_400 - time.time()
                    db.put(key, b"until 2100", ttl=ttl)
                    self.rows[name][key] = b"until 2100"
                for key in keys[16:20] if first else keys[20:26]:
                    db.delete(key)
                    del self.rows[name][key]
                    self.deleted[name].append(key.decode())
                self._put(db, name, {b"\xff\x00" + life.encode(): bytes(range(256)), life.encode(): b""})

    def _put(self, db: Any, name: str, rows: dict[bytes, bytes]) -> None:
        db.put_many(rows)
        self.rows[name].update(rows)

    def _read(self, name: str) -> dict[str, Any]:
        """Every row as [value, version], compared with what was written."""
        with self.world.client(keyspace=name) as db:
            assert dict(db.scan()) == self.rows[name]
            found = db.get_many(list(self.rows[name]), with_version=True)
        return {key.decode("latin-1"): [row[0].decode("latin-1"), row[1]] for key, row in sorted(found.items()) if row}

    # Writes with ids

    def _identified(self, life: str) -> None:
        """Writes with chosen ids: an increment, a put, and a refused one. Then others write the same keys."""
        for name in KEYSPACES:
            with self.world.client(keyspace=name) as db:
                for first in "adhkpsvz":
                    counter, row, refused = (f"{first} {kind} {life}" for kind in ("counter", "row", "refused"))
                    db.put(refused, "in the way")
                    self._send(IdentifiedWrite(name, _session(counter), 1, "INCR", counter, "5"))
                    self._send(IdentifiedWrite(name, _session(row), 7, "PUT", row, "as first written"))
                    write = IdentifiedWrite(name, _session(refused), 2, "PUT", refused, "never", if_absent=True)
                    self._send(write, again=True)
                    assert db.incr(counter) == 6
                    self._put(db, name, {row.encode(): b"replaced"})
                    db.delete(refused)
                    self.rows[name][counter.encode()] = b"6"

    def _send(self, write: IdentifiedWrite, *, again: bool = False) -> None:
        outcome = send(self.world.address, write, again=again)
        self.writes.append({"write": msgspec.to_builtins(write), "outcome": outcome})

    def _repeat_all(self) -> None:
        for each in self.writes:
            write = msgspec.convert(each["write"], IdentifiedWrite)
            assert send(self.world.address, write, again=True) == each["outcome"], each

    # The data directory

    def _kill_all(self) -> None:
        processes = [msgspec.convert(record, ProcessRecord) for record in self.world.records().values()]
        self.world.kill("launcher")
        self.world.kill(*(process.name for process in processes))
        layout = ClusterPaths(self.world.data_dir)
        until(lambda: not any(is_running(each, layout) for each in processes), what="every process is dead")

    def _strip(self) -> None:
        """Take away what is no data, and everything that names this machine."""
        data = self.world.data_dir
        for path in [data / "logs", data / "node-2", *data.glob("node-*/incoming")]:
            shutil.rmtree(path, ignore_errors=True)
        for path in [
            *data.rglob(".gitignore"),
            *data.rglob("ballast"),
            *data.rglob("LOCK"),
            *data.rglob("*.lock"),
            *data.rglob("*.tmp"),
            *data.rglob("*.sock"),
        ]:
            path.unlink()
        with contextlib.closing(sqlite3.connect(data / "meta/meta.sqlite3")) as database:
            database.execute("PRAGMA wal_checkpoint(TRUNCATE)")
            database.execute("VACUUM")
        for name in NODES:
            _cut_reserve(max((data / name / "store/wal").iterdir()))
        processes = data / "run/processes.json"
        text = processes.read_text().replace(sys.executable, "/opt/shardkv/bin/python")
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        processes.write_text(text.replace(str(self.directory), "/srv/shardkv").replace(boot, str(uuid.UUID(int=0))))

    def _describe(self, data: Path, expected: dict[str, Any]) -> None:
        """Add what today's code reads from the stripped directory. It opens the stores: `data` is not what is kept."""
        logs = b"".join(path.read_bytes() for path in data.glob("node-*/store/wal/*"))
        for each in expected["writes"]:
            each["record_in"] = "log" if each["write"]["session"].encode() in logs else "tables"
        assert {each["record_in"] for each in expected["writes"]} == {"log", "tables"}
        expected["documents"] = contents.documents(data)
        expected["files"] = contents.small_files(data, NODES)
        expected["specimens"] = {
            key: {"stored": documents.encode_document(document).hex(), "fields": contents.stored_form(document)}
            for key, document in specimens().items()
        }
        expected["expiries"] = contents.expiries(data, NODES)


def _session(key: str) -> str:
    return f"{key:.16}".ljust(16, "-")


def _cut_reserve(segment: Path) -> None:
    """Keep only a little of the space that a log reserves ahead."""
    walk = LogWalk(OsVfs(), str(segment), decoder=ENTRY_DECODER)
    end = max([HEADER_BYTES, *(step.end for step in walk.steps() if isinstance(step, WalkedGroup))])
    assert not segment.read_bytes()[end:].strip(b"\0")
    os.truncate(segment, min(end + RESERVE_KEPT_BYTES, segment.stat().st_size))


def specimens() -> dict[str, msgspec.Struct]:
    """Documents with every field set, since a cluster has some of them only for moments. None has its default."""
    change = documents.Change(
        "c0ffee", "merge", 9, 4, "node-3", 5, at=b"m", children=[31, 32], partner=8, rate_bytes_s=1000, paused=True
    )
    found: dict[str, msgspec.Struct] = {
        "cluster": documents.ClusterDocument("a cluster", 3, "range", 5, [b"k"]),
        "keyspaces/k": documents.KeyspaceDocument(
            "k",
            "range",
            dropped=True,
            shards=6,
            placing=documents.PendingPlacement(6, [b"g", b"t"], 40, ["node-1", "node-3"]),
        ),
        "shards/7": documents.ShardDocument(
            7,
            "k",
            b"a",
            b"z",
            12,
            "node-1",
            owned_since=11,
            change=change,
            parents=[3, 2],
            last_change="f00d",
            source="node-2",
            dropped=True,
            problem="A node was started again.",
        ),
        "nodes/node-1": documents.NodeDocument("node-1", "5702e1d0", 4, "10.0.0.1:7401", 77, "host-1", "57a27"),
        "routers/router-1": documents.RouterDocument("router-1", "10.0.0.1:7400", 78),
        "wanted/node-1": documents.DesiredNodeDocument("node-1", "host-1", "draining", "operator"),
        "jobs/9": documents.JobDocument(
            9,
            "rebalance",
            "cancelling",
            args={"moves_max": 4},
            moves=[documents.PlannedMove(7, "node-1", "node-3", 4096)],
            done=[5],
            skipped=[6],
            attempts={7: documents.ShardAttempts(2, 1_700_000_000_000)},
            problem="It waits.",
            created_ms=1,
            started_ms=2,
            ended_ms=3,
            rate_bytes_s=4,
        ),
        "counters/shard_id": documents.CounterDocument(41),
        "settings/controller": documents.ControllerSettings(**SETTINGS),
    }
    for document in (*found.values(), change):
        for field in msgspec.structs.fields(type(document)):
            default = field.default_factory() if callable(field.default_factory) else field.default
            assert getattr(document, field.name) != default, (document, field.name)
    return found


def main(directory: Path) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    maker = Maker(directory.resolve())
    try:
        maker.make()
    except BaseException:
        print(maker.world.output, maker.world.logs(), sep="\n", file=sys.stderr)
        raise
    finally:
        maker.world.close()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
