"""One grant on the prefix of a table covers its records, its indexes and its definition."""

from dataclasses import dataclass

import pytest

from shardkv import AuthError, Client, InvalidRecord, Table
from shardkv.wire.messages import Follow, Op, ScanRequest
from tests.security.peers import Peer, call, route_on
from tests.shardkv.tables.shop import INDEXES, KEY, ORDERS, Order
from tests.shardkv.tables.users import UNIQUE, User, Validated


def test_a_grant_on_the_prefix_covers_a_table(world):
    logins = world.new_user("read", "write", prefix="orders:"), world.new_user("read", prefix="orders:")
    with Client(world.addresses, **logins[0]) as writer, Client(world.addresses, **logins[1]) as reader:
        assert reader.table(ORDERS).index("by_state").page().items == []
        writer.table(ORDERS).put(order := Order("ann", 1))
        assert writer.table(ORDERS).drop_index("invoice")
        assert list(reader.table(ORDERS).scan()) == reader.table(ORDERS).index("by_state").page().items == [order]
        assert reader.table(ORDERS).verify().ok
        with pytest.raises(AuthError):
            reader.table(ORDERS).delete("ann", 1)
        writer.delete_range(prefix="orders:")


def test_a_program_that_cannot_change_the_definition_uses_a_new_type(world):
    @dataclass
    class Trimmed(Order):
        note: str = ""

        def __post_init__(self):
            self.state = self.state.strip()

    logins = world.new_user("read", "write", prefix="trimmed:"), world.new_user("read", prefix="trimmed:")
    with Client(world.addresses, **logins[0]) as writer, Client(world.addresses, **logins[1]) as reader:
        writer.table(Table("trimmed", Order, key=KEY, indexes=INDEXES)).put(Order("ann", 1))
        table = reader.table(Table("trimmed", Trimmed, key=KEY, indexes=INDEXES))
        assert table.index("by_state").page().items == [Trimmed("ann", 1)]
        with pytest.raises(AuthError):
            table.put(Trimmed("ann", 2))
        writer.delete_range(prefix="trimmed:")


def test_a_grant_for_one_tenant_reads_its_records(world):
    logins = world.new_user("read", "write", prefix="shared:"), world.new_user("read", prefix="shared:ann#")
    table = Table("shared", Order, key=KEY, indexes=INDEXES)
    with Client(world.addresses, **logins[0]) as writer, Client(world.addresses, **logins[1]) as tenant:
        writer.table(table).put_many([Order("ann", 1), Order("bob", 1)])
        assert [tenant.table(table).get("ann", 1)] == tenant.table(table).page("ann").items == [Order("ann", 1)]
        with pytest.raises(AuthError):
            tenant.table(table).get("bob", 1)
        writer.delete_range(prefix="shared:")


@pytest.mark.long
def test_a_tenant_reads_its_part_of_an_index(world):
    prefixes = "tagged:{ann#}", "tagged:!definition", "tagged:!fence.", "tagged:!own:{ann#}"
    table = Table("tagged", Order, key=KEY, indexes={"own": ("customer", "state")}, tag=True)
    logins = world.new_user("read", "write", prefix="tagged:"), world.new_user("read", prefix=prefixes[0])
    with world.admin() as admin:
        for prefix in prefixes[1:]:
            admin.grant(logins[1]["user"], "read", prefix=prefix)
    with Client(world.addresses, **logins[0]) as writer, Client(world.addresses, **logins[1]) as tenant:
        writer.table(table).put_many([Order("ann", 1), Order("bob", 1)])
        assert tenant.table(table).index("own").page("ann").items == [Order("ann", 1)]
        assert tenant.table(table).count("ann") == 1
        with pytest.raises(AuthError):
            tenant.table(table).index("own").page("bob")
        writer.delete_range(prefix="tagged:")


