"""Configuration files as editors save them, and `~` in paths."""

import pytest

from shardkv import ConfigError
from shardkv.servers.config import load_config
from shardkv_node.engine import Engine


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    return tmp_path / "home"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_configuration_with_a_mark_and_a_home_directory(tmp_path, home, encoding):
    (tmp_path / "c").write_bytes('[cluster]\r\ndata_dir = "~/kv"\r\nsecret_file = "~/s"\r\n'.encode(encoding))
    cluster = load_config("c").cluster
    assert (cluster.data_dir, cluster.secret_file) == (str(home / "kv"), str(home / "s"))


def test_data_in_a_literal_tilde_folder_stays_in_use(tmp_path, home, caplog):
    (tmp_path / "~" / "kv").mkdir(parents=True)
    Engine.open("~/kv", workers=0).close()
    assert (any((home / "kv").iterdir()), caplog.text) == (True, "")
    with Engine.open("./~/kv", workers=0) as engine:
        engine.put("a", "old")
    with Engine.open("~/kv", workers=0) as engine:
        assert engine.get("a") == b"old"
    assert load_config(None, {"cluster.data_dir": "~/kv"}).cluster.data_dir == str(tmp_path / "~" / "kv")
    assert caplog.text.count("because it holds data") == 2


@pytest.mark.parametrize(
    ("text", "says"),
    [
        (b"\n# caf\xe9", "not UTF-8 text in line 2"),
        (b'[cluster]\ndata_dir = "a\\u0000"', "data_dir.*NUL"),
        (b"a = " + b"[" * 5000, "not valid TOML"),
        (b"a = " + b"9" * 5000, "not valid TOML"),
    ],
    ids=range(4),
)
def test_an_unusable_configuration_is_named(tmp_path, text, says):
    (tmp_path / "c").write_bytes(text)
    with pytest.raises(ConfigError, match=says):
        load_config("c")


def test_a_data_file_is_not_read_as_a_configuration():
    with open("c", "wb") as file:
        file.truncate(1 << 30)
    with pytest.raises(ConfigError, match="larger than 16 MiB"):
        load_config("c")
