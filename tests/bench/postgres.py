"""A PostgreSQL primary with synchronous standbys, from the programs of Debian's package `postgresql`."""

import os
import secrets
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.bench.replica_worlds import scratch
from tests.bench.stores import BenchStore
from tests.worlds.etcd import HOST
from tests.worlds.ports import free_port
lazy from tests.worlds.secure import Pki  # as in stores.py

STANDBYS = 2


def programs():
    """Return the directory of the newest installed server, or None."""
    found = Path("/usr/lib/postgresql").glob("*/bin/initdb")
    return max((path.parent for path in found), key=lambda path: float(path.parent.name), default=None)


@contextmanager
def postgres_store(
    standbys: int = STANDBYS, *, sockets: bool = False, secure: bool = False, settings: Sequence[str] = ()
) -> Iterator[BenchStore]:
    """Run a primary, whose transactions are SERIALIZABLE, and its standbys.

    `sockets`: connect over a Unix socket. The host is then the directory that has the data, in `primary`.
    `secure`: require TLS and a password, also of the standbys.
    """
    assert programs(), "PostgreSQL is not installed; on Debian: apt install postgresql"
    user = "postgres" if os.geteuid() == 0 else None  # the server refuses to run as root

    def run(program, *arguments):
        command = [programs() / program, *map(str, arguments)]
        environment = os.environ | {"HOME": str(directory)}  # where libpq looks for certificates
        subprocess.run(command, env=environment, cwd=directory, user=user, check=True, stdout=subprocess.DEVNULL)

    def start(name, port, *own):
        unix = f"unix_socket_directories={directory if sockets else ''}"
        options = (f"port={port}", f"listen_addresses={HOST}", unix, *tls, *settings, *own)
        run("pg_ctl", "start", "-D", name, "-l", f"{name}.log", "-o", " ".join(f"-c {each}" for each in options))
        servers.callback(run, "pg_ctl", "stop", "-D", name, "-m", "immediate")
        pids.append(int((directory / name / "postmaster.pid").read_text().split()[0]))

    with scratch() as directory, ExitStack() as servers:
        port, password, pids, tls = free_port(), secrets.token_hex(), [], []
        address = f"host={directory if sockets else HOST} port={port} user=bench dbname=postgres"
        (directory / "password").write_text(password)
        if secure:
            pki = Pki(directory / "tls")
            tls = ["ssl=on", f"ssl_cert_file={pki.cert}", f"ssl_key_file={pki.key}"]
            address += f" password={password} sslmode=verify-ca sslrootcert={pki.ca}"
        if user:
            for path in (directory, *directory.rglob("*")):
                shutil.chown(path, user)
        run("initdb", "-D", "primary", "-U", "bench", "-A", "trust", "--pwfile=password", "--no-sync")
        if secure:
            (directory / "primary/pg_hba.conf").write_text(f"hostssl all,replication all {HOST}/32 scram-sha-256\n")
        synchronous = [f"synchronous_standby_names='{standbys}(*)'"] if standbys else []
        start("primary", port, "default_transaction_isolation=serializable", *synchronous)
        for name in (f"standby-{number}" for number in range(standbys)):
            run("pg_basebackup", "-D", name, "-d", address, "-R", "-N", "-c", "fast")
            start(name, free_port())
        yield BenchStore(address, pids, directory)
