"""One grant on the prefix of a table covers its records, its indexes and its definition."""

import pytest

from shardkv import AuthError, Client
from tests.shardkv.tables.shop import ORDERS, Order


def test_a_grant_on_the_prefix_covers_a_table(world):
    logins = world.new_user("read", "write", prefix="orders:"), world.new_user("read", prefix="orders:")
    with Client(world.addresses, **logins[0]) as writer, Client(world.addresses, **logins[1]) as reader:
        assert reader.table(ORDERS).index("by_state").page().items == []
        writer.table(ORDERS).put(order := Order("ann", 1))
        assert writer.table(ORDERS).drop_index("invoice", wait=0)
        assert list(reader.table(ORDERS).scan()) == reader.table(ORDERS).index("by_state").page().items == [order]
        assert reader.table(ORDERS).verify().ok
        with pytest.raises(AuthError):
            reader.table(ORDERS).delete("ann", 1)
        writer.delete_range(prefix="orders:")
