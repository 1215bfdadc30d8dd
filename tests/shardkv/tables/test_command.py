"""`shardkv table`."""

import json
import re
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import Enum
from typing import Literal

import pytest
from pydantic import AliasChoices, Field, create_model

from shardkv import Client, Table
from shardkv.cli.data.tables import catalog
from tests.worlds.table_formats import empty_format_1


@dataclass
class Item:
    shop: str
    id: int
    price: Decimal
    name: str = "unnamed"
    code: str | None = None
    weight: float = 1.0
    is_sold: bool = False
    due: date | None = None
    at: datetime | None = None
    tags: list[str] = field(default_factory=list)


ITEMS = Table(
    "items", Item, key=("shop", "id"), indexes={"due": "due", "tag": "casefold(tags[])"}, unique={"code": "code"}
)
STORED = [
    Item(
        "north", -1, Decimal("0.10"), "", "007", 0.1, True, date(2027, 1, 31), datetime(2027, 1, 1, tzinfo=UTC), ["A"]
    ),
    Item("north", 2, Decimal(5), 'Tea, "green"\r\n\x1b ü', tags=["a", "b,c"]),
    Item("south", 2**70, Decimal("1E+3"), "null", due=date(2027, 2, 1)),
]


@pytest.fixture
def db(options):
    with Client(**options, timeout=60) as client:
        yield client


@pytest.fixture
def items(db):
    db.table(ITEMS).put_many(STORED)
    return db.table(ITEMS)


@pytest.fixture
def target(options):
    return "--router", options["addresses"], "--keyspace", options["keyspace"], "--timeout", "60"


@pytest.fixture
def command(run, target):
    return lambda *words, **more: run("table", *map(str, words), *target, **more)


def ids(done):
    return [json.loads(line)["id"] for line in done.lines]


def test_list_and_show(db, command, monkeypatch):
    assert command().text == "There are no tables.\n"
    monkeypatch.setattr(catalog, "SCAN_KEYS", 2)
    db.put_many(dict.fromkeys(["a", "b", "c:1", "c:2", "c:3", "items0:!a", "x y:!definition", "z:!definition"], "1"))
    db.table(ITEMS).put_many(STORED)
    db.put_many(empty_format_1(old := Table("items0", Item, key="id")))
    db.table(old).put(STORED[0])
    listed = command("--json")
    assert json.loads(listed.out)["tables"] == [
        {"name": "items0", "format": 1, "key": ["id"], "indexes": []},
        {"name": "items", "format": 2, "key": ["shop", "id"], "indexes": ["due", "tag", "code"]},
    ]
    assert "z:!definition does not hold" in listed.err
    shown = command("show", "items").text
    assert re.search(r"tag +ready +\(casefold\(tags\[\]\): text\)", shown) and re.search(r"code +text\?", shown)
    assert json.loads(command("show", "items", "--json").out) == json.loads(db.get("items:!definition"))
    assert "has no table item. `shardkv table list`" in command("show", "item").err


def test_get_and_query(run, target, items, command):
    assert ids(command("get", "items", "north", "-1", "--json")) == [-1]
    assert [command("get", "items", *key).code for key in (("north", 9), ("north",), ("north", "x"))] == [1, 2, 2]
    assert ids(command("query", "items", "north", "--reverse", "--limit", 1)) == [2]
    assert ids(command("query", "items", "--prefix", "no")) == ids(command("query", "items", "--index", "tag", "A"))
    assert ids(command("query", "items", "--index", "due", "--start", "2027-02-01")) == [2**70]
    assert command("query", "items", "--index", "code", "--null", "-", "-", "--count").text == "2\n"
    assert "must be a date such as" in command("query", "items", "--index", "due", "31.1.2027").err
    assert "takes at most 2 values (shop, id), but got 3" in command("query", "items", "north", 1, 2).err
    assert "--prefix apply to the field after" in command("query", "items", "north", 1, "--start", 2).err
    assert "It declares: due, tag, code" in command("query", "items", "--index", "size").err
    assert ids(run("shell", *target, stdin=b"table query items --index code 007\n")) == [-1]


