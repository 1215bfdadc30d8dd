"""--columns and --ignore are compared with the input before the first row is stored."""

import io
import json
import sys
from dataclasses import dataclass

import pyarrow as pa
import pytest

from shardkv import InvalidArgument, Table
from shardkv.importing import import_files, parts
from tests.shardkv.cli.importing_world import write

ROWS = [{"sku": "tea", "price": "450"}, {"sku": "rice", "price": "199"}]
CSV = "sku,price\ntea,450\nrice,199\n"
TEXTS = [CSV, json.dumps(ROWS), "\n".join(map(json.dumps, ROWS))]
FILES = [pa.Table.from_pylist(ROWS), *TEXTS]


def piped(monkeypatch, text):
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(text.encode())))
    return "-"


@pytest.mark.parametrize("data", FILES, ids=range(4))
@pytest.mark.parametrize("option", [("--columns", "sku,prcie"), ("--ignore", "prcie")], ids=["columns", "ignore"])
def test_a_misspelled_name_stops_the_import_before_its_first_row(importer, monkeypatch, data, option):
    write("in/a", data)
    sources = [["in/a"], ["in"], ["in", "--bulk"]]
    for words in sources + [["in/a", piped(monkeypatch, data)] for each in TEXTS if each is data]:
        message = importer.refused(*words, "--key", "sku", *option)
        assert f'No row has the column "prcie" of {option[0]}. in/a has "sku", "price".' in message
    assert not importer.rows()


def test_options_that_leave_no_column_are_refused(importer):
    assert "leaves nothing" in importer.refused(write("a", CSV), "--key", "sku", "--columns", "sku", "--ignore", "SKU")
    assert "--columns is empty" in importer.refused("a", "--key", "sku", "--columns", "")


def test_a_data_frame_is_checked_too(importer):
    with pytest.raises(InvalidArgument, match='The DataFrame has "sku", "price"'):
        import_files(importer.db, FILES[0], key="sku", ignore=["prices"])
    assert not importer.rows()


def test_one_of_two_equal_names_is_not_ignored_alone(importer):
    message = importer.refused(write("a", "id,pin,pin\n1,2,2\n"), "--key", "id", "--ignore", "pin")
    assert '"pin_2", "pin_3"' in message and not importer.rows()


def test_rows_and_files_may_lack_the_columns_that_others_have(importer, monkeypatch):
    monkeypatch.setattr(parts, "BATCH_ROWS", 1)
    expected = {"salt": {}, "tea": {"price": "450"}, "rice": {"price": "199"}}
    sparse = '{"sku": "salt"}\n' + TEXTS[2]
    for files in ([write("a", sparse)], [piped(monkeypatch, sparse)], [write("b", "sku\nsalt\n"), write("c", CSV)]):
        assert importer(*files, "--key", "sku", "--columns", "price")["imported"] == 3
        assert importer.rows() == expected and "price" not in importer.messages
    importer(write("d", {"sku": ["salt"]}), "c", "--key", "sku", "--columns", "price")
    assert importer.rows() == expected and "price" not in importer.messages


def test_a_column_of_the_last_row_can_be_ignored(importer, monkeypatch):
    text = "".join(f'{{"id": {number}}}\n' for number in range(50)) + '{"id": 50, "pin": 1}\n'
    other = write("b", "id\n51\n")
    for files in ([other, write("a", text)], [other, piped(monkeypatch, text)]):
        assert importer(*files, "--key", "id", "--ignore", "pin")["imported"] == 52
        assert importer.rows()["50"] == {"id": 50} and "pin" not in importer.messages
    assert import_files(importer.db, [other, "a"], key="id", ignore=["pin"], map=map).imported == 52


@dataclass
class Product:
    sku: str
    price: str = ""
    note: str = ""


@pytest.mark.parametrize("data", FILES, ids=range(4))
def test_a_typo_replaces_no_record(importer, monkeypatch, data):
    products = importer.db.table(Table("products", Product, key="sku"))
    products.put(Product("tea", "400"))
    importer.command = ["table", "import", "products"]
    for place in [write("a", data)] + [piped(monkeypatch, data) for each in TEXTS if each is data]:
        assert 'No row has the column "prcie"' in importer.refused(place, "--columns", "sku,prcie")
    assert list(products.scan()) == [Product("tea", "400")]
    assert 'No row has the column "note"' in importer.refused("a", "--columns", "sku,price,note")
    importer("a", "--columns", "sku,price")
    assert products.get("tea").price == "450"
