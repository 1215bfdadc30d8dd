"""A router at its limit of connections refuses clients in their protocol, and still serves the cluster."""

import socket
from contextlib import ExitStack

import pytest

from shardkv import Admin
from tests.worlds.cluster import cluster_world


@pytest.mark.long
def test_a_router_full_of_redis_clients_still_answers_the_metadata_process(tmp_path):
    config = "[limits]\nconnections_max = 20\n"
    with cluster_world(tmp_path, "--nodes", "1", config=config) as world, ExitStack() as stack:
        admin = stack.enter_context(Admin(world.address))
        admin.wait_ready()
        replies = []
        for _ in range(30):
            client = stack.enter_context(socket.create_connection(("127.0.0.1", world.port), timeout=30))
            client.sendall(b"PING\r\n")
            replies.append(client.recv(1000))
        assert 15 < replies.count(b"+PONG\r\n") < 20
        assert replies[-1].startswith(b"-") and b"20 connections, its limit" in replies[-1]
        assert {each.state for each in admin.status().processes} == {"serving"}
