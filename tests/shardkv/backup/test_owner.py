"""Who may take a backup, and the documents that it holds."""

import contextlib
import time
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from shardkv import Admin
from shardkv.backup.cluster import Cluster
from shardkv.errors import AuthError, InvalidArgument, ShardUnavailable
from shardkv.platform.data_directory import make_secret
from shardkv.wire.messages import Op
from tests.shardkv.backup.world import GOLDEN, cluster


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
