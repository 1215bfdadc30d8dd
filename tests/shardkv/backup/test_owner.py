"""Who may take a backup, and the documents that it holds."""

import contextlib
import os
import time
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from shardkv import Admin
from shardkv.backup.cluster import Cluster
from shardkv.backup.location.new_location import give_to_services
from shardkv.base.data_directory import make_secret
from shardkv.errors import AuthError, InvalidArgument, ShardUnavailable
from shardkv.wire.messages import Op
from tests.shardkv.backup.world import GOLDEN, cluster, write_key
from tests.worlds.following import following


@pytest.mark.long
def test_routers_and_nodes_require_the_secret(tmp_path):
    secret, location = tmp_path / "secret", tmp_path / "backups"
    make_secret(secret)
    with cluster(tmp_path, 1, f'[cluster]\nsecret_file = "{secret}"\n') as world:
        for call, where in ((world.admin.create_backup, location), (world.admin.restore_backup, GOLDEN)):
            with pytest.raises(AuthError):
                call(where)
        assert not location.exists()
        deadline, address = time.monotonic() + 60, world.proxies["node-1"].address
        with contextlib.closing(world.admin._connection.open_node("node-1", address, deadline)) as node:
            for op in range(Op.BACKUP_PREPARE, Op.RESTORE_INSTALL + 1):
                with pytest.raises(AuthError):
                    node.call(Op(op), None, deadline)
        with Admin(world.addresses, secret_file=str(secret)) as owner:
            assert owner.create_backup(location).id == owner.restore_backup(location).id
            for key, value in (("cluster", b"\x80"), ("settings/controller", b"\xc1")):
                with pytest.raises(InvalidArgument):
                    owner._connection.change("restore_document", {"key": key, "value": value}, None, dict)


def test_another_account_is_sent_to_the_one_that_started_the_cluster():
    connection = Mock(**{"open_node.side_effect": PermissionError(13, "Permission denied")})
    topology = SimpleNamespace(nodes={"node-1": SimpleNamespace(address="unix:run/node-1.sock")})
    with pytest.raises(ShardUnavailable, match="as the user that started the cluster"):
        Cluster(connection, 1, 0, print).link(topology, "node-1")


@pytest.fixture
def service_secret(tmp_path, monkeypatch):
    """A secret as `host up` writes it, on a machine whose user `shardkv` has the ids 65534 and 65533."""
    if os.geteuid():
        pytest.skip("needs root")
    monkeypatch.setattr("pwd.getpwnam", {"shardkv": SimpleNamespace(pw_uid=65534, pw_gid=65533)}.__getitem__)
    make_secret(secret := tmp_path / "secret")
    os.chown(secret, 0, 65533)
    secret.chmod(0o640)
    return str(secret)


def test_root_gives_only_a_new_location_to_the_services_and_only_if_they_have_the_secret(tmp_path, service_secret):
    new, existing = tmp_path / "disk" / "new", tmp_path / "existing"
    assert give_to_services(new, service_secret) == []
    assert (new.stat().st_uid, new.stat().st_gid, new.stat().st_mode & 0o777) == (65534, 65533, 0o700)
    assert (new.parent.stat().st_uid, new.parent.stat().st_mode & 0o777) == (0, 0o711)

    existing.mkdir()
    [warning] = give_to_services(existing, service_secret)
    assert f"chown -R shardkv {existing}" in warning
    assert existing.stat().st_uid == 0

    os.chmod(service_secret, 0o600)
    assert give_to_services(tmp_path / "private", service_secret) == []
    assert not (tmp_path / "private").exists()


@pytest.mark.long
def test_the_services_can_write_what_a_first_command_of_root_leaves(tmp_path, service_secret, monkeypatch):
    monkeypatch.setenv("SHARDKV_SECRET_FILE", service_secret)
    with cluster(tmp_path, 1, f'[cluster]\nsecret_file = "{service_secret}"\n') as world:
        world.admin.create_backup(tmp_path / "created", key_file=write_key(tmp_path / "key"))
        with following(world, tmp_path / "followed"):
            pass
    for location in (tmp_path / "created", tmp_path / "followed"):
        assert {path.stat().st_uid for path in (location, *location.rglob("*"))} == {65534}
