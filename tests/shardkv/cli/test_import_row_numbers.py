"""--key can use the number of the row."""

import json

import pyarrow as pa
import pytest

from shardkv.importing import parts
from shardkv.importing.arrow import inputs
from tests.shardkv.cli.importing_world import write

ROWS = [{"word": word, "n": "1"} for word in "abcdefg"]
CSV = "\nword;n\na;1\n\nb;1\nc;1\nd;1\ne;1\nf;1\ng;1\n"
EXPECTED = {f"log:{number:02}": row for number, row in enumerate(ROWS, 1)}
KEY = "--key", "log:{row!n:02d}"


@pytest.mark.parametrize("data", [CSV, json.dumps(ROWS), pa.Table.from_pylist(ROWS)], ids=["csv", "json", "parquet"])
def test_rows_are_numbered_across_batches_and_parts(importer, monkeypatch, data):
    monkeypatch.setattr(parts, "BATCH_ROWS", 3)
    monkeypatch.setattr(inputs, "PART_ROWS", 2)
    importer(write("a", data, row_group_size=2), *KEY)
    assert importer.rows() == EXPECTED


@pytest.mark.parametrize("place", ["in/a.csv", "in"])
def test_a_resumed_import_continues_to_count(importer, monkeypatch, place):
    monkeypatch.setattr(parts, "BATCH_ROWS", 2)
    write("in/a.csv", CSV.replace("f;1", "f"))
    assert "--resume" in importer.refused(place, *KEY)
    write("in/a.csv", CSV)
    importer(place, *KEY, "--resume")
    assert "Resuming after 4 rows" in importer.messages and importer.rows() == EXPECTED


def test_a_single_column_is_numbered_but_not_several_files(importer):
    files = write("a.csv", "word\na\n"), write("b.csv", "word\nb\n")
    assert "--prefix" in importer.refused(*files, "--key", "row!n") and not importer.rows()
    importer("a.csv", "--key", "row!n")
    assert importer.rows() == {"1": {"word": "a"}}


def test_no_row_is_skipped_as_a_title_without_a_column_that_shows_the_header(importer):
    text = "message\nstarted\nstopped; by ann\n"
    assert "--header-line" in importer.refused(write("a.csv", text), *KEY) and not importer.rows()
    assert importer("a.csv", *KEY, "--header-line", 1)["imported"] == 2


def test_a_header_of_an_unnamed_and_a_named_column_is_no_title(importer):
    importer(write("a.csv", ",n\na,1\nb,2\n"), *KEY)
    assert [row["column_1"] for row in importer.rows().values()] == ["a", "b"]
    assert importer(write("a.csv", "sep=;\n\nword;n\na;1\n"), *KEY)["imported"] == 1


@pytest.mark.parametrize("name", ["row", "row()", "#"])
def test_the_number_hides_no_column(importer, name):
    importer(write("a.csv", f"word,{name}\na,x\n"), "--key", f"{{{name}}}:{{row!n}}")
    assert list(importer.rows()) == ["x:1"]


@pytest.mark.parametrize("key", ["{word!n}", "{row!r}", "{!n}"])
def test_no_other_conversion_is_accepted(importer, key):
    assert "key" in importer.refused(write("a.csv", "word,row\na,x\n"), "--key", key) and not importer.rows()
