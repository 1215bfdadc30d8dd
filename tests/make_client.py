"""Generates the blocking `Client` and its parts from their asyncio twins; `TWINS` lists the files.

    python -m tests.make_client

A twin has the same path, with `blocking` for `aio`. A test fails while they do not agree. `CHANGES` translates the
names, and a line that the blocking client lacks ends with the comment `asyncio only`. Code that differs otherwise lives
in twins that are written by hand, such as transport.py.
"""

import ast
import re
import subprocess
from pathlib import Path

from ruff.__main__ import find_ruff_bin

FOLDER = Path(__file__).resolve().parents[1] / "shardkv"
TWINS = (
    "client/blocking/client.py",
    "client/blocking/client_base.py",
    "client/blocking/client_batches.py",
    "client/blocking/client_layers.py",
    "client/blocking/client_partitions.py",
    "client/blocking/client_ranges.py",
    "client/blocking/client_transactions.py",
    "client/blocking/client_watches.py",
    "client/blocking/runner.py",
    "client/blocking/snapshot.py",
    "client/blocking/table_client.py",
    "client/blocking/traced.py",
    "layers/blocking.py",
    "logs/blocking/generations.py",
    "logs/blocking/log.py",
    "logs/blocking/protocols.py",
    "logs/blocking/transaction.py",
    "queues/blocking/commit_order.py",
    "queues/blocking/job.py",
    "queues/blocking/lease_renewal.py",
    "queues/blocking/listener.py",
    "queues/blocking/lookups.py",
    "queues/blocking/moves.py",
    "queues/blocking/queue.py",
    "queues/blocking/schedules.py",
    "queues/blocking/sources.py",
    "queues/blocking/store.py",
    "queues/blocking/taker.py",
    "queues/blocking/transaction.py",
    "queues/blocking/unique.py",
    "queues/blocking/waiting.py",
    "queues/blocking/worker.py",
    "tables/blocking/index_validation.py",
    "tables/blocking/audit.py",
    "tables/blocking/bulk.py",
    "tables/blocking/client.py",
    "tables/blocking/definitions.py",
    "tables/blocking/entries.py",
    "tables/blocking/inserts.py",
    "tables/blocking/validation_feed.py",
    "tables/blocking/pending_validations.py",
    "tables/blocking/scans.py",
    "tables/blocking/steps.py",
    "tables/blocking/unready_unique.py",
    "tables/blocking/upgrade.py",
    "tables/blocking/ddl.py",
    "tables/blocking/writes.py",
    "tables/blocking/time_zones.py",
    "topics/blocking/subscription.py",
    "topics/blocking/topic.py",
    "transactions/blocking.py",
    "transactions/blocking_loop.py",
)
HEAD = '"""Generated from {} by `python -m tests.make_client`: change that file."""\n'

CHANGES = [
    (r"(?m)^(?=from )", "import threading\n"),  # ruff removes it where it is unused
    (r"\bqueue_timeout: [^=\n]*= (\.\.\.|None),", r"connections_max: int | None = \1,"),
    (r'option\("connections_max"\)', 'option("connections_max", connections_max)'),
    (r"\b_unawaited\.turn\b", "_step_lock"),
    (r"\btx\._unawaited\.semaphore\(1\)", "threading.Lock()"),
    (r" *@(awaitable_context|awaited\(writes=\w+\))\n", ""),
    (r"(?m)^[^\n]*  # asyncio only\n", ""),
    (r"(?m)^(?=class AsyncTableStore\b)", '@public("shardkv")\n'),  # only its twin is exported
    (r"\bAsync(?=Handler|Snapshot)", ""),
    (r"\basyncio\.get_running_loop\(\)\.time\(\)", "time.monotonic()"),
    (r"\basyncio\.Lock\(\)", "threading.Lock()"),
    (r"\basyncio\.sleep\b", "time.sleep"),
    (r"(?m)^import asyncio\b", "import time"),
    (r"\bawait ", ""),
    (r"\b_run\(\[call\], (\w+)\)", r"_run_one(call, \1)"),  # no window to wait for
    (r"\bQueuedTransaction\([\w.]+, (self\._send)[^\n]*\)", r"\1"),
    (r"\[(\w+) async for \1 in (?=[^\n]*\bscan\()([^\n]*\))\]", r"list(\2)"),
    (r"\basync (?=def|for|with)", ""),
    (r"\bAwaitable\[(\w+)\]", r"\1"),
    (r"\bAwaitableContext\[(\w+\[.*?\])\]", r"\1"),
    (r"arguments\.require_awaitable\((.*?\))\)", r"\1"),
    (r"\b(client|transactions|layers|logs|tables|topics|queues)\.aio(?=\b|_loop)", r"\1.blocking"),
    (r"\bAsyncGenerator\[Page\]", "Iterator[Page]"),
    (r"\bAsyncGenerator, Awaitable, ", "Iterator, "),
    (r"\bAsync(?=Transport|Runner)", "Blocking"),
    (r"\basynccontextmanager\b", "contextmanager"),
    (r"\b__a(enter|exit|iter|next)__", r"__\1__"),
    (r"\bdef aclose\b", "def close"),
    (r"\bAn Async(?=Client|Lock)", "A "),
    (r"(?:\b|(?<=Stop))Async(?=Client|Iterat|Lock|Log|Scan|Watch|Transaction|Raw|Table|Topic|Queue|Job|Wakeup)", ""),
]


def made(name: str) -> str:
    """Return the text of a generated file."""
    source = name.replace("blocking", "aio")
    text = (FOLDER / source).read_text()
    docstring = ast.parse(text).body[0]
    text = "".join(text.splitlines(keepends=True)[docstring.end_lineno :])
    for pattern, replacement in CHANGES:
        text = re.sub(pattern, replacement, text, flags=re.DOTALL)
    text = HEAD.format(source) + text
    ruff = find_ruff_bin()  # `python -m ruff` would take several times as long
    for command in (["check", "--fix", "--unsafe-fixes", "--select", "I,F401,F811,C416"], ["format"]):
        arguments = [ruff, *command, "--quiet", "--stdin-filename", str(FOLDER / name), "-"]
        text = subprocess.run(arguments, input=text, capture_output=True, text=True, check=True).stdout
    return text


if __name__ == "__main__":
    for twin in TWINS:
        (FOLDER / twin).write_text(made(twin))
