"""Rows that keep the versions they had in another tablet."""

import msgspec

from shardkv_node.engine.log.entries import RowsEntry, as_stored, copied_values
from shardkv_node.engine.rows.columns import COPIED, DELETE, PUT, PUT_EXPIRING, pack_u64

GOLDEN = bytes.fromhex("9709010993c40161c40162c40163c403404002c418" + "00" * 8 + "05" + "00" * 15)
GOLDEN += bytes.fromhex("93c409070000000000000078c409030000000000000079c400")


def test_the_logged_form_never_changes():
    values = copied_values([b"x", b"y", b""], [7, 3, 0])
    logged = RowsEntry(1, 9, [b"a", b"b", b"c"], bytes([COPIED, COPIED, DELETE]), pack_u64([0, 5, 0]), values)
    assert msgspec.msgpack.encode(logged) == GOLDEN
    stored = as_stored(msgspec.msgpack.decode(GOLDEN, type=RowsEntry))
    assert (stored.kinds, stored.values) == (bytes([PUT, PUT_EXPIRING, DELETE]), [b"x", b"y", b""])
    assert stored.versions == pack_u64([7, 3, 9])
