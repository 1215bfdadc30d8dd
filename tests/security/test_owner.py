"""The owner on another machine, who has the cluster's secret."""

import pytest

from shardkv import Admin
from shardkv.cli.admin.cluster_status import seen_by_router
from shardkv.cli.options import with_secret
from shardkv.errors import MetadataUnavailable
from shardkv.limits import DEFAULT_LIMITS
from shardkv.servers.startup import ServerSettings


@pytest.fixture
def as_owner(world, monkeypatch):
    monkeypatch.setenv("SHARDKV_ROUTER", world.addresses[0])
    monkeypatch.setenv("SHARDKV_CA_FILE", str(world.ca_file))
    monkeypatch.setenv("SHARDKV_SECRET_FILE", str(world.pki.secret))


def test_commands_on_keys_use_the_secret_unless_they_log_in(world, as_owner, run):
    assert run("put", "of-the-owner", "v", "--timeout", "60").code == 0
    url = "shardkvs://{user}:{password}@".format(**world.new_user()) + world.addresses[0]
    assert "may not read" in run("get", "of-the-owner", "--router", url, "--timeout", "60").err
    assert run("delete", "of-the-owner", "--timeout", "60").code == 0


def test_commands_on_keys_ignore_the_secret_without_tls(monkeypatch, tmp_path):
    monkeypatch.setenv("SHARDKV_SECRET_FILE", str(tmp_path / "missing"))
    assert with_secret("127.0.0.1:1") == "127.0.0.1:1"


def test_the_status_comes_from_the_router_while_the_metadata_is_down(world, as_owner, monkeypatch):
    def fail(admin):
        raise MetadataUnavailable("It is down.")

    monkeypatch.setattr(Admin, "status", fail)
    monkeypatch.setattr("shardkv.cli.admin.cluster_status.ROUTER_TIMEOUT_S", 60)
    assert [node["name"] for node in seen_by_router(world.addresses[0])["nodes"]] == ["node-1", "node-2"]


def test_the_settings_of_a_process_do_not_show_the_secret():
    assert "hush" not in repr(ServerSettings(name="n", bind="::1", port=1, secret=b"hush", limits=DEFAULT_LIMITS))
