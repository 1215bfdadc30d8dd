"""Rows that keep the versions they had in another tablet."""

import msgspec

from shardkv_node.engine.files.vfs import OsVfs
from shardkv_node.engine.log.entries import RowsEntry, as_stored, copied_values
from shardkv_node.engine.rows.columns import COPIED, DELETE, PUT, PUT_EXPIRING, pack_u64
from shardkv_node.engine.tools.repair import repair_store
from shardkv_node.engine.writes.write_request import WriteRequest
from tests.node.engine.store_driver import commit_write
from tests.node.engine.tools.stores import open_at, rows_of

GOLDEN = bytes.fromhex("9709010993c40161c40162c4016340c418" + "00" * 8 + "05" + "00" * 15)
GOLDEN += bytes.fromhex("93c40a07000000000000000178c40a03000000000000000179c409080000000000000002")


def test_the_logged_form_never_changes():
    values = copied_values([b"x", b"y", None], [7, 3, 8])
    logged = RowsEntry(1, 9, [b"a", b"b", b"c"], COPIED, pack_u64([0, 5, 0]), values)
    assert msgspec.msgpack.encode(logged) == GOLDEN
    stored = as_stored(msgspec.msgpack.decode(GOLDEN, type=RowsEntry))
    assert (stored.kinds, stored.values) == (bytes([PUT, PUT_EXPIRING, DELETE]), [b"x", b"y", b""])
    assert stored.versions == pack_u64([7, 3, 8])


def test_a_repair_keeps_a_put_that_was_copied_after_a_delete(tmp_path):
    store = open_at(tmp_path / "store")
    tablet = store.tablets.create(b"7")
    commit_write(store, WriteRequest(tablet, [b"back", b"gone"], COPIED, copied_values([None, b"1"], [5, 5])))
    store.freezer.flush()
    commit_write(store, WriteRequest(tablet, [b"back", b"gone"], COPIED, copied_values([b"", None], [6, 6])))
    store.close()
    repair_store(OsVfs(), str(tmp_path / "store"), str(tmp_path / "repaired"))
    assert rows_of(tmp_path / "repaired") == rows_of(tmp_path / "store") == {tablet: {b"back": b""}}
