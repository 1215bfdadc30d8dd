"""Starts that cannot be: refused in one clear sentence, with nothing lost; and the limits of a configuration file."""

import asyncio
import json
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import google_crc32c
import pytest

from shardkv import Client, WriteBatch
from shardkv.errors import BatchTooLarge, KeyTooLarge, ValueTooLarge
from shardkv.limits import Limits
from shardkv.servers.metadata.service import open_cluster
from shardkv.servers.metadata.store import StoreSpec, open_store
from shardkv.topology.documents import ClusterDocument
from tests.cluster.refusals import refusal
from tests.cluster.strangers import unharmed
from tests.worlds.cluster import ClusterWorld, cluster_world, shardkv
from tests.worlds.commands import forked_command as command
from tests.worlds.ports import free_port
from tests.worlds.waiting import until

KIB, MIB = 1024, 1024 * 1024
SMALL = Limits(key_bytes_max=100, value_bytes_max=1000, operations_max=50, frame_bytes_max=64 * KIB)
SMALL_LIMITS = f"""
[limits]
key_bytes_max = {SMALL.key_bytes_max}
value_bytes_max = {SMALL.value_bytes_max}
operations_max = {SMALL.operations_max}
frame_bytes_max = {SMALL.frame_bytes_max}
"""
LARGE = Limits(key_bytes_max=100 * KIB, value_bytes_max=17 * MIB, frame_bytes_max=40 * MIB)
LARGE_LIMITS = f"""
[limits]
key_bytes_max = {LARGE.key_bytes_max}
value_bytes_max = {LARGE.value_bytes_max}
frame_bytes_max = {LARGE.frame_bytes_max}
"""


# Limits of a configuration file


@pytest.fixture(scope="module")
def small_world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterWorld]:
    """A cluster with smaller limits. Once a test has taken `stopped`, it is that."""
    directory = tmp_path_factory.mktemp("small")
    with cluster_world(directory, "--nodes", "1", "--shards", "2", config=SMALL_LIMITS) as found:
        yield found


def test_smaller_limits_of_a_file_hold(small_world: ClusterWorld) -> None:
    with unharmed(small_world), small_world.client(timeout=5) as db:
        db.put("k" * 100, "v" * 1000)
        assert "100" in refusal(lambda: db.put("k" * 101, "x"), KeyTooLarge)
        assert "100" in refusal(lambda: db.get("k" * 101), KeyTooLarge)
        assert "1000" in refusal(lambda: db.put("k", "v" * 1001), ValueTooLarge)
        assert db.get("k" * 100) == b"v" * 1000
        assert db.get("k") is None
        batch = WriteBatch()
        for number in range(51):
            batch.put(f"b{number}", "x")
        assert "50" in refusal(lambda: db.write(batch), BatchTooLarge)
        assert list(db.scan(prefix="b")) == []


def test_a_client_told_of_smaller_limits_splits_by_them(small_world: ClusterWorld) -> None:
    with unharmed(small_world), small_world.client(timeout=5, limits=SMALL) as db:
        split_and_gather(db)


def test_a_client_not_told_of_smaller_limits_splits_too(small_world: ClusterWorld) -> None:
    with unharmed(small_world), small_world.client(timeout=5) as db:
        split_and_gather(db)


def split_and_gather(db: Client[bytes]) -> None:
    pairs = {b"many%d" % number: b"x" for number in range(120)}
    db.put_many(pairs)
    assert db.get_many(pairs) == pairs
    assert db.delete_many(pairs) == 120


def test_a_reply_larger_than_a_frame_arrives_in_parts(small_world: ClusterWorld) -> None:
    with unharmed(small_world), small_world.client(timeout=20, limits=SMALL) as db:
        pairs = {b"large%03d" % number: b"%03d" % number * 333 for number in range(100)}
        db.put_many(pairs)
        assert db.get_many(pairs) == pairs
        assert dict(db.scan(prefix="large")) == pairs
        assert [key for key, _ in db.scan(prefix="large", reverse=True)] == sorted(pairs, reverse=True)


# Starting


def up(*arguments: str) -> tuple[int, str]:
    """`shardkv cluster up`, which must refuse."""
    return command("cluster", "up", "--port", str(free_port()), *arguments)


def test_a_config_with_three_mistakes_reports_all_three(tmp_path: Path) -> None:
    config = tmp_path / "config.toml"
    config.write_text('[cluster]\nnodes = "three"\npartition = "rnage"\n[engine]\nmemtable_bytez = 5\n')
    for command_line in (
        ["cluster", "up"],
        ["meta", "run"],
        ["node", "run", "--name", "n", "--meta", "127.0.0.1:1"],
    ):
        code, printed = command(*command_line, "--data-dir", str(tmp_path / "data"), "--config", str(config))
        assert code == 2, printed
        assert "3 problems" in printed
        assert all(word in printed for word in ("nodes", "rnage", "memtable_bytez", "memtable_bytes_max"))
    assert not (tmp_path / "data").exists()


