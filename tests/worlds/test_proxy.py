"""Proxies forward while the process of their test does not run, and end with it."""

import os
import signal
import socket
import subprocess
import sys
from contextlib import suppress

import psutil

from tests.worlds.waiting import until

OWNER = """
import sys
from tests.worlds.proxy import Proxy

proxies = [Proxy(("127.0.0.1", int(sys.argv[1]))) for _ in range(2)]
print(proxies[1].port, flush=True)
sys.stdin.read()
"""


def has_exited(process):
    with suppress(psutil.NoSuchProcess):
        return process.status() == psutil.STATUS_ZOMBIE
    return True


def test_one_process_forwards_while_its_owner_is_stopped_and_exits_when_that_is_killed(pytestconfig):
    with socket.create_server(("127.0.0.1", 0)) as target:
        target.settimeout(30)
        command = [sys.executable, "-c", OWNER, str(target.getsockname()[1])]
        with psutil.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd=pytestconfig.rootpath) as owner:
            try:
                port = int(owner.stdout.readline())
                owner.send_signal(signal.SIGSTOP)
                os.waitpid(owner.pid, os.WUNTRACED)
                with socket.create_connection(("127.0.0.1", port), 30) as near, target.accept()[0] as far:
                    near.sendall(b"?")
                    assert far.recv(1) == b"?"
                    far.sendall(b"!")
                    assert near.recv(1) == b"!"
                (forwarding,) = owner.children()
            finally:
                owner.kill()
    until(lambda: has_exited(forwarding))