def test_verify(db, items, command):
    assert command("verify", "items").text == "Checked 3 records. Found 0 problems.\n"
    db.delete("items:!code:007#")
    found = command("verify", "items", "--json")
    assert (found.code, [each["kind"] for each in json.loads(found.out)["problems"]]) == (1, ["missing"])
    assert command("verify", "items", "--repair").code == 0 and items.index("code").get("007") == STORED[0]
    db.put("items:west#a1#", "[]")
    assert [command(*words).code for words in (("verify", "items"), ("query", "items"))] == [1, 1]


def test_verify_and_export_take_leading_values_of_the_key(db, items, command, tmp_path):
    db.delete("items:!code:007#")
    db.put("items:north%20east#a1#", "[]")
    assert command("verify", "items", "south").text == "Checked 1 record with shop 'south'. Found 0 problems.\n"
    assert [command("verify", "items", *key).code for key in (["north"], ["north", 2], ["north", "x"])] == [1, 0, 2]
    assert ids(command("export", "items", "north", "-")) == [-1, 2]
    assert command("export", "items", "north", 2, file := tmp_path / "one.csv").code == 0
    assert "no record with shop 'west'" in command("export", "items", "west", file).err
    assert "takes at most 2 values" in command("export", "items", "north", 2, 3, file).err
    assert items.delete_range("north") == 2 and command("import", "items", file).code == 0
    assert [*items.scan("north")] == [STORED[1]]


def test_an_export_shows_a_mistake_in_its_arguments(items, command, tmp_path, monkeypatch):
    (folder := tmp_path / "exports").mkdir()
    monkeypatch.chdir(folder)
    for words in (["a.csv", "b.csv"], ["users", "-"], ["", "b.csv"]):
        done = command("export", "items", *words)
        assert done.code and f"no record with shop {words[0]!r}" in done.err and not [*folder.iterdir()]
    assert command("export", "items", "north").err == "Exported 3 records to the file north.\n"


@pytest.mark.parametrize("name", ["items.jsonl", "items.csv.gz"])
def test_an_export_is_imported(db, items, command, tmp_path, name):
    db.put("items:1000", "of another program")
    items.put(STORED[0], ttl=1000)
    assert command("export", "items", tmp_path / name).err == f"Exported 3 records to the file {tmp_path / name}.\n"
    assert "lacks the TTLs of 1 record" in command("export", "items", "-").err
    items.drop()
    items.migrate()
    assert "was not overwritten" in command("export", "items", tmp_path / name).err
    assert json.loads(command("import", "items", tmp_path / name, "--json").out) == {"imported": 3, "repeated": 0}
    assert list(items.scan()) == STORED and items.verify().ok
    assert len(json.loads(db.get("items:!definition"))["history"]["types"]) == 1


@pytest.mark.parametrize("record", ['{"shop":"west","id":1,"price":"1"}', None])
def test_a_pipe_says_which_records_its_csv_would_change(db, items, command, record):
    assert "lacks" not in command("export", "items", "-", "--format", "csv").err
    if record is None:
        items.put(Item("west", 1, Decimal(1), code=""))
    else:
        db.put("items:west#a1#", record)
    assert "empty field in 1 record" in command("export", "items", "-", "--format", "csv").err


def test_an_import_names_a_pattern_that_matches_no_file(items, command, tmp_path):
    (tmp_path / "in" / "old").mkdir(parents=True)
    command("export", "items", tmp_path / "in" / "old" / "items.jsonl")
    assert 'No file matches "old"' in command("import", "items", tmp_path / "in", "--exclude", "old").err


def test_an_export_skips_a_damaged_record_and_says_so(db, items, command):
    db.put("items:east#a1#", "not JSON")
    done = command("export", "items", "-")
    assert (done.code, len(done.lines)) == (1, len(STORED)) and "'items:east#a1#' is not a JSON object" in done.err


