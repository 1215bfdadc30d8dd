"""Runs imports and exports with whichever release runs this file, and prints what each has stored or written.

The arguments are a router, a keyspace and the JSON file of the cases.
"""

import io
import json
import sys
import tempfile
from contextlib import chdir, redirect_stderr, redirect_stdout
from dataclasses import dataclass, field
from datetime import date, datetime
from decimal import Decimal
from pathlib import Path

import pyarrow.parquet as pq

from shardkv import Client, Table
from shardkv.cli.main import main


@dataclass
class Item:
    id: int
    version: int = 1
    first_name: str = "none"
    note: str | None = None
    price: Decimal = Decimal(0)
    weight: float | None = None
    sold: bool = False
    day: date | None = None
    at: datetime | None = None
    digest: str = ""
    photo: bytes = b""
    tags: list[str] = field(default_factory=list)


def succeeds(*words):
    output = io.TextIOWrapper(io.BytesIO())
    with redirect_stdout(output), redirect_stderr(output):
        try:
            return not main([*words, "--router", sys.argv[1], "--keyspace", sys.argv[2], "--timeout", "60"])
        except SystemExit as end:
            return not end.code


def outcome(db, name, case):
    """Return the values of each column, or None if the command has failed."""
    prefix, words = f"{{{name}}}:", case["words"]
    if case["kind"] == "table import":
        table = db.table(Table(name, Item, key="id"))
        table.migrate()
        if not succeeds("table", "import", name, *words):
            return None
        assert succeeds("table", "export", name, "out.jsonl")
        rows = [*map(json.loads, Path("out.jsonl").read_text().splitlines())]
    elif case["kind"] == "import":
        if not succeeds("import", *words, "--key", "id", "--prefix", prefix):
            return None
        assert succeeds("export", "out.jsonl", "--prefix", prefix)
        rows = [{"line": line} for line in Path("out.jsonl").read_text().splitlines()]
    else:
        db.put_many({f"{prefix}{at}": json.dumps(row) for at, row in enumerate(case["rows"])})
        if not succeeds("export", "out", "--format", "parquet", "--prefix", prefix, *words):
            return None
        rows = [{"x": repr(cell)} for cell in pq.read_table("out")["x"]]
    return {column: [row.get(column, "absent") for row in rows] for column in set().union(*rows)}


if __name__ == "__main__":
    outcomes = []
    with Client(sys.argv[1], keyspace=sys.argv[2], timeout=60) as client:
        for number, each in enumerate(json.loads(Path(sys.argv[3]).read_text())):
            with tempfile.TemporaryDirectory() as folder, chdir(folder):
                outcomes.append(outcome(client, f"t{number}", each))
    print(json.dumps(outcomes))
