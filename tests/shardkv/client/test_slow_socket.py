"""A busy process that answers late on its Unix socket still takes its owner for the owner."""

from shardkv import Admin
from shardkv.client.blocking import connection


def test_the_owner_is_not_refused_after_a_slow_handshake(shared_cluster, monkeypatch):
    open_connection = connection.BlockingConnection.open

    def open_too_slowly_once(*arguments, **options):
        try:
            return open_connection(*arguments, **options)
        finally:
            monkeypatch.undo()

    monkeypatch.setattr(connection, "SOCKET_TIMEOUT_S", 0)
    monkeypatch.setattr(connection.BlockingConnection, "open", open_too_slowly_once)
    with Admin(shared_cluster.address, timeout=60) as admin:
        assert admin.users() == []
