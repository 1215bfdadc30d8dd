"""The same drawn files go through 0.8.0, 0.9.0 and this release. Only the corrections of the manual may differ."""

import csv
import json
import random
import sys
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path

import msgspec
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pyarrow import feather

from tests.cases import seeds
from tests.releases import compared_files
from tests.worlds.releases import NINTH, TENTH, Installation, release

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

ROWS = 4
VALUES = {
    "version": [3, -1],
    "First Name": ["Zoë", 'a "b", c', "NA"],
    "note": ["", "two\nlines", "007"],
    "price": [Decimal("1.50"), Decimal("20.00")],
    "weight": [0.5, 7.0, 1e20],
    "sold": [True, False],
    "day": [date(2026, 3, 1)],
    "at": [datetime(2026, 3, 1, 9, 30, 0, 5, UTC)],
    "digest": [b"tea", b"\xff\xfe"],
    "photo": [b"tea", b"\x00\xff"],
    "tags": [[], ["a", "b"]],
}
FOLDERS = ["plain", "run=1", "version=7", "version=7", "version=latest", "day=20260301"]
SPELLINGS = [
    # Values of one kind. A type is inferred from the first.
    ["2026-01-01T10:00:07", "2026-01-01T10:01", "2026-01-01 10", "2026-01-01 10:00:07.250"],
    ["2026-01-01T10:00:07Z", *(f"2026-01-01T10:00{end}" for end in ("Z", "+0100", ":07-01", ":07 UTC", " +01:00"))],
    ["2026-01-01", "0001-01-01"],
    ["09:30:00", "09:30", "9:30:00.5"],
    ["PT5S", "PT1M30S", "-P1DT2H", "+PT0.5S", "2 days 01:00:00"],
    [1.5, 2, "NaN"],
    ["text", "1.10"],
]


def write_file(path, rows):
    path.parent.mkdir(parents=True)
    plain = [{name: cell for name, cell in row.items() if cell is not None} for row in msgspec.to_builtins(rows)]
    if path.suffix == ".parquet":
        pq.write_table(pa.Table.from_pylist(rows), path, row_group_size=3)
    elif path.suffix == ".arrow":
        feather.write_feather(pa.Table.from_pylist(rows), path)
    elif path.suffix == ".jsonl":
        path.write_text("\n".join(map(json.dumps, plain)))
    else:
        with path.open("w", newline="") as file:
            writer = csv.DictWriter(file, list(rows[0]))
            writer.writeheader()
            for row in plain:
                writer.writerow({name: cell if type(cell) is str else json.dumps(cell) for name, cell in row.items()})


def drawn_import(draw, home):
    """Return a case. Its `corrected` has, for each release, the columns that differ and their right values."""
    columns = {name: draw.choices([*own, None], k=ROWS) for name, own in VALUES.items() if draw.random() < 0.7}
    columns = {"id": [*range(ROWS)]} | {name: cells for name, cells in columns.items() if cells != [None] * ROWS}
    folder, form = draw.choice(FOLDERS), draw.choice(["csv", "jsonl", "parquet", "arrow"])
    path = home / folder / f"items.{form}"
    write_file(path, [dict(zip(columns, row, strict=True)) for row in zip(*columns.values(), strict=True)])
    names = ",".join(VALUES).replace("First Name", draw.choice(["First Name", "first_name"]))
    options = draw.choice([[], ["--ignore", "note"], ["--columns", f"id,{names}{draw.choice(['', ','])}"]])
    kind = draw.choice(["import", "table import", "table import"])
    ninth, tenth = {}, {}
    if kind == "table import":
        if folder == "version=7" and "version" in columns:  # a folder filled the gaps of a column
            tenth["version"] = [cell or "absent" for cell in columns["version"]]
        elif folder == "version=7":  # a folder above the file was ignored
            ninth["version"] = [7] * ROWS
        if form in ("parquet", "arrow") and {*columns.get("digest", ())} - {None} == {b"tea"}:  # text became base64
            ninth["digest"] = ["tea" if cell else "absent" for cell in columns["digest"]]
        if "first_name" in "".join(options) and "First Name" in columns:  # --columns did not match by field
            gap = "" if form == "csv" else "absent"
            ninth["first_name"] = tenth["first_name"] = [cell or gap for cell in columns["First Name"]]
    words = [str(draw.choice([path, path.parent])), *options]
    return {"kind": kind, "words": words, "corrected": {NINTH: ninth, TENTH: tenth}}


def drawn_export(draw):
    spellings = draw.choice(SPELLINGS)
    cells = [spellings[0], *draw.choices([*spellings, None], k=ROWS)]
    wrap = draw.choice([lambda cell: cell, lambda cell: [{"a": cell}]])
    words = ["--schema", "infer", "--sample", draw.choice(["1", "1", "100"])]
    return {"kind": "export", "words": words, "rows": [{"x": wrap(cell)} for cell in cells], "corrected": {}}


@pytest.mark.parametrize("seed", seeds(1, long=1))
def test_what_a_release_accepted_gives_the_same_result(shared_cluster, tmp_path, seed):
    def outcomes(installation):
        keyspace = shared_cluster.new_keyspace("hash", shards=1)
        program = Path(compared_files.__file__).read_text()
        return json.loads(installation.run(program, shared_cluster.address, keyspace, str(tmp_path / "cases")))

    draw = random.Random(seed)
    cases = [drawn_import(draw, tmp_path / str(number)) for number in range(80)]
    cases += [drawn_export(draw) for _ in range(30)]
    (tmp_path / "cases").write_text(json.dumps(cases))
    today = outcomes(Installation(Path(sys.prefix)))
    for commit in (NINTH, TENTH):
        earlier = outcomes(release(commit))
        assert earlier.count(None) < len(cases) * 0.6, "too few cases are compared"
        for case, then, now in zip(cases, earlier, today, strict=True):
            if then is not None:
                assert now == then | case["corrected"].get(commit, {}), (commit, case)
