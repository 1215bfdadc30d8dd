"""The command for an extra names the source of the installation."""

import json
import shlex

import pytest

from shardkv.extras import install_command

UNKNOWN = ["/path/to/shardkv[web]"]
GIT = {"url": "https://example.org/kv.git", "vcs_info": {"vcs": "git", "commit_id": "abc"}}


@pytest.mark.parametrize(
    ("origin", "arguments"),
    [
        ({"url": "file://HERE/Ann%27s%20kv", "dir_info": {}}, ["HERE/Ann's kv[web]"]),
        ({"url": "file://HERE", "dir_info": {"editable": True}}, ["--editable", "HERE[web]"]),
        (GIT, ["shardkv[web] @ git+https://example.org/kv.git@abc"]),
        ({**GIT, "subdirectory": "kv"}, ["shardkv[web] @ git+https://example.org/kv.git@abc#subdirectory=kv"]),
        ({"url": "file://HERE/deleted.whl", "archive_info": {}}, UNKNOWN),
        ({**GIT, "url": "file:///kv"}, ["shardkv[web] @ git+file://localhost/kv@abc"]),
        ([], UNKNOWN),
        (None, UNKNOWN),
    ],
)
def test_the_command_names_the_source(tmp_path, monkeypatch, origin, arguments):
    (tmp_path / "Ann's kv").mkdir()
    record = tmp_path / "shardkv-0.dist-info"
    record.mkdir()
    (record / "METADATA").write_text("Name: shardkv\nVersion: 0\n")
    if origin is not None:
        (record / "direct_url.json").write_text(json.dumps(origin).replace("HERE", str(tmp_path)))
    monkeypatch.syspath_prepend(tmp_path)
    expected = [argument.replace("HERE", str(tmp_path)) for argument in arguments]
    assert shlex.split(install_command("web")) == ["pip", "install", *expected]