def test_an_export_is_imported_during_a_rename(db, command):
    older = create_model("User", id=(int, ...), name=(str, ...))
    newer = create_model("User", id=(int, ...), full=(str, Field(validation_alias=AliasChoices("full", "name"))))
    db.table(Table("users", older, key="id")).put(older(id=1, name="Ann"))
    db.table(Table("users", newer, key="id")).put(newer(id=2, full="Bob"))
    assert "Imported 2 records" in command("import", "users", "-", stdin=command("export", "users", "-").out).err


def test_a_file_of_a_spreadsheet(items, command):
    rows = "Stock\nShop; ID;Price;Weight;Is Sold;Note;\nwest;1;2;;no;;\nwest;1,0;1,50;2,5e1;TRUE;x;\n"
    done = command("import", "items", "-", "--ignore", "note", "--decimal-comma", stdin=rows.encode("utf-16"))
    assert "line 4 replaced line 3" in done.err
    assert items.get("west", 1) == Item("west", 1, Decimal("1.50"), weight=25.0, is_sold=True)


def test_a_row_that_does_not_fit_is_named(items, command):
    for rows, message in {
        'shop,id,price\nw,1,"1,5"': r'line 2: the field price is "1,5", but must be a number.*--decimal-comma',
        "shop,id,price\nw,1.000,1": "must be an integer",
        "shop,id,price,weight\nw,1,1,1e999": "must be a number",
        "shop,id,price,due\nw,1,1,01/02/2027": "must be a date",
        "shop,id,price\nw,1,": "no value for the field price",
        "shop,id,price,colour\nw,1,1,red": 'does not know the field "colour".*--ignore',
        "shop,id,price,tags.0\nw,1,1,red": "Give all of tags as JSON in one column",
        "shop,price\nw,1": 'no column "id".*each field of the key',
        "shop,id,price,code\nw,1,1,007": "unique index code.*Change one of them.*Stored until then: 0 records",
        '{"shop": "w", "id": "1", "price": 1}': 'line 1: the field id is "1", but must be an integer',
        '{"shop": "w", "id": 1, "price": 1, "name": null}': "the field name is null",
        '{"shop": "w", "id": 1, "price": 1, "tags": [5]}': "line 1: .*tags.* known record type",
    }.items():
        done = command("import", "items", "-", stdin=rows.encode())
        assert done.code and re.search(message, done.err), done.err
    unchecked = command("import", "items", "-", "--type", "tags=json", stdin=rows.encode())
    assert re.search("line 1: .*tags.* cannot be indexed", unchecked.err)
    assert items.count() == len(STORED)


def test_a_table_of_0_4_0_needs_the_kinds_of_columns(db, items, command):
    definition = json.loads(db.get("items:!definition"))
    del definition["history"]
    db.put("items:!definition", json.dumps(definition))
    rows = b"shop,id,price,code\nw,1,2.50,\n"
    assert '--type "price=KIND"' in command("import", "items", "-", stdin=rows).err
    assert command("import", "items", "-", "--type", "price=decimal", "--type", "code=text?", stdin=rows).code == 0
    assert command("import", "items", "-", stdin=b'{"shop": "w", "id": 2, "price": "1"}').code == 0
    assert list(items.scan("w")) == [Item("w", 1, Decimal("2.50")), Item("w", 2, Decimal(1))]


class Plan(Enum):
    FREE = "free"
    PAID = "paid"


@dataclass
class Customer:
    id: int
    plan: Plan = Plan.FREE
    level: Literal[1, 2] = 1
    former: Plan | None = Plan.PAID


def test_an_import_knows_the_values_of_enums(db, command):
    customers = db.table(Table("customers", Customer, key="id"))
    customers.migrate()
    assert command("import", "customers", "-", stdin=b"id,plan,level,former\n1,,,\n2,paid,2,free\n").code == 0
    assert list(customers.scan()) == [Customer(1, former=None), Customer(2, Plan.PAID, 2, Plan.FREE)]
    for rows in (b"id,plan\n3,free\n4,piad", b"id,level\n3,1\n4,3", b'{"id":3}\n\n{"id":4,"plan":""}'):
        assert re.search(
            r"line 3: the field \w+ is .*must be one of", command("import", "customers", "-", stdin=rows).err
        )
    assert "--skip-spaces" in command("import", "customers", "-", stdin=b"id,plan\n3, free").err
    assert customers.verify().ok
    assert command("import", "customers", "-", "--type", "plan=text", stdin=b"id,plan\n5,gold").code == 0


