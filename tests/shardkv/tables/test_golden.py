"""The keys and values of each format stay readable, and are what this release writes. Never change the golden files."""

import json
import re
from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path
from typing import Literal
from uuid import UUID

import pytest

from shardkv import Client, InvalidRecord, Table
from tests.shardkv.tables.users import UNIQUE, Renamed, User, open_table
from tests.worlds.table_formats import empty_format_1

GOLDEN = Path(__file__).parent / "golden" / "format-1.json"
WITH_HISTORY = GOLDEN.with_name("format-1-history.json")
FORMAT_2 = GOLDEN.with_name("format-2.json")


@dataclass
class Sale:
    shop: str
    id: UUID
    total: Decimal
    at: datetime
    due: date | None = None
    is_paid: bool = False
    receipt: int | None = None


DECLARED = {
    "key": ("shop", "id"),
    "indexes": {"by_total": ("shop", "total"), "unpaid": ("is_paid", "due", "at")},
    "unique": {"receipt": "receipt"},
}
TAGS = {"sales": {}, "tagged": {"tag": True, "tag_indexes": "receipt"}}
TABLES = [Table(name, Sale, **DECLARED, **tags) for name, tags in TAGS.items()]
SALES = [
    Sale("Café {7}", UUID(int=1), Decimal("-1.25"), datetime(2027, 1, 31, 9, tzinfo=UTC)),
    Sale("north", UUID(int=2), Decimal("120.50"), datetime(2027, 2, 1, tzinfo=UTC), date(2027, 3, 1), True, 17),
]


def without_forms(rows):
    """Remove the last fields of each history, which have golden copies of their own."""
    return {key: re.sub(r',"(exact_)?forms":\{.*\]\}', "", value) for key, value in rows.items()}


def test_format_1_is_read(engine):
    engine.put_many(json.loads(GOLDEN.read_text(encoding="utf-8")))
    for table in map(engine.table, TABLES):
        assert list(table.scan()) == list(table.index("by_total").scan()) == list(table.index("unpaid").scan()) == SALES
        assert table.index("receipt").get(17) == table.get("north", UUID(int=2)) == SALES[1]
        assert table.verify().ok


def test_format_1_is_written(engine):
    for table in TABLES:
        engine.put_many(empty_format_1(table))
        engine.table(table).put_many(SALES)
    stored = {key.decode(): value.decode() for key, value in engine.scan()}
    for table in TABLES:  # 0.4.0 wrote no history
        key = f"{table.name}:!definition"
        stored[key] = stored[key].partition(',"history":')[0] + "}"
    assert stored == json.loads(GOLDEN.read_text(encoding="utf-8"))


@dataclass
class Part:
    name: str


@dataclass
class LaterSale(Sale):
    parts: list[Part] = field(default_factory=list)


def test_the_history_and_migrations_of_format_1_are_written(engine):
    engine.put_many(empty_format_1(TABLES[0]))
    engine.table(TABLES[0]).put_many(SALES)
    engine.table(Table("sales", LaterSale, **DECLARED)).migrate(name="parts")
    golden = json.loads(WITH_HISTORY.read_text(encoding="utf-8"))
    assert without_forms({key.decode(): value.decode() for key, value in engine.scan()}) == golden


def test_the_history_and_migrations_of_format_1_are_read(engine):
    engine.put_many(json.loads(WITH_HISTORY.read_text(encoding="utf-8")))
    later = engine.table(Table("sales", LaterSale, **DECLARED))
    assert later.migrate(pytest.fail, name="parts") == 0
    later.update("north", UUID(int=2), parts=[Part("lid")])
    engine.table(TABLES[0]).put(SALES[1])
    assert later.get("north", UUID(int=2)).parts == [Part("lid")]


INDEXES_2 = DECLARED["indexes"] | {"by_part": "casefold(parts[].name)"}
TABLES_2 = [Table(name, LaterSale, **DECLARED | {"indexes": INDEXES_2}, **tags) for name, tags in TAGS.items()]
SALES_2 = [LaterSale(**vars(SALES[0])), LaterSale(**vars(SALES[1]), parts=[Part("Lid"), Part("Maß")])]


