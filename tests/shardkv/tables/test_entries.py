"""A page by an index gets its records with the entries, in one request, and reads whatever the nodes leave out."""

from dataclasses import replace

import pytest

from shardkv import Admin, Client, Table
from shardkv.tables.fences import all_fences
from shardkv.wire.index_lookups import merged_targets
from shardkv.wire.messages import Page
from tests.shardkv.tables.shop import INDEXES, KEY, Order, day

OWN = INDEXES | {"own": ("customer", "placed")}
STORED = [Order("ann", number, placed=day(number)) for number in range(12)]


class Counting(Client):
    gets = 0

    def get_many(self, keys, **options):
        self.gets += 1
        return super().get_many(keys, **options)


@pytest.fixture
def db(options):
    with Counting(**options, timeout=60) as client:
        yield client


def stored_table(db, records=STORED, **declared):
    orders = db.table(Table("orders", Order, key=KEY, indexes=OWN, **declared))
    orders.put_many(records)
    db.count(prefix="orders:")  # waits for the locks of that commit
    return orders


@pytest.mark.parametrize("has_tag", [False, True])
def test_a_page_needs_no_second_request(db, has_tag):
    orders = stored_table(db, tag=has_tag)
    assert orders.index("own").page("ann", limit=5).items == STORED[:5]
    assert orders.index("by_state").page("open", limit=5, reverse=True).items == STORED[:-6:-1]
    assert orders.index("by_state").page("paid").items == []
    assert db.gets == 0


def test_records_that_do_not_fit_into_the_page_are_read_afterwards(db):
    large = [replace(order, invoice="x" * 400_000) for order in STORED[:4]]
    assert stored_table(db, large, tag=True).index("own").page("ann").items == large
    assert db.gets == 1


def test_an_index_is_read_without_its_fences(db):
    orders = stored_table(db)
    db.delete_many(all_fences(b"orders:"))
    assert list(orders.index("by_state").scan("open")) == STORED


def test_a_record_that_was_deleted_or_changed_by_a_plain_write_is_skipped(db):
    orders = stored_table(db)
    db.delete("orders:ann#a0#")
    db.put("orders:ann#a1#", db.get("orders:ann#a1#").replace(b"open", b"paid"))
    assert orders.index("by_state").page("open", limit=3).items == STORED[2:5]


@pytest.mark.parametrize("split_at", [[], ["orders:!c"], ["orders:!by_state:open#2027-02-05"], ["orders:a"]])
def test_an_index_is_read_in_a_range_keyspace(shared_cluster, split_at):
    keyspace = f"split-{len(''.join(split_at))}"
    with Admin(shared_cluster.address) as admin:
        admin.create_keyspace(keyspace, partition="range", split_at=split_at or ["z"])
    with Counting(shared_cluster.address, keyspace=keyspace, timeout=60) as db:
        assert list(stored_table(db).index("by_state").scan("open")) == STORED
        assert db.gets == bool(split_at)


def test_a_merged_page_has_targets_only_if_all_nodes_have_sent_some():
    merged = Page([b"a", b"b"], [b"1", b"2"], b"c", None)
    first = Page([b"a", b"c"], [b"1", b"3"], None, [1], targets=[b"one", b"three"])
    second = Page([b"b"], [b"2"], None, [2], targets=[b"two"])
    assert merged_targets(merged, [first, second], 10) == [b"one", b"two"]
    assert merged_targets(merged, [first, second], 9) == [b"one", None]
    assert merged_targets(merged, [first, Page([], [], None, [2])], 10) is None
