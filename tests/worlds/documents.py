"""The checkout's documents, and the examples and sessions that they show."""

import re
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).parents[2]
DOCUMENTS = [
    *sorted(ROOT.glob("*.md")),
    *sorted((ROOT / "docs").glob("*.md")),
    *sorted((ROOT / "examples").glob("*/README.md")),
    ROOT / "shardkv/transport/OVERLOAD.md",
    ROOT / "shardkv/wire/PROTOCOL.md",
    ROOT / "tests/README.md",
    ROOT / "tests/bench/RESULTS.md",
    ROOT / "shardkv/control/SHARD_CHANGES.md",
    ROOT / "shardkv/control/planning/PLACEMENT.md",
    ROOT / "shardkv/servers/metadata/ETCD.md",
    ROOT / "shardkv/standby/STANDBY.md",
    ROOT / "node/shardkv_node/DATA_DIRECTORY.md",
    ROOT / "shardkv/tables/TABLES.md",
    *sorted((ROOT / "node/shardkv_node").glob("*/*.md")),
]
DOCS = ROOT / "docs"
RECIPES = "../examples/recipes/README.md"
PAGES = {
    page: re.split(r"^## ", (DOCS / page).read_text(encoding="utf-8"), flags=re.M)
    for page in (
        "client-guide.md",
        RECIPES,
        "transactions.md",
        "logs.md",
        "watch.md",
        "tables.md",
        "queues.md",
    )
}
GROW = ROOT / "configs" / "ops" / "grow_cluster.py"


def matches(shown: str, printed: str) -> bool:
    """Whether what was printed is as shown, spaces aside."""
    pattern = r"\s+".join(map(re.escape, shown.split())).replace(r"\.\.\.", ".*?")
    pattern = re.sub(r"(\\s\+)?\.\*\?(\\s\+)?", r"\\s*.*?\\s*", pattern)
    return re.fullmatch(pattern, printed.strip(), re.S) is not None


def is_as_shown(shown: str, printed: str) -> bool:
    """Whether what was printed is exactly as shown, except that `...` stands for any text."""
    return re.fullmatch(re.escape(shown.strip()).replace(r"\.\.\.", ".*"), printed.strip(), re.S) is not None


def section_of(page: str, heading: str) -> str:
    """Return a section of a page of the manual, with its subsections."""
    text = (DOCS / page).read_text(encoding="utf-8")
    (found,) = re.findall(rf"(?ms)^## {re.escape(heading)}\n.*?(?=^## |\Z)", text)
    return found


def blocks(text: str, language: str) -> str:
    return "\n".join(re.findall(rf"^```{language}\n(.*?)^```", text, re.M | re.S))


def console_steps(text: str) -> Iterator[tuple[str, str]]:
    """(command, output) of every console block: `$ ` starts a command, `> ` continues it."""
    for part in re.split(r"^(?=\$ )", blocks(text, "console"), flags=re.M):
        if lines := part.splitlines():
            command = [line[2:] for line in lines if line.startswith(("$ ", "> ")) or line == ">"]
            output = [line for line in lines if not line.startswith(("$ ", "> ")) and line != ">"]
            yield "\n".join(command), "\n".join(output)
