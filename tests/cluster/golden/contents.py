"""The contents of a cluster's data directory, read by today's code, in a form that JSON can hold.

Structures are shown by the names under which their fields are stored, or by position where no names are stored. So a
field may get a new name in the code, but not on disk. Bytes are shown as Latin-1 text.
"""

import contextlib
import sqlite3
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec

from shardkv.launcher.state import ClusterFile, ClusterPaths, ProcessesFile, read_state
from shardkv.servers.metadata.sqlite_store import FILE_NAME
from shardkv.topology.documents import decode_document
from shardkv_node.engine.log.syncer import InlineSyncer
from shardkv_node.engine.options import Options
from shardkv_node.engine.store import Store
from shardkv_node.state_files import FenceFile, NodeIdentity
from tests.node.engine.store_driver import scan


def stored_form(value: Any) -> Any:
    """The value with all its fields, also those that have their default."""
    if isinstance(value, msgspec.Struct):
        fields = msgspec.structs.fields(type(value))
        positional = value.__struct_config__.array_like
        return {
            str(place) if positional else field.encode_name: stored_form(getattr(value, field.name))
            for place, field in enumerate(fields)
        }
    if isinstance(value, bytes):
        return value.decode("latin-1")
    if isinstance(value, dict):
        return {str(key): stored_form(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [stored_form(item) for item in value]
    return value


def documents(data_dir: Path) -> dict[str, Any]:
    """The documents of the metadata store, by key. Requires: no metadata process uses it."""
    with contextlib.closing(sqlite3.connect(data_dir / "meta" / FILE_NAME)) as database:
        entries = database.execute("SELECT key, value FROM entries WHERE value IS NOT NULL ORDER BY key").fetchall()
    found = {key: decode_document(key, value) for key, value in entries}
    return {key: stored_form(document) for key, document in found.items() if document is not None}


def small_files(data_dir: Path, nodes: list[str]) -> dict[str, Any]:
    """The launcher's files, and the identity and fences of each node."""
    layout = ClusterPaths(data_dir)
    found = {
        "cluster.json": stored_form(read_state(layout.cluster_file, ClusterFile)),
        "processes.json": stored_form(read_state(layout.processes_file, ProcessesFile)),
    }
    for name in nodes:
        directory = str(data_dir / name)
        identity, fences = NodeIdentity(directory, name), FenceFile(directory)
        found[name] = {
            "cluster_id": identity.file.cluster_id,
            "incarnation": identity.file.incarnation,
            "start_ids": identity.file.start_ids,
            "fences": stored_form(sorted(fences.all)),
            "revision": fences.revision,
        }
    return found


def expiries(data_dir: Path, nodes: list[str]) -> dict[str, int]:
    """When each key with a TTL expires, in milliseconds since 1970. Requires: no node runs."""
    found = {}
    for name in nodes:
        with _opened(data_dir / name / "store") as store:
            for number in store.tablets.labels:
                for key in scan(store, number):
                    row = store._tablet(number).get_row(key)
                    assert row is not None
                    if row[2]:
                        found[key.decode("latin-1")] = row[2]
    return found


@contextlib.contextmanager
def _opened(path: Path) -> Iterator[Store]:
    options = Options(workers=0, disk_reserve_bytes=0)
    store = Store.open(str(path), options, post=lambda call: call(), syncer=InlineSyncer())
    try:
        yield store
    finally:
        store.close()