def test_format_2_is_read(engine):
    engine.put_many(json.loads(FORMAT_2.read_text(encoding="utf-8")))
    for table in map(engine.table, TABLES_2):
        assert list(table.scan()) == list(table.index("by_total").scan()) == list(table.index("unpaid").scan())
        assert table.index("receipt").get(17) == next(table.index("by_part").scan("MASS")) == SALES_2[1]
        assert list(table.scan()) == SALES_2 and table.verify().ok and not table.upgrade()


def test_format_2_is_written(options):
    stored = {}
    with Client(**options, decode_responses=True) as db:
        for table in TABLES_2:
            db.table(table).put_many(SALES_2)
            stamp = re.search(r'"stamp":"(\w{16})"', db.get(f"{table.name}:!definition"))[1]
            stored |= {key: value.replace(stamp, "0123456789abcdef") for key, value in db.scan(prefix=table.name)}
    assert without_forms(stored) == json.loads(FORMAT_2.read_text(encoding="utf-8"))


WITH_NOTES = GOLDEN.with_name("format-2-notes.json")


@pytest.mark.blocking_only
def test_a_reading_and_its_notes_are_written(engine):
    open_table(engine, Renamed, **UNIQUE).put(Renamed(id=1, email="ann@x"))
    open_table(engine, User, **UNIQUE).put_many([User(id=2, email="bob@x"), User(id=3, email="cy@x")])
    stored = json.dumps(without_forms({key.decode(): value.decode() for key, value in engine.scan()}))
    stored = json.loads(re.sub(r"[\da-f]{16}", "0123456789abcdef", stored))
    assert stored == json.loads(WITH_NOTES.read_text(encoding="utf-8"))


def test_a_reading_and_its_notes_are_read(engine):
    engine.put_many(json.loads(WITH_NOTES.read_text(encoding="utf-8")))
    engine.put("t:a3#", '{"id":3,"mail":"cy@x"}')
    with pytest.raises(InvalidRecord, match="t:a3#"):
        open_table(engine, Renamed, **UNIQUE).index("email").get("cy@x")


@dataclass
class Ticket:
    id: int
    state: Literal["open", "done"] = "open"


def test_the_choices_of_a_type_are_written_beside_its_mark_of_0_5_0(engine):
    open_table(engine, Ticket).migrate()
    stored = re.sub(rb"[\da-f]{16}", b"0123456789abcdef", engine.get("t:!definition"))
    definition = json.loads(stored)
    del definition["history"]["exact_forms"]
    assert definition == json.loads(GOLDEN.with_name("format-2-choices.json").read_text())


@dataclass
class Board:
    id: int
    tickets: list[Ticket] | None


def test_the_forms_of_a_type_are_written(engine):
    open_table(engine, Board).migrate()
    stored = re.sub(rb"[\da-f]{16}", b"0123456789abcdef", engine.get("t:!definition"))
    assert json.loads(stored) == json.loads(GOLDEN.with_name("format-2-forms.json").read_text())


@dataclass
class Upload:
    id: int
    name: str
    data: bytes
    parts: dict[int, list[bytes]]


def test_the_exact_forms_of_a_type_are_written_beside_the_forms_of_0_8_0(engine):
    open_table(engine, Upload).migrate()
    stored = re.sub(rb"[\da-f]{16}", b"0123456789abcdef", engine.get("t:!definition"))
    assert json.loads(stored) == json.loads(GOLDEN.with_name("format-2-exact-forms.json").read_text())


@pytest.mark.blocking_only
def test_the_golden_copy_of_format_1_is_upgraded(engine):
    engine.put_many(json.loads(GOLDEN.read_text(encoding="utf-8")))
    assert all(engine.table(table).upgrade() for table in TABLES)
    entries = re.compile(r"\w+:!(by_total|unpaid|receipt):").match
    wanted = [key for key in json.loads(FORMAT_2.read_text(encoding="utf-8")) if entries(key)]
    assert [key.decode() for key in engine.scan(keys_only=True) if entries(key.decode())] == wanted