@pytest.mark.long
def test_each_refusal_of_a_tenant_that_writes_names_a_key_with_the_missing_prefix(world):
    table = Table("rented", Order, key=KEY, indexes={"own": ("customer", "state")}, tag=True)
    logins = world.new_user("write", prefix="rented:"), world.new_user("write", prefix="rented:{ann#}")
    with world.admin() as admin, Client(world.addresses, **logins[0]) as writer:
        writer.table(table).put(Order("bob", 1))
        for right, prefix in ("read", "rented:!definition"), ("write", "rented:!own:{ann#}"):
            with Client(world.addresses, **logins[1]) as tenant, pytest.raises(AuthError) as raised:
                tenant.table(table).put(Order("ann", 1))
            assert f"but not the key '{prefix}" in raised.value.message
            admin.grant(logins[1]["user"], right, prefix=prefix)
        with Client(world.addresses, **logins[1]) as tenant:
            tenant.table(table).put(Order("ann", 1))
        assert writer.table(table).index("own").page("ann").items == [Order("ann", 1)]
        writer.delete_range(prefix="rented:")


@pytest.mark.long
def test_a_tenant_inserts_looks_up_verifies_and_deletes_its_records(world):
    table = Table("leased", Order, key=KEY, unique={"own": ("customer", "invoice")}, tag=True, tag_indexes="own")
    logins = world.new_user("write", prefix="leased:"), world.new_user("write", prefix="leased:{ann#}")
    with world.admin() as admin:
        for prefix in "leased:!definition", "leased:!fence.":
            admin.grant(logins[1]["user"], "read", prefix=prefix)
        admin.grant(logins[1]["user"], "write", prefix="leased:!own:{ann#}")
    with Client(world.addresses, **logins[0]) as writer, Client(world.addresses, **logins[1]) as tenant:
        writer.table(table).put(Order("bob", 1))
        orders = tenant.table(table)
        for number in range(20):
            orders.put(Order("ann", number, invoice=str(number)))
        assert orders.index("own").get("ann", "19").number == 19 and orders.verify("ann").ok
        with pytest.raises(AuthError):
            orders.delete_range("bob")
        assert orders.delete_range("ann") == 20 and writer.table(table).count() == 1
        writer.delete_range(prefix="leased:")


@pytest.mark.parametrize("follow", [Follow(b"hidden:"), Follow(b""), Follow(b"shown:", [b"hidden:guard"])])
def test_a_scan_follows_its_values_only_within_the_grants(world, follow):
    login = world.new_user("read", prefix="shown:")
    route = route_on(world, "node-1", "default")
    with Peer(world, "node-1").greet(login) as node, Peer(world).greet(login) as router:
        for peer, shards in (node, [divmod(route, 1 << 24)]), (router, None):
            scan = ScanRequest(b"shown:a", b"shown:b", False, False, 1, 99, shards, follow=Follow(b"shown:"))
            assert not peer.denies(call(Op.SCAN, scan))
            scan.follow = follow
            assert peer.denies(call(Op.SCAN, scan))


def test_validations_need_no_right_that_readers_and_writers_of_records_lack(world):
    logins = world.new_user("read", "write", prefix="noted:"), world.new_user("read", prefix="noted:")
    narrow = world.new_user("read", prefix="noted:")
    with world.admin() as admin:
        for prefix in ("noted:a", "noted:!email:"):
            admin.grant(narrow["user"], "write", prefix=prefix)
    old, new = (Table("noted", kind, key="id", **UNIQUE) for kind in (User, Validated))
    with Client(world.addresses, **logins[0]) as writer, Client(world.addresses, **logins[1]) as reader:
        writer.table(new).add_index("email")
        with Client(world.addresses, **narrow) as db:
            db.table(old).put(User(id=1, email="bob@x"))
        writer.table(old).put(User(id=2, email="cy@x"))
        assert reader.table(new).index("email").count() == 2
        writer.table(old).put(User(id=3, email="Ann@x"))
        with pytest.raises(InvalidRecord):
            reader.table(new).index("email").get("ann@x")
        writer.delete_range(prefix="noted:")


@pytest.mark.long
def test_a_reader_that_cannot_request_validations_reads_them_once_another_program_has(world):
    logins = world.new_user("read", "write", prefix="late:"), world.new_user("read", prefix="late:")
    old, new = (Table("late", kind, key="id", **UNIQUE) for kind in (User, Validated))
    with Client(world.addresses, **logins[0]) as writer, Client(world.addresses, **logins[1]) as reader:
        writer.table(old).put(User(id=1, email="bob@x"))
        assert reader.table(new).index("email").count() == 1
        writer.table(new).add_index("email")
        writer.table(old).put(User(id=2, email="Ann@x"))
        with pytest.raises(InvalidRecord):
            reader.table(new).index("email").get("ann@x")
        writer.delete_range(prefix="late:")