@pytest.mark.parametrize("later", [Literal["gold"], str])
def test_an_import_accepts_the_values_of_every_type(db, command, later):
    for kind in (Plan, later, Plan):
        db.table(Table("customers", make_dataclass("Customer", [("id", int), ("plan", kind)]), key="id")).migrate()
    assert command("import", "customers", "-", stdin=b"id,plan\n1,gold\n2,free").code == 0


def test_a_file_of_postgresql(items, command):
    rows = (
        b"shop,id,price,is_sold,at,name,code\n"
        b'w,1,1,t,2027-01-31 10:00:00.5+01,"a,"""",\nb",""\n'
        b'w,2,1,f,1890-01-01 00:53:28+00:53:28,"a,"""",b",\n'
    )
    assert command("import", "items", "-", stdin=rows).code == 0
    assert [(item.is_sold, item.at, item.code) for item in items.scan("w")] == [
        (True, datetime(2027, 1, 31, 9, 0, 0, 500_000, UTC), ""),
        (False, datetime(1890, 1, 1, tzinfo=UTC), None),
    ]
    rows = rows.replace(b"shop", b'"shop"')  # a program that quotes every text may also quote a null
    refused = command("import", "items", "-", stdin=rows)
    assert refused.code == 2 and re.search(r"line 3 has a quoted empty.*line 4 a bare.*--quoted-empty", refused.err)
    for option, code in (("--no-quoted-empty", None), ("--quoted-empty", "")):
        assert command("import", "items", "-", option, stdin=rows).code == 0
        assert [item.code for item in items.scan("w")] == [code, None]
    assert "they are for CSV" in command("import", "items", "-", "--quoted-empty", stdin=b'{"id": 1}').err


def test_an_import_fails_for_a_repeated_key(items, command):
    rows = b"shop,id,price\nw,1,1\nw,1,2\n"
    done = command("import", "items", "-", stdin=rows)
    assert done.code == 2 and "line 3 replaced line 2" in done.err and "--last-wins" in done.err
    assert json.loads(command("import", "items", "-", "--last-wins", "--json", stdin=rows).out)["repeated"] == 1


def test_a_pipe_says_that_it_lacks_the_migrations(items, command):
    items.migrate(name="cents")
    exported = command("export", "items", "-")
    assert exported.code == 0 and "lacks the finished migrations cents." in exported.err
    assert command("import", "items", "-", stdin=exported.out).code == 0


def test_an_import_refuses_what_programs_will_not_read_as_it_is_written(db, command):
    db.table(Table("items", Item, key="id")).migrate()
    header = b"shop,id,price,tags,at\nw,1,1,[],2027-01-01T00:00:00.000001000Z\n"
    rows = header + b"w,2,1,2027,\nw,3,1,[5],2027-01-01T00:00:00.00000025Z\n"
    assert command("import", "items", "-", stdin=header).code == 0
    refused = command("import", "items", "-", stdin=rows)
    assert refused.code == 2 and re.search('line 3: the field tags .* --type "tags=json"', refused.err)
    refused = command("import", "items", "-", "--type", "tags=json", stdin=rows)
    assert refused.code == 2 and re.search("line 4: the field at .* --allow-loss", refused.err)
    assert command("import", "items", "-", "--type", "tags=json", "--allow-loss", stdin=rows).code == 0
    assert json.loads(db.get("items:a2#"))["tags"] == 2027

    wider = make_dataclass("Wider", [("id", int), ("tags", int | list[int])])
    db.table(Table("items", wider, key="id")).put(wider(9, 9))
    assert "field tags" not in command("import", "items", "-", stdin=rows).err
