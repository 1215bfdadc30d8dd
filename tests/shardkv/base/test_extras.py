"""The command for an extra names the source of the installation."""

import json
import shlex
import subprocess
import sys

import pytest

from shardkv.base.extras import install_command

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
    assert shlex.split(install_command("web"))[1:] == ["install", *expected]


def test_the_command_names_a_pip_that_is_not_on_the_path(tmp_path, monkeypatch):
    (tmp_path / "pip").touch(0o755)
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    assert install_command("web").startswith(f"{tmp_path}/pip install")
    monkeypatch.setenv("PATH", str(tmp_path))
    assert install_command("web").startswith("pip install")


@pytest.mark.parametrize(
    ("has_module", "programs", "expected"),
    [
        (True, "pip uv", "PYTHON -m pip install"),  # pipx
        (False, "pip uv", "uv pip install --python PYTHON"),  # uv tool install
        (False, "pip", "pip --python PYTHON install"),
    ],
)
def test_the_command_names_an_environment_without_its_own_pip(tmp_path, monkeypatch, has_module, programs, expected):
    for program in programs.split():
        (tmp_path / program).touch(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(sys, "executable", str(tmp_path / "tool/bin/python"))
    if not has_module:
        monkeypatch.setitem(sys.modules, "pip", None)
    assert install_command("web").startswith(expected.replace("PYTHON", sys.executable))


@pytest.mark.parametrize(
    ("hidden", "extras", "code"), [("uvicorn cryptography", "web,tls", 2), ("cryptography", "tls", 3)]
)
def test_all_missing_extras_are_named_in_one_command(hidden, extras, code, run, monkeypatch, tmp_path):
    for module in hidden.split():
        monkeypatch.setitem(sys.modules, module, None)
    done = run("cluster", "up", "--secure", "--web", "--port", "0", "--data-dir", str(tmp_path / "data"))
    assert (done.code, done.err.count("pip install"), f"[{extras}]" in done.err) == (code, 1, True), done.err


def test_only_creating_certificates_needs_the_extra_tls():
    """The commands of `host` also serve the single machine of a cluster without TLS."""
    program = """
import sys
sys.modules["cryptography"] = None
from shardkv.host import single_machine, uninstall, maintenance
from shardkv.host.optional import changes, checks
print("loaded")
from shardkv.transport.security.certificates import create_authority
create_authority()
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert done.stdout == "loaded\n", done.stderr
    assert "LaunchError" in done.stderr and "[tls]" in done.stderr
