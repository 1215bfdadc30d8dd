"""Tablets to split and to merge, and the boundaries between their sides."""

import random
from collections.abc import Callable
from dataclasses import replace
from functools import cache

from shardkv.topology.tokens import hash_token
from shardkv_node.engine.options import Options
from shardkv_node.engine.split_merge.rewrite import TabletRewrite
from shardkv_node.engine.store import Store
from tests.node.engine.crash_vfs import CrashVfs, keep_everything
from tests.node.engine.store_driver import STORE, TINY, Rows, commit, open_store

LABELS = (b"left", b"right")
DEEP = replace(TINY, compaction_bytes_max=1500)
TOKEN = 1 << 63
KEY = b"k060"


def filled(vfs: CrashVfs, options: Options = DEEP, *, writes: int = 200) -> tuple[Store, int, Rows]:
    """A store with one tablet, all in tables on several levels, with deletes above the puts they end."""
    if vfs.exists(STORE):
        return fill(open_store(vfs, options), writes)
    written, tablet, rows = _written(options, writes)
    vfs.take_over(written)
    return open_store(vfs, options), tablet, dict(rows)


@cache
def _written(options: Options, writes: int) -> tuple[CrashVfs, int, Rows]:
    _, tablet, rows = fill(open_store(vfs := CrashVfs(), options), writes)
    return vfs.crash(keep_everything), tablet, rows


def fill(store: Store, writes: int) -> tuple[Store, int, Rows]:
    tablet = store.tablets.create(b"whole")
    chance, rows = random.Random(1), Rows()
    for _ in range(writes):
        key = b"k%03d" % chance.randrange(120)
        value = None if chance.random() < 0.25 else chance.randbytes(chance.randrange(1, 90))
        commit(store, tablet, [(key, value)])
        rows.pop(key, None)
        if value is not None:
            rows[key] = value
    store.freezer.flush()
    return store, tablet, dict(sorted(rows.items()))


def versions(store: Store, tablet: int, rows: Rows) -> dict[bytes, tuple[bytes, int] | None]:
    return {key: store.get_versioned(tablet, key) for key in rows}


def table_paths(vfs: CrashVfs) -> set[str]:
    return {path for path in vfs.files if path.endswith(".sst")}


def sides(*, by_token: bool) -> Callable[[bytes], bool]:
    """Whether a key belongs to the right side."""
    return (lambda key: hash_token(key) >= TOKEN) if by_token else (lambda key: key >= KEY)


def boundary(*, by_token: bool) -> bytes | int:
    return TOKEN if by_token else KEY


def lead_rounds(change: TabletRewrite, count: int) -> None:
    """Do what the owner of a change that `waits` does: request `count` rounds, one after the other, then the last."""
    if change.prepared and change.round < count:
        change.catch_up(change.round + 1)
    elif change.prepared:
        change.waits = False
        change.advance()
