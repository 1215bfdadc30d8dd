"""A real Redis server to import from."""

import contextlib

from tests.bench.cluster_servers import _running
from tests.worlds.commands import forked_command
from tests.worlds.ports import free_port

PASSWORD = "s3cr:et@&="


@contextlib.contextmanager
def redis_server(directory, *options):
    port = free_port()
    command = ["redis-server", "--port", str(port), "--bind", "127.0.0.1", "--dir", str(directory), "--save", ""]
    with _running([*command, *options], directory, ("127.0.0.1", port)):
        yield port


def run(*words):
    code, output = forked_command(*words)
    assert "s3cr" not in output
    return code, output
