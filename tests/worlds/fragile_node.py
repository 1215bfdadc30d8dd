"""A node with a wrong clock, whose logs can lose what was not synced. Run it in place of `shardkv_node`."""

import contextlib
import os
import runpy
import sys
import time
from pathlib import Path

CLOCKS_AHEAD_S = {"node-1": -15, "node-2": 0, "node-3": 15}


def lose_unsynced(data_dir):
    """Cut each log of a killed node where its last sync ended. Returns the number of bytes lost, other than zeros."""
    lines, lost = Path(f"{data_dir}.syncs").read_text().split("\n")[:-1], 0
    offsets = sorted((path, int(offset)) for path, offset in (line.rsplit(" ", 1) for line in lines))
    for path, offset in dict(offsets).items():
        with contextlib.suppress(FileNotFoundError), open(path, "r+b") as file:
            file.seek(offset)
            lost += len(file.read().rstrip(b"\0"))
            file.truncate(offset)
    return lost


def _record_syncs(data_dir):
    from shardkv_node.engine.log.writer import LogWriter

    journal = os.open(f"{data_dir}.syncs", os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_APPEND)
    create, sync = LogWriter.create, LogWriter.sync

    def recorded_create(*arguments, **options):
        writer = create(*arguments, **options)
        os.write(journal, f"{writer.path} {writer.offset}\n".encode())
        return writer

    def recorded_sync(writer):
        offset = writer.offset
        sync(writer)
        os.write(journal, f"{writer.path} {offset}\n".encode())

    LogWriter.create, LogWriter.sync = recorded_create, recorded_sync


if __name__ == "__main__":
    directory = Path(sys.argv[sys.argv.index("--data-dir") + 1])
    real_ns, ahead_ns = time.time_ns, CLOCKS_AHEAD_S[directory.name] * 10**9
    time.time_ns = lambda: real_ns() + ahead_ns
    _record_syncs(directory)
    runpy.run_module("shardkv_node", run_name="__main__")