@pytest.mark.parametrize(
    "content", [b"[cluster\n", b"\xff", b"\xff\xfe[", b"[cluster]\nnodes = 1\nnodes = 2\n", b"[nothing]\n"]
)
def test_a_config_that_is_none_is_refused(tmp_path: Path, content: bytes) -> None:
    config = tmp_path / "config.toml"
    config.write_bytes(content)
    code, printed = up("--data-dir", str(tmp_path / "data"), "--config", str(config))
    assert (code, "1 problem in" in printed) == (2, True), printed


@pytest.mark.parametrize(
    "options",
    [["--nodes", "0"], ["--shards", "1000000"], ["--routers", "-1"], ["--bind", "0.0.0.0"], ["--durability", "never"]],
)
def test_options_that_cannot_be_are_refused(tmp_path: Path, options: list[str]) -> None:
    code, printed = up("--data-dir", str(tmp_path / "data"), *options)
    assert code == 2, printed
    assert not (tmp_path / "data").exists()


def test_a_directory_that_cannot_be_written_is_named(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("in the way")
    for directory in ("/proc/no-such-directory", "/proc", str(tmp_path / "file"), str(tmp_path / "file" / "below")):
        code, printed = up("--data-dir", directory)
        assert code == 3, printed
        assert f"{directory} cannot be used as a data directory" in printed
    assert (tmp_path / "file").read_text() == "in the way"


@pytest.mark.parametrize(
    "name", ["node-1", *(pytest.param(name, marks=pytest.mark.long) for name in ("meta", "logs", "run"))]
)
def test_a_file_in_the_way_of_a_part_is_named_and_kept(tmp_path: Path, name: str) -> None:
    (tmp_path / name).write_text("in the way")
    code, printed = up("--data-dir", str(tmp_path), "--nodes", "1")
    assert code == 3, printed
    assert str(tmp_path) in printed
    assert (tmp_path / name).read_text() == "in the way"


def test_a_second_start_and_a_taken_port_are_refused(shared_cluster: ClusterWorld, tmp_path: Path) -> None:
    with unharmed(shared_cluster):
        code, printed = up("--data-dir", str(shared_cluster.data_dir))
        assert (code, "already up" in printed) == (3, True), printed
        for detach in ([], ["--detach"]):
            code, printed = command(
                "cluster", "up", "--port", str(shared_cluster.port), "--data-dir", str(tmp_path / "data"), *detach
            )
            assert (code, f"Port {shared_cluster.port}" in printed) == (3, True), printed
        assert not (tmp_path / "data" / "node-1").exists()


def test_directories_in_use_are_refused(shared_cluster: ClusterWorld, tmp_path: Path) -> None:
    meta = shared_cluster.records()["meta"]["address"]
    with unharmed(shared_cluster):
        code, printed = command(
            "node", "run", "--name", "node-1", "--meta", meta, "--data-dir", str(shared_cluster.data_dir / "node-1")
        )
        assert (code, "in use" in printed) == (4, True), printed
        code, printed = command("meta", "run", "--port", "0", "--data-dir", str(shared_cluster.data_dir / "meta"))
        assert (code, "in use" in printed) == (4, True), printed
        code, printed = command("node", "run", "--name", "node-1", "--meta", meta, "--data-dir", str(tmp_path / "new"))
        assert (code, "An empty one cannot replace it" in printed) == (4, True), printed


@pytest.fixture(scope="module")
def stopped(small_world: ClusterWorld) -> ClusterWorld:
    """A cluster that holds `kept` and was stopped; tests leave its directory as they found it."""
    with small_world.client(timeout=20) as db:
        db.delete_range(all=True)
        db.put("kept", "value")
    assert small_world.stop() == 0
    return small_world


def newer_json(content: bytes) -> bytes:
    return json.dumps({**json.loads(content), "format": 99}).encode()


def newer_identity(content: bytes) -> bytes:
    checked = content.rsplit(b" ", 1)[0].replace(b"store 1", b"store 99")
    return checked + b" %08x\n" % google_crc32c.value(checked)


def garbage(content: bytes) -> bytes:
    return b"\x00\xff" + content[2:]


@pytest.mark.parametrize(
    ("file", "change", "said"),
    [
        ("run/cluster.json", newer_json, "newer"),
        pytest.param("run/cluster.json", garbage, "cluster.json", marks=pytest.mark.long),
        pytest.param("node-1/node.json", newer_json, "newer", marks=pytest.mark.long),
        pytest.param("node-1/node.json", garbage, "node.json", marks=pytest.mark.long),
        pytest.param("node-1/store/IDENTITY", newer_identity, "newer", marks=pytest.mark.long),
        pytest.param("node-1/store/IDENTITY", garbage, "IDENTITY", marks=pytest.mark.long),
        ("node-1/store/CURRENT", garbage, "CURRENT"),
        ("meta/meta.sqlite3", garbage, "meta.sqlite3"),
    ],
)
def test_data_of_a_newer_version_and_damage_are_named_and_kept(
    stopped: ClusterWorld, file: str, change: Callable[[bytes], bytes], said: str
) -> None:
    path = stopped.data_dir / file
    original = path.read_bytes()
    changed = change(original)
    path.write_bytes(changed)
    part = file.split("/")[0]
    directory = ["--data-dir", str(stopped.data_dir / part)]
    try:
        if part == "run":
            code, printed = up("--data-dir", str(stopped.data_dir))
        elif part == "meta":
            code, printed = command("meta", "run", "--port", "0", *directory)
        else:
            code, printed = command("node", "run", "--name", part, "--meta", f"127.0.0.1:{free_port()}", *directory)
        assert path.read_bytes() == changed
    finally:
        path.write_bytes(original)
    assert code == (3 if part == "run" else 4), printed
    assert str(path.parent) in printed
    assert said in printed


def test_a_range_cluster_with_16_first_shards_refuses_another_number_but_not_the_default(tmp_path: Path) -> None:
    async def create() -> None:
        async with open_store(StoreSpec(), tmp_path) as store:
            created = await open_cluster(store, ClusterDocument("", 3, "range", 16, []))
            assert await open_cluster(store, ClusterDocument("", 3, "range", 1, []), defaults=("shards",)) == created

    asyncio.run(create())
    options = "--port", "0", "--data-dir", str(tmp_path), "--partition", "range", "--shards", "1"
    code, printed = command("meta", "run", *options)
    assert code == 4 and "created with range, 16 shards, but range, 1 shard is requested" in printed


@pytest.mark.parametrize(
    ("created", "options"),
    [
        (ClusterDocument("", 3, "hash", 16, []), ""),
        (ClusterDocument("", 3, "hash", 32, []), "--shards 32"),
        (ClusterDocument("", 3, "hash", 32, []), "--founders 3"),
        (ClusterDocument("", 3, "range", 1, []), ""),
        (ClusterDocument("", 3, "range", 2, [b"m"]), "--partition range"),
    ],
)
def test_defaults_apply_only_to_a_new_cluster(tmp_path: Path, created: ClusterDocument, options: str) -> None:
    async def create() -> None:
        async with open_store(StoreSpec(), tmp_path) as store:
            await open_cluster(store, created)

    asyncio.run(create())
    log = tmp_path / "meta.log"
    log.touch()
    words = "meta", "run", "--port=0", f"--data-dir={tmp_path}", f"--log-file={log}", *options.split()
    with subprocess.Popen(shardkv(*words)) as meta:
        try:
            until(lambda: "meta_serving" in log.read_text() or meta.poll() is not None)
            assert meta.poll() is None, log.read_text()
        finally:
            meta.terminate()


def test_the_data_of_another_cluster_is_refused(
    stopped: ClusterWorld, shared_cluster: ClusterWorld, tmp_path: Path
) -> None:
    meta = shared_cluster.records()["meta"]["address"]
    with unharmed(shared_cluster):
        code, printed = command(
            "node", "run", "--name", "node-1", "--meta", meta, "--data-dir", str(stopped.data_dir / "node-1")
        )
        assert (code, "cluster" in printed) == (4, True), printed
    shutil.copytree(stopped.data_dir, tmp_path / "data")
    # Only the id: the rest of that file depends on whether earlier tests have used replicas.
    foreign = json.loads((shared_cluster.data_dir / "node-1" / "node.json").read_text())
    own = tmp_path / "data" / "node-1" / "node.json"
    own.write_text(json.dumps(json.loads(own.read_text()) | {"cluster_id": foreign["cluster_id"]}))
    code, printed = up("--data-dir", str(tmp_path / "data"))
    assert (code, "cluster" in printed) == (3, True), printed


def test_what_is_fixed_when_a_cluster_is_made_cannot_be_changed(stopped: ClusterWorld) -> None:
    for option, value in (("--shards", "3"), ("--partition", "range")):
        code, printed = up("--data-dir", str(stopped.data_dir), option, value)
        assert code in {2, 3}, printed
        assert "apply only to a new cluster" in printed


@pytest.mark.long
def test_start_after_stop_brings_everything_back_with_the_larger_limits_of_its_file(stopped: ClusterWorld) -> None:
    (stopped.directory / "config.toml").write_text(LARGE_LIMITS)
    stopped.start()
    key, value = b"l" * LARGE.key_bytes_max, bytes(LARGE.value_bytes_max)
    with unharmed(stopped), stopped.client(timeout=20, limits=LARGE) as db:
        assert db.get("kept") == b"value"
        db.put(key, value)
        assert db.get(key) == value
        assert list(db.scan("k", "m")) == [(b"kept", b"value"), (key, value)]
        refusal(lambda: db.put(key + b"k", "x"), KeyTooLarge)
        refusal(lambda: db.put(key, value + b"x"), ValueTooLarge)
