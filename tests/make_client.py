"""Generates the blocking `Client` and its parts from their asyncio twins; `TWINS` lists the files.

    python -m tests.make_client

A test fails while they do not agree. Lines that only the blocking client has are comments that begin with `Client:`.
Lines that it lacks end with the comment `asyncio only`.
"""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from pathlib import Path

FOLDER = Path(__file__).resolve().parents[1] / "shardkv"
TWINS = {
    "client/sync.py": ("Client", "async_runner.py", "aio.py"),
    "client/snapshot.py": ("Snapshot", "async_snapshot.py"),
    "transactions/sync.py": ("Transaction", "aio.py"),
    "layers/sync.py": ("RawStore", "aio.py"),
    "tables/sync.py": ("TableClient", "async_definitions.py", "async_writes.py", "async_upkeep.py", "aio.py"),
    "queues/sync.py": ("Queue", "async_store.py", "async_taker.py", "async_job.py", "aio.py"),
}
"""By generated file: its main class, and the sources beside it."""
HEAD = """\"\"\"`{}`. Made of {} by `python -m tests.make_client`: change those.\"\"\"

from __future__ import annotations

"""

CHANGES = [
    (r"# Client: ", ""),
    (r" *@(opening|awaited\(writes=\w+\))\n", ""),
    (r"(?m)^[^\n]*  # asyncio only\n", ""),
    (r"\basync_(?=snapshot)|\bAsync(?=Snapshot)", ""),
    (r"\basyncio\.get_running_loop\(\)\.time\(\)", "time.monotonic()"),
    (r"\basyncio\.Lock\(\)", "threading.Lock()"),
    (r"\basyncio\.sleep\b", "time.sleep"),
    (r"(?m)^import asyncio\b", "import threading\nimport time"),
    (r"\bawait ", ""),
    (r"\[(\w+) async for \1 in (?=[^\n]*\bscan\()([^\n]*\))\]", r"list(\2)"),
    (r"\basync (?=def|for|with)", ""),
    (r"\bAwaitable\[(\w+)\]", r"\1"),
    (r"\bOpening\[(\w+\[.*?\])\]", r"\1"),
    (r"arguments\.require_awaitable\((.*?\))\)", r"\1"),
    (r"\b(transactions|layers|tables|queues)\.aio\b", r"\1.sync"),
    (r"\bqueues\.async_store\b", "queues.sync"),
    (r"\bAsyncGenerator\[Page, None\]", "Iterator[Page]"),
    (r"\bAsyncGenerator, Awaitable, ", "Iterator, "),
    (r"\basync_(?=transport|runner|watch|background)", "blocking_"),
    (r"\bAsync(?=Transport|Runner)", "Blocking"),
    (r"\basynccontextmanager\b", "contextmanager"),
    (r"\b__a(enter|exit|iter|next)__", r"__\1__"),
    (r"\bAn Async(?=Client|Lock)", "A "),
    (r"(?:\b|(?<=Stop))Async(?=Client|Iterat|Lock|Scan|Watch|Transaction|Raw|Table|Queue|Job)", ""),
]


def made(name: str) -> str:
    """Return the text of a generated file."""
    title, *sources = TWINS[name]
    imports, bodies = list[str](), list[str]()
    joined = [f"shardkv.{Path(name).parent}.{Path(source).stem}" for source in sources]
    for source in sources:
        text = (FOLDER / name).with_name(source).read_text()
        lines = text.splitlines(keepends=True)
        found = [node for node in ast.parse(text).body if isinstance(node, ast.Import | ast.ImportFrom)]
        needed = [node for node in found[1:] if getattr(node, "module", None) not in joined]
        imports += ["".join(lines[node.lineno - 1 : node.end_lineno]) for node in needed]
        bodies.append("".join(lines[found[-1].end_lineno or 0 :]))
    text = "".join([*imports, *bodies])
    for pattern, replacement in CHANGES:
        text = re.sub(pattern, replacement, text, flags=re.DOTALL)
    origin = " and ".join(sorted(sources)) if len(sources) < 3 else "the asyncio files beside it"
    text = HEAD.format(title, origin) + text
    ruff = [sys.executable, "-m", "ruff"]
    for command in (["check", "--fix", "--unsafe-fixes", "--select", "I,F401,F811,C416"], ["format"]):
        arguments = [*ruff, *command, "--quiet", "--stdin-filename", str(FOLDER / name), "-"]
        text = subprocess.run(arguments, input=text, capture_output=True, text=True, check=True).stdout
    return text


if __name__ == "__main__":
    for twin in TWINS:
        (FOLDER / twin).write_text(made(twin))
