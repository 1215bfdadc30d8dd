"""--columns is compared with the input before the first row is stored."""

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
def test_an_import_that_would_store_nothing_stops(importer, monkeypatch, data):
    write("in/a", data)
    sources = [["in/a"], ["in"], ["in", "--bulk"]] + [[piped(monkeypatch, data)] for each in TEXTS if each is data]
    for words in sources:
        assert "leaves nothing of" in importer.refused(*words, "--key", "sku", "--columns", "prices,price.net")
    assert not importer.rows()


def test_a_data_frame_is_checked_too(importer):
    with pytest.raises(InvalidArgument, match='leaves nothing of The DataFrame, which has "sku", "price"'):
        import_files(importer.db, FILES[0], key="sku", columns=["prices"])
    assert not importer.rows()


def test_rows_and_files_may_lack_the_columns_that_others_have(importer, monkeypatch):
    monkeypatch.setattr(parts, "BATCH_ROWS", 1)
    expected = {"salt": {}, "tea": {"price": "450"}, "rice": {"price": "199"}}
    sparse = '{"sku": "salt"}\n' + TEXTS[2]
    for files in ([write("a", sparse)], [piped(monkeypatch, sparse)], [write("b", "sku\nsalt\n"), write("c", CSV)]):
        assert importer(*files, "--key", "sku", "--columns", "price")["imported"] == 3
        assert importer.rows() == expected


@pytest.mark.parametrize("data", FILES[:2], ids=range(2))
def test_a_name_that_a_header_lacks_gets_one_warning_before_the_first_row(importer, data):
    stored_at_warning = []

    def on_progress(progress):
        if '"prcie"' in progress.note:
            stored_at_warning.append(len(importer.rows()))

    files = write("a", "sku,prcie\nsalt,1\n"), write("b", data)
    import_files(importer.db, files, key="sku", columns=["sku", "prcie"], map=map, on_progress=on_progress)
    assert stored_at_warning == [0]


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
        assert '"prcie", which is neither' in importer.refused(place, "--columns", "sku,prcie")
    assert list(products.scan()) == [Product("tea", "400")]
    importer("a", "--columns", "sku,price,note")
    assert products.get("tea").price == "450" and importer.messages.count('no row has the column "note"') == 1
