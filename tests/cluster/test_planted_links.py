"""Links that another user has put in a cluster's directory: root, which may run a cluster there, writes through none.

Each link leads to a file of root. It must keep its contents, or must not be created.
"""

import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

from shardkv.base.data_directory import DirectoryLock
from shardkv.errors import StorageError
from shardkv.servers.metadata.sqlite_store import SqliteStore
from shardkv_node.engine import Engine
from tests.cases import long_only
from tests.worlds.cluster import cluster_world
from tests.worlds.waiting import until

OTHER_USER = 54321
PRECIOUS = b"of root\n"

pytestmark = pytest.mark.skipif(os.getuid() != 0, reason="only root can use the directories of other users")


def plant(link: Path, target: Path) -> None:
    """Put a link of the other user there, in directories of that user."""
    for directory in (link.parent.parent, link.parent):
        directory.mkdir(exist_ok=True)
        os.chown(directory, OTHER_USER, -1)
    link.symlink_to(target)
    os.chown(link, OTHER_USER, -1, follow_symlinks=False)


@pytest.mark.parametrize("exists", [True, *long_only(False)])
def test_a_cluster_writes_its_logs_and_temporary_files_through_no_link(tmp_path: Path, *, exists: bool) -> None:
    links = [
        *(f"logs/{name}.log" for name in ("node-1", "router-1", "meta")),
        *(f"run/{name}.json.new" for name in ("cluster", "processes")),
        *(f"{name}/{file}" for name in ("node-1", "meta") for file in ("ballast", "probe.tmp")),
    ]
    targets = tmp_path / "targets"
    targets.mkdir()
    for number, link in enumerate(links):
        target = targets / str(number)
        if exists:
            target.write_bytes(PRECIOUS)
        plant(tmp_path / "data" / link, target)
    with cluster_world(tmp_path, "--nodes", "1") as world:
        if not exists:
            until(lambda: not (world.data_dir / "node-1" / "ballast").is_symlink(), what="the reserve file")
        with world.client() as db:
            db.put("k", "v")
            assert db.get("k") == b"v"
    assert [path.read_bytes() for path in targets.iterdir()] == ([PRECIOUS] * len(links) if exists else [])


@pytest.mark.parametrize(
    ("link", "start"),
    [
        ("LOCK", lambda directory: DirectoryLock(directory / "LOCK")),
        ("meta.sqlite3", SqliteStore),
        ("LOCK", Engine.open),
    ],
    ids=["lock", "metadata", "store"],
)
@pytest.mark.parametrize("exists", [True, False])
def test_what_must_not_be_a_link_is_named(
    tmp_path: Path, link: str, start: Callable[[Path], object], *, exists: bool
) -> None:
    target = tmp_path / "target"
    if exists:
        target.write_bytes(PRECIOUS)
    plant(tmp_path / "theirs" / "data" / link, target)
    with pytest.raises(StorageError, match=f"{link} is a link of another user"):
        start(tmp_path / "theirs" / "data")
    assert (target.read_bytes() == PRECIOUS) if exists else not target.exists()


@pytest.mark.parametrize("name", ["wal", "tables"])
def test_a_store_uses_no_directory_behind_a_link(tmp_path: Path, name: str) -> None:
    target = tmp_path / "target"
    target.mkdir()
    plant(tmp_path / "theirs" / "data" / name, target)
    with pytest.raises(StorageError, match=f"{name} is a link of another user"):
        Engine.open(tmp_path / "theirs" / "data")
    assert not [*target.iterdir()]


@pytest.mark.parametrize("suffix", ["-wal", "-shm", "-journal"])
def test_sqlite_follows_no_link_either(tmp_path: Path, suffix: str) -> None:
    target = tmp_path / "target"
    target.write_bytes(PRECIOUS)
    plant(tmp_path / "theirs" / "data" / f"meta.sqlite3{suffix}", target)
    with suppress(StorageError):  # it may be unable to work without this file
        SqliteStore(tmp_path / "theirs" / "data")
    assert target.read_bytes() == PRECIOUS


def test_a_link_of_root_is_followed(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "LOCK").symlink_to(tmp_path / "elsewhere")
    DirectoryLock(tmp_path / "data" / "LOCK").release()
    assert (tmp_path / "elsewhere").read_text() == f"{os.getpid()}\n"
