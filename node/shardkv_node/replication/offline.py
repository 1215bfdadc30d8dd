"""The replication log of a node that is not running, for `store verify`, `store repair` and `meta rebuild`."""

import os
from collections import deque
from collections.abc import Iterator

from shardkv.errors import Corruption, StorageError, UnsupportedFormat
from shardkv_node.engine.files.damage import damage_of
from shardkv_node.engine.files.vfs import Vfs
from shardkv_node.engine.manifest.identity import read_identity
from shardkv_node.engine.manifest.manifest import ManifestState
from shardkv_node.engine.manifest.recovery import LogReplay, RecoveryReport
from shardkv_node.engine.tools.store_paths import NODE_STORE
from shardkv_node.engine.tools.verify import VerifyReport
from shardkv_node.replication.log.chain import Chain
from shardkv_node.replication.log.records import Record
from shardkv_node.replication.log.recovery import (
    DIRECTORY,
    REPAIR_MARK,
    read_records,
    recover,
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


def read_chains(vfs: Vfs, store: str, state: ManifestState) -> dict[int, Chain] | None:
    """Return the chain of each tablet, as a start would find it. None: a log was shortened. Raises StorageError."""
    directory = _log_of(vfs, store)
    if directory is None:
        return {}
    engine = LogReplay(vfs, store, state, RecoveryReport())
    engine.run()
    versions = dict[int, int]()
    for number, tablet in state.tablets.items():
        owner = tablet.records_of or number
        versions[owner] = max(versions.get(owner, 0), engine.last_versions[number])
    return recover(_newest_records(vfs, directory, state.store_id), versions.get)


def _newest_records(vfs: Vfs, directory: str, store_id: bytes) -> Iterator[Record]:
    numbers = segment_numbers(vfs, directory)
    if not numbers:
        raise Corruption("Missing replication log", path=directory, offset=0, expected="a file", got="no file")
    return read_records(vfs, directory, numbers[-1], store_id)


def verify_log(vfs: Vfs, store: str, report: VerifyReport) -> VerifyReport:
    """Add the replication log to the report of a store. The node needs only the newest segment to start."""
    directory = _log_of(vfs, store)
    if directory is None:
        return report
    numbers = segment_numbers(vfs, directory)
    report.files += len(numbers)
    report.bytes += sum(vfs.size(segment_path(directory, number)) for number in numbers)
    try:
        if (store_id := read_identity(vfs, store)) is not None:
            replay(_newest_records(vfs, directory, store_id))
    except StorageError as error:
        report.problems.append(damage_of(error, directory, lost="the latest writes of replicated shards"))
    for number in numbers[:-1]:
        try:
            deque(read_records(vfs, directory, number, read_identity(vfs, store) or b""), maxlen=0)
        except StorageError as error:
            report.notes.append(f"{error.message} A replica that needs this old segment gets a snapshot instead.")
    return report
