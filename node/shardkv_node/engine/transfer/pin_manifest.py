"""`PinManifest`: the tables of a tablet, as a move, a backup and a bulk load list them."""

import msgspec

from shardkv.errors import InvalidArgument
from shardkv_node.engine.files import filenames
from shardkv_node.engine.manifest.manifest import TablesEdit, changed_levels
from shardkv_node.engine.tables.meta import TableMeta


class PinManifest(msgspec.Struct, array_like=True, frozen=True):
    """The tables of a pinned tablet. Sent between nodes: add fields only at the end, with a default.

    Level 0 is listed oldest first, the others in key order. A file with two clips is listed twice.
    """

    store_id: bytes
    tablet: int
    label: bytes
    last_version: int
    tables: list[tuple[int, TableMeta]]
    """Level and metadata of each."""
    records_version: int = 0
    """The last version of the dedupe records. 0: there are none."""
    records: list[tuple[int, TableMeta]] = []
    """The tables of the dedupe records, each with its level."""

    @property
    def files(self) -> dict[str, TableMeta]:
        """The files by name, each once."""
        return {meta.file_name: meta for _, meta in (*self.tables, *self.records)}


_decode = msgspec.msgpack.Decoder(PinManifest).decode


def decode_manifest(data: bytes) -> PinManifest:
    """Decode a manifest. Raises `InvalidArgument` if the data is not one, or contradicts itself."""
    try:
        manifest = _decode(data)
        for tables in (manifest.tables, manifest.records):
            changed_levels([], TablesEdit(0, tables, []))
    except (msgspec.MsgspecError, ValueError) as error:
        raise InvalidArgument(f"Invalid manifest of a move: {error}.") from error
    foreign = next((name for name in manifest.files if filenames.parse_table_name(name) is None), None)
    if foreign is not None:
        raise InvalidArgument(f"Invalid manifest of a move: {foreign!r} is not the name of a table.")
    return manifest
