"""`shardkv ARGUMENTS`, killed before the first step of an adoption at which no earlier run was killed.

The variable ONLY_BEFORE limits that to the steps that contain its text.
"""

import os
import signal
from pathlib import Path

from shardkv.admin import Admin
from shardkv.cli.main import main
from shardkv.host import adoption
from shardkv.host.layout import read_host
from shardkv.host.machine import Machine
from shardkv.servers.metadata import sqlite_store
from shardkv.servers.metadata.etcd import EtcdStore

KILLS = Path("/root/kills")


def kill_before(owner, name):
    original = getattr(owner, name)

    def killing(*arguments, **options):
        host = read_host()
        step = f"{host and host.old.stage}: {arguments[1] if name == 'will' else name}\n"
        if step not in KILLS.read_text() and os.environ.get("ONLY_BEFORE", "") in step:
            os.seteuid(0)
            KILLS.write_text(KILLS.read_text() + step)
            os.kill(os.getpid(), signal.SIGKILL)
        return original(*arguments, **options)

    setattr(owner, name, killing)


if __name__ == "__main__":
    KILLS.touch()
    kill_before(Machine, "will")
    kill_before(EtcdStore, "restore")
    kill_before(EtcdStore, "_check_copy")
    kill_before(sqlite_store, "empty_retired")
    kill_before(adoption, "finish_jobs")
    kill_before(Admin, "verify")
    raise SystemExit(main())
