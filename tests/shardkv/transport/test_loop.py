"""How a program's process is set up."""

import subprocess
import sys

PAGES = """
import asyncio, resource
from shardkv.transport.loop import run_program

async def main(stop):
    bytes(1_000_000)
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    for _ in range(100):
        bytearray(1_000_000) + bytearray(2)
    print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
    return 0

run_program(main)
"""


def test_memory_of_a_page_is_not_fetched_anew_for_each_page() -> None:
    done = subprocess.run([sys.executable, "-c", PAGES], capture_output=True, text=True, check=True)
    assert int(done.stdout) < 5_000, "page faults; 25,000 when each of 100 buffers is fetched from the system"


BROKEN_TLS = """
import asyncio, logging, ssl, sys
from pathlib import Path
from shardkv.transport.security.certificates import create_authority, issue
from shardkv.transport.loop import run_program

class Closed(asyncio.Protocol):
    lost = asyncio.Event()

    def data_received(self, data):
        raise RuntimeError("the handler is closed")  # in the place of a race inside uvloop

    def connection_lost(self, error):
        self.lost.set()

async def main(stop):
    loop, authority, path = asyncio.get_running_loop(), create_authority(), Path(sys.argv[1])
    pair = issue(authority, ["localhost"])
    path.write_text(pair.certificate + pair.key)
    serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    serving.load_cert_chain(path)
    server = await asyncio.start_server(lambda reader, writer: writer.write(b"reply"), "127.0.0.1", 0, ssl=serving)
    address, trusting = server.sockets[0].getsockname(), ssl.create_default_context(cadata=authority.certificate)
    _, protocol = await loop.create_connection(Closed, *address, ssl=trusting, server_hostname="localhost")
    await protocol.lost.wait()
    loop.call_soon(int, "a bug")
    await asyncio.sleep(0)
    return 0

logging.basicConfig(level=logging.INFO)
run_program(main)
"""


def test_a_broken_tls_connection_logs_no_traceback_but_a_bug_does(tmp_path):
    command = [sys.executable, "-c", BROKEN_TLS, tmp_path / "server.pem"]
    log = subprocess.run(command, capture_output=True, text=True, check=True).stderr
    assert "Fatal error" not in log and "tls_connection_broken" in log
    assert log.count("Traceback") == 1 and "a bug" in log
