"""Scans and pages return what a sorted list would, and tokens stay within their query."""

import re
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import partial
from random import Random

import pytest

from shardkv import InvalidArgument, InvalidRange, Table
from shardkv.tables.definition import TableKeys
from shardkv.tables.queries import plan_query
from shardkv.tables.schema import TableSchema
from tests.shardkv.tables.shop import KEY, ORDERS, Order, day, numbers


@dataclass(frozen=True)
class Row:
    owner: str
    number: int
    rank: int | None
    label: str | None


POOLS = {"owner": ["", "a", "a b", "ab", "}"], "number": [-1, 0, 9, 10], "rank": [-5, 0, 7], "label": ["", "!", "x"]}
FIELDS = {None: ("owner", "number"), "own": ("owner", "rank"), "other": ("label", "rank")}


@pytest.mark.parametrize("tag", [pytest.param(False, marks=pytest.mark.long), True])
@pytest.mark.blocking_only
def test_queries_agree_with_a_sorted_list(engine, tag):
    rng, rows = Random(tag), {}
    indexes = {name: fields for name, fields in FIELDS.items() if name}
    table = engine.table(Table("rows", Row, key=FIELDS[None], indexes=indexes, tag=tag, tag_indexes=["other"] * tag))
    engine.put_many({"rows": "", "rows2:a#": "", "rows;": ""})
    for _ in range(150):
        row = Row(*(rng.choice(pool + [None] * (name in ("rank", "label"))) for name, pool in POOLS.items()))
        if rng.random() < 0.8:
            table.put(row)
            rows[row.owner, row.number] = row
        else:
            assert table.delete(row.owner, row.number) == bool(rows.pop((row.owner, row.number), None))
        index = rng.choice(list(FIELDS))
        fields, reader = FIELDS[index], table if index is None else table.index(index)
        values = [getattr(row, name) for name in fields[: rng.randint(0, 2)]]
        query = {"reverse": rng.random() < 0.5}
        wanted = [each for each in rows.values() if [getattr(each, name) for name in fields[: len(values)]] == values]
        if len(values) < 2:
            name = fields[len(values)]
            low, high = sorted(rng.choices(POOLS[name], k=2))
            if rng.random() < 0.4:
                query["start"] = low
                wanted = [each for each in wanted if getattr(each, name) is not None and getattr(each, name) >= low]
            if rng.random() < 0.4:
                query["stop"] = high
                wanted = [each for each in wanted if getattr(each, name) is not None and getattr(each, name) < high]
        wanted.sort(
            key=lambda each: [(getattr(each, name) is not None, getattr(each, name)) for name in fields + FIELDS[None]],
            reverse=query["reverse"],
        )
        assert list(reader.scan(*values, **query)) == wanted
        assert reader.count(*values, start=query.get("start"), stop=query.get("stop")) == len(wanted)
        assert list(reader.scan(*values, **query, limit=2)) == wanted[:2]
        pages = [reader.page(*values, **query, limit=3)]
        while pages[-1].next:
            pages.append(reader.page(*values, **query, limit=3, after=pages[-1].next))
        assert [page.items for page in pages] == [wanted[at : at + 3] for at in range(0, len(wanted) or 1, 3)]
    assert table.verify().ok


def test_intact_records_are_scanned_and_counted_in_columns(engine, monkeypatch):
    orders = engine.table(ORDERS)
    orders.put_many(Order("ann", number) for number in range(5))
    monkeypatch.delattr(TableSchema, "decode")
    monkeypatch.delattr(TableKeys, "positions_if_any")
    assert (numbers(orders.scan()), orders.index("by_state").count()) == ([*range(5)], 5)


def test_long_scans_and_pages_continue_over_batches(engine):
    orders = engine.table(ORDERS)
    orders.put_many(Order("ann", number) for number in range(1100))
    assert numbers(orders.scan()) == numbers(orders.index("by_state").page(limit=5000).items) == list(range(1100))
    assert orders.count() == orders.index("by_state").count() == 1100
    assert list(orders.scan(limit=0)) == []
    with pytest.raises(InvalidRange):
        orders.scan("ann", start=5, stop=4)


