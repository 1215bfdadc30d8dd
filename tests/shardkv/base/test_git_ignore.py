"""Git takes neither data nor secrets, and still sees the project around them."""

import errno
import os
import subprocess

import pytest

from shardkv import Admin
from shardkv.base.git_ignore import ignore_in_git
from shardkv_node.engine import Engine
from tests.router.protocols.peers import needs
from tests.worlds.commands import forked_command


def added(project):
    """Return the files that `git add .` takes."""
    subprocess.run(["git", "init", "--quiet", project], check=True)
    command = ["git", "-c", "core.excludesFile=", "ls-files", "--others", "--exclude-standard"]
    return subprocess.check_output(command, cwd=project, text=True).split()


@needs("git")
@pytest.mark.long
@pytest.mark.parametrize("data_dir", ["shardkv-data", "."])
def test_git_sees_only_the_project_around_a_cluster(tmp_path, data_dir):
    (tmp_path / "app.py").touch()
    data = ["--data-dir", str(tmp_path / data_dir)]
    for _ in range(2):  # the second start finds the directories of a release that wrote no .gitignore
        for path in list(tmp_path.rglob(".gitignore")):
            path.unlink()
        try:
            code, output = forked_command("cluster", "up", "--detach", "--secure", "--nodes=1", "--port=0", *data)
            assert code == 0, output
        finally:
            forked_command("cluster", "down", *data)
        assert added(tmp_path) == ["app.py"]


@needs("git")
def test_git_ignores_only_a_new_backup_location(shared_cluster, tmp_path):
    location = tmp_path / "backups"
    with Admin(shared_cluster.address) as admin:
        admin.create_backup(location)
        assert added(tmp_path) == []
        (location / ".gitignore").unlink()
        admin.create_backup(location)
    assert any(name.endswith("/manifest") for name in added(tmp_path))


@needs("git")
def test_git_ignores_an_embedded_store(tmp_path):
    with Engine.open(tmp_path / "data", workers=0) as store:
        store.put("a", "1")
    assert added(tmp_path) == []


def test_other_files_and_an_existing_gitignore_are_respected(tmp_path):
    (tmp_path / "notes.txt").touch()
    ignore_in_git(tmp_path, ["*.log"])
    assert not (tmp_path / ".gitignore").exists()
    (tmp_path / ".gitignore").write_text("mine")
    ignore_in_git(tmp_path, ["*"])
    assert (tmp_path / ".gitignore").read_text() == "mine"


def test_a_full_disk_leaves_no_empty_file(tmp_path, monkeypatch):
    def fail(descriptor, data):
        raise OSError(errno.ENOSPC, "full")

    with monkeypatch.context() as patch:
        patch.setattr(os, "write", fail)
        ignore_in_git(tmp_path, [])
    ignore_in_git(tmp_path, [])
    assert (tmp_path / ".gitignore").read_text().endswith("\n*\n")
