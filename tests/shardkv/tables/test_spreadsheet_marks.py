"""CSV and TSV exports have no formulas, and their imports restore the texts exactly."""

import csv
import io
import random
import re
from decimal import Decimal

import msgspec
import pytest

from shardkv import Client, Table
from shardkv.importing import parts
from tests.cases import seeds

PIECES = [*"'''=+-@\t\r\n ,;\"1a\uff1d\0", "-1.5", "SUM(A1)"]
FORMULA = re.compile(r"\s*[=+\-@\uff1d]|[\t\r]")


class Cell(msgspec.Struct, rename={"id": "@id", "text": "=text", "quote": "'quote"}):
    id: int
    text: str
    quote: str = ""
    price: Decimal = Decimal("-1.5")
    weight: float = -0.25


CELLS = Table("cells", Cell, key="id")


@pytest.fixture
def cells(options):
    with Client(**options, timeout=60) as db:
        db.table(CELLS).migrate()
        yield db.table(CELLS)


@pytest.fixture
def command(run, options, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    target = "--router", options["addresses"], "--keyspace", options["keyspace"], "--timeout", "60"
    return lambda verb, *words, **more: run("table", verb, "cells", *words, *target, **more)


@pytest.mark.parametrize("seed", seeds(2, long=10))
def test_any_text_returns_exactly_and_none_is_a_formula(cells, command, seed):
    draw = random.Random(seed)
    form, delimiter = [("csv", ","), ("tsv", "\t")][seed % 2]
    texts = ["".join(draw.choices(PIECES, k=draw.randrange(5))) for _ in range(600)]
    stored = [Cell(at - 300, *texts[2 * at : 2 * at + 2]) for at in range(300)]
    cells.put_many(stored)
    marked = command("export", "-", "--format", form)
    header, *rows = csv.reader(io.StringIO(marked.text, newline=""), delimiter=delimiter)
    assert not [*filter(FORMULA.match, [*header, *(cell for row in rows for cell in row[1:3])])]
    assert {(row[0][0], *row[3:]) for row in rows} == {("-", "-1.5", "-0.25")}
    plain = command("export", "-", "--format", form, "--no-spreadsheet")
    for exported, option in ((marked, "--spreadsheet"), (plain, "--no-spreadsheet")):
        cells.put_many([Cell(each.id, "changed") for each in stored])
        done = command("import", "-", option, stdin=exported.out)
        assert done.code == 0, done.err
        assert list(cells.scan()) == stored
        assert command("export", "-", "--format", form, option).out == exported.out


@pytest.mark.parametrize(("option", "text"), [("--spreadsheet", "=1"), ("--no-spreadsheet", "'=1")])
def test_a_cell_that_looks_marked_needs_an_option(cells, command, tmp_path, monkeypatch, option, text):
    monkeypatch.setattr(parts, "BATCH_ROWS", 5)
    (tmp_path / "a.csv").write_text("@id,=text\n" + "".join(f"{id},'tis\n" for id in range(8)) + "8,'=1\n")
    done = command("import", "a.csv")
    assert done.code == 2 and re.search("line 10: .* --spreadsheet .* --no-spreadsheet", done.err)
    assert "Resuming after 5 rows" in command("import", "a.csv", option, "--resume").err
    assert [each.text for each in cells.scan()] == ["'tis"] * 8 + [text]


def test_marks_in_a_header_and_in_other_formats(cells, command):
    assert "--no-spreadsheet" in command("import", "-", stdin=b"'@id,'=text\n1,a\n").err
    marked = b"'@id,'=text,''quote\n1,''tis,b\n"  # as 0.10.0 wrote it
    assert command("import", "-", "--spreadsheet", "--columns", "@id,=text", stdin=marked).code == 0
    assert command("import", "-", stdin=b'{"@id": 2, "=text": "\'=1"}').code == 0
    assert list(cells.scan()) == [Cell(1, "'tis"), Cell(2, "'=1")]
    assert command("export", "-", "--spreadsheet").text.startswith("'@id,")
    assert command("export", "-", "--spreadsheet", "--format", "jsonl").code == 2


@pytest.mark.parametrize("words", [[], ["--spreadsheet"]])
def test_an_apostrophe_after_a_delimiter_stays(cells, command, words):
    """Other programs, and exports up to 0.11.0, write such texts as they are."""
    assert command("import", "-", *words, stdin=b"@id,=text\n1,\"split(a,'-');'=1\"\n").code == 0
    assert cells.get(1).text == "split(a,'-');'=1"