@pytest.mark.parametrize("reverse", [False, True])
def test_writes_between_pages_repeat_or_skip_no_other_record(engine, reverse):
    orders, rng = engine.table(ORDERS), Random(0)
    stable = list(range(0, 60, 2))
    orders.put_many(Order("ann", number, placed=day(number // 7)) for number in stable)
    seen, token = [], ""
    while token is not None:
        page = orders.index("by_state").page("open", limit=4, after=token, reverse=reverse)
        seen, token = seen + numbers(page.items), page.next
        orders.delete("ann", seen[-1])
        for number in rng.sample(range(1, 60, 2), 2):
            orders.put(Order("ann", number, placed=day(number // 7)))
    assert [number for number in seen if number in stable] == sorted(stable, reverse=reverse)
    assert len(seen) == len({*seen})


def test_a_reader_skips_entries_whose_records_do_not_match(engine):
    orders = engine.table(ORDERS)
    orders.put_many(Order("ann", number, invoice=str(number)) for number in range(6))
    engine.delete("orders:ann#a0#")
    engine.put("orders:ann#a1#", ORDERS._schema.codec.encode(replace(orders.get("ann", 1), state="sent", invoice=None)))
    page = orders.index("by_state").page("open", limit=3)
    assert numbers(page.items) == [2, 3, 4]
    assert numbers(orders.index("by_state").page("open", after=page.next).items) == [5]
    assert orders.index("invoice").get("1") is None
    assert orders.index("by_state").count("open") == 4


def test_a_token_of_another_query_is_refused(engine):
    orders = engine.table(ORDERS)
    orders.put_many(Order(name, number) for name in ("ann", "bob") for number in range(3))
    token = orders.page("ann", limit=1).next
    assert re.fullmatch(r"[\w-]{1,12}", token)
    for call in (
        lambda: orders.page("bob", after=token),
        lambda: orders.page(after=token),
        lambda: orders.page("ann", after=token, reverse=True),
        lambda: orders.index("by_state").page(after=token),
        lambda: engine.table(Table("other", Order, key=("customer", "number"))).page("ann", after=token),
        *(lambda bad=bad: orders.page("ann", after=bad) for bad in ("A" * 10**7, "é", "A", token + "=", token[1:], 5)),
    ):
        with pytest.raises(InvalidArgument, match="page token"):
            call()


@pytest.mark.parametrize("reverse", [False, True])
def test_a_forged_or_damaged_token_stays_within_its_query(engine, reverse):
    orders, rng = engine.table(ORDERS), Random(1)
    orders.put_many(Order(name, number) for name in ("an", "ann", "anna") for number in range(9))
    query = plan_query(ORDERS._schema, None, ["ann"], 3, 6, reverse=reverse)
    for _ in range(200):
        position = rng.choice([b"", b"a0#", b"a4#", b"a8#", b"\xff" * 60_000, rng.randbytes(rng.randrange(5))])
        forged = query.token(query.prefix + position)
        page = orders.page("ann", start=3, stop=6, reverse=reverse, after=forged)
        assert all(order.customer == "ann" and 3 <= order.number < 6 for order in page.items)
        at = rng.randrange(min(len(forged), 20))
        with suppress(InvalidArgument):
            damaged = forged[:at] + rng.choice("Aa-_=%\0") + forged[at + 1 :]
            orders.page("ann", start=3, stop=6, reverse=reverse, after=damaged)
            assert damaged == forged


@pytest.mark.blocking_only
def test_a_small_page_skips_the_entries_of_expired_records_in_large_steps(engine):
    orders, scans, scan = engine.table(ORDERS), [], engine.scan
    orders.put_many(Order("ann", number, placed=day(number)) for number in range(402))
    engine.delete_range(prefix="orders:ann", limit=400)  # as their TTLs would
    engine.scan = lambda *bounds, **options: scans.append(bounds) or scan(*bounds, **options)
    page = engine.table(ORDERS).index("by_state").page("open", limit=1)
    assert numbers(page.items) == [400]
    assert 0 < len(scans) <= 5
    assert numbers(orders.index("by_state").page("open", limit=1, after=page.next).items) == [401]


@pytest.mark.parametrize("in_transaction", [False, True])
@pytest.mark.blocking_only
def test_a_scan_yields_a_record_once_although_its_loop_moves_it_ahead(engine, monkeypatch, in_transaction):
    monkeypatch.setattr("shardkv.tables.blocking.client.FIRST_BATCH_ROWS", 2)

    def postpone(db):
        orders = db.table(ORDERS)
        for order in orders.index("by_state").scan("open", stop=day(50)):
            orders.put(replace(order, placed=order.placed + timedelta(days=10)))

    engine.table(ORDERS).put_many(Order("ann", number, placed=day(number)) for number in range(5))
    engine.transact(postpone) if in_transaction else postpone(engine)
    assert [order.placed for order in engine.table(ORDERS).scan()] == [day(10 + number) for number in range(5)]


@pytest.mark.blocking_only
def test_a_scan_can_be_closed_like_a_generator(engine):
    engine.table(ORDERS).put_many(Order("ann", number) for number in range(2))
    with closing(engine.table(ORDERS).scan()) as scan:
        assert next(scan).number == 0
    assert list(scan) == []


def test_get_many_returns_a_record_or_none_for_each_key(engine):
    engine.table(ORDERS).put(Order("ann", 1))
    found = engine.transact(lambda tx: tx.table(ORDERS).get_many([("bob", 1), ("ann", 1)]))
    assert list(found.items()) == [(("bob", 1), None), (("ann", 1), Order("ann", 1))]
    numbered = engine.table(Table("numbered", Order, key="number"))
    numbered.put(Order("ann", 1))
    assert numbered.get_many(range(2)) == {0: None, 1: Order("ann", 1)}


@pytest.mark.parametrize("has_tag", [False, True])
def test_a_query_by_the_prefix_of_a_text(engine, has_tag):
    names = ["", "a", "a b", "a%20", "ab", "a{", "a|7B", "b", "é", "éa"]
    orders = engine.table(Table("orders", Order, key=KEY, indexes={"name": ("state", "customer")}, tag=has_tag))
    orders.put_many(Order(name, 1) for name in names)
    for prefix in [*names, "a ", "a%", "a|", "c"]:
        wanted = [name for name in names if name.startswith(prefix)]
        assert [order.customer for order in orders.scan(prefix=prefix)] == wanted
        assert [order.customer for order in orders.index("name").page("open", prefix=prefix).items] == wanted
    assert orders.count(prefix="a", start="ab", stop="a|") == 2
    with pytest.raises(InvalidArgument, match="`prefix` needs a text"):
        orders.scan("a", prefix="1")


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("by_index", [False, True])
def test_pages_lead_back(engine, by_index, reverse):
    orders = engine.table(ORDERS)
    orders.put_many(Order("ann", number) for number in range(7))
    page = partial((orders.index("by_state") if by_index else orders).page, limit=3, reverse=reverse)
    first = page()
    second = page(after=first.next)
    third = page(after=second.next)
    assert (first.previous, third.next) == (None, None)
    assert (page(before=third.previous), page(before=second.previous)) == (second, first)
    assert (page(before=third.previous).previous, page(before=second.previous).previous) == (second.previous, None)
    with pytest.raises(InvalidArgument, match="not both"):
        page(after=first.next, before=third.previous)
    for order in (*first.items, *third.items):
        orders.delete("ann", order.number)
    beyond, ahead = page(after=second.next), page(before=second.previous)
    assert beyond.items == ahead.items == []
    assert page(before=beyond.previous).items == page(after=ahead.next).items == second.items
