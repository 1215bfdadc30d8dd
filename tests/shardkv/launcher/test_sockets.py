"""Where the Unix sockets of a cluster are, whatever its data directory is called."""

import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from shardkv.base.data_directory import close_to_others
from shardkv.launcher.sockets import remove_folder, socket_folder, socket_of
from shardkv.launcher.state import ClusterPaths
from shardkv.transport.address import connected_socket, listening_socket

LONGEST_NAME = "n" * 48


@pytest.fixture
def short() -> Iterator[Path]:
    """A directory whose path leaves room for that of a socket."""
    directory = Path(tempfile.mkdtemp(dir="/tmp"))
    yield directory
    shutil.rmtree(directory)


def is_usable(folder: Path) -> bool:
    path = socket_of(folder, LONGEST_NAME)
    with listening_socket(path) as listener:
        listener.listen()
        connected_socket(path).close()
    return os.stat(folder).st_mode & 0o077 == 0


def test_sockets_are_in_the_data_directory(short: Path) -> None:
    (short / "run").mkdir(mode=0o755)
    assert socket_folder(ClusterPaths(short)) == short / "run"
    assert is_usable(short / "run")


@pytest.mark.parametrize("name", ["long" * 30, "with, comma", os.fsdecode(b"latin-\xe9")])
def test_a_path_that_cannot_hold_them_gets_a_folder_elsewhere(short: Path, name: str) -> None:
    layout = ClusterPaths(short / name)
    folder = socket_folder(layout)
    assert layout.directory not in folder.parents
    assert is_usable(folder)
    assert socket_folder(layout, str(folder)) == folder
    copied = ClusterPaths(short / f"{name} copy")
    copy = socket_folder(copied, str(folder))
    assert copy != folder, "a copy of the directory runs beside the original"
    remove_folder(copied, str(folder))
    assert folder.exists(), "the original still uses it"
    remove_folder(layout, str(folder))
    remove_folder(copied, str(copy))
    assert not folder.exists()
    assert not copy.exists()


@pytest.mark.skipif(os.getuid() != 0, reason="only root can give a link to another user")
def test_root_follows_no_link_of_a_user_to_what_is_not_that_users(short: Path) -> None:
    theirs, ours = short / "theirs", short / "ours"
    for target in (theirs, ours):
        target.mkdir()
        target.chmod(0o755)
        (short / f"link to {target.name}").symlink_to(target)
        os.chown(short / f"link to {target.name}", 54321, -1, follow_symlinks=False)
    os.chown(theirs, 54321, -1)
    assert close_to_others(short / "link to theirs")
    with pytest.raises(PermissionError, match="a link of another user"):
        close_to_others(short / "link to ours")
    assert ours.stat().st_mode & 0o077, "the directory was changed through the link"


def test_a_folder_or_link_of_another_user_is_refused(short: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (short / "link").symlink_to(short)
    close_to_others(short / "link")
    monkeypatch.setattr(os, "geteuid", lambda: 12345)
    for path in (short / "link", short):
        if os.getuid() == 0:  # what belongs to root is trusted
            os.chown(path, 54321, -1, follow_symlinks=False)
        with pytest.raises(PermissionError, match="belongs to another user"):
            close_to_others(path)
