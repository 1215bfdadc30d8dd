"""Which tablets of a stopped node must keep their deletes, because their shards have lost data (F8)."""

from collections.abc import Callable
from functools import partial
from pathlib import Path

import msgspec

from shardkv.errors import StorageError
from shardkv_node.shard_changes.lost_shards import keeps_deletes
from shardkv_node.state_files import read_topology


def kept_deletes(store: str) -> Callable[[bytes], bool]:
    """Return whether the tablet with a label must, by the topology that its node has saved."""
    try:
        saved = read_topology(Path(store).absolute().parent)
    except msgspec.MsgspecError, StorageError:
        return lambda label: True
    return (lambda label: False) if saved is None else partial(keeps_deletes, saved.view())
