"""The replication log of a node that is not running, for `store verify`, `store repair` and `meta rebuild`."""

from __future__ import annotations

import os
from collections import deque

from shardkv.errors import Corruption, StorageError, UnsupportedFormat
from shardkv_node.engine.files.damage import damage_of
from shardkv_node.engine.files.vfs import Vfs
from shardkv_node.engine.manifest.identity import read_identity
from shardkv_node.engine.tools.store_paths import NODE_STORE
from shardkv_node.engine.tools.verify import VerifyReport
from shardkv_node.replication.log.records import Position
from shardkv_node.replication.log.recovery import (
    DIRECTORY,
    REPAIR_MARK,
    read_records,
    replay,
    segment_numbers,
    segment_path,
)
from shardkv_node.state_files import needs_replication_log


def _has_log(vfs: Vfs, node: str) -> bool:
    """Whether a node needs a log. If its `node.json` is damaged, the directory of the log decides."""
    try:
        return needs_replication_log(vfs, node)
    except UnsupportedFormat:
        raise
    except StorageError:
        return vfs.exists(os.path.join(node, DIRECTORY))


def _log_of(vfs: Vfs, store: str) -> str | None:
    """The directory of the log that a store depends on, if there is one."""
    node, name = os.path.split(os.path.abspath(store))
    is_used = name == NODE_STORE and _has_log(vfs, node) and not is_repaired(vfs, store)
    return os.path.join(node, DIRECTORY) if is_used else None


def is_repaired(vfs: Vfs, store: str) -> bool:
    """Return whether a store was repaired, and its node has not started since."""
    return vfs.exists(os.path.join(store, REPAIR_MARK))


def mark_repaired(vfs: Vfs, store: str, repaired: str) -> bool:
    """Make the node treat its replicas as lost once it starts on the `repaired` store. Returns whether it may have
    any. The mark is in that store, so the damaged one stays as it is."""
    has_replicas = _has_log(vfs, os.path.dirname(os.path.abspath(store)))
    if has_replicas:
        vfs.write_atomic(os.path.join(repaired, REPAIR_MARK), b"")
    return has_replicas


def log_ends(vfs: Vfs, store: str) -> dict[int, Position]:
    """Return the last position of each tablet, committed or not. Raises StorageError."""
    directory, store_id = _log_of(vfs, store), read_identity(vfs, store)
    if directory is None or store_id is None:
        return {}
    numbers = segment_numbers(vfs, directory)
    if not numbers:
        raise Corruption("Missing replication log", path=directory, offset=0, expected="a file", got="no file")
    return {tablet: chain.end for tablet, chain in replay(read_records(vfs, directory, numbers[-1], store_id)).items()}


def verify_log(vfs: Vfs, store: str, report: VerifyReport) -> VerifyReport:
    """Add the replication log to the report of a store. The node needs only the newest segment to start."""
    directory = _log_of(vfs, store)
    if directory is None:
        return report
    numbers = segment_numbers(vfs, directory)
    report.files += len(numbers)
    report.bytes += sum(vfs.size(segment_path(directory, number)) for number in numbers)
    try:
        log_ends(vfs, store)
    except StorageError as error:
        report.problems.append(damage_of(error, directory, lost="the latest writes of replicated shards"))
    for number in numbers[:-1]:
        try:
            deque(read_records(vfs, directory, number, read_identity(vfs, store) or b""), maxlen=0)
        except StorageError as error:
            report.notes.append(f"{error.message} A replica that needs this old segment gets a snapshot instead.")
    return report
