"""The folder of an export, in format 1.

    export-is-incomplete.parquet   the plan, as JSON; written first, and deleted last
    part-000000-ID.parquet         one for each partition; its schema's metadata has FORMAT_KEY
    _manifest.json                 an `ExportManifest`, written after all parts

The plan is no Parquet file, on purpose. Other programs know nothing of a manifest, and would read half an export
without a word. This way they fail, with an error that has the name of that file.

ID is that of the plan. So a late task of an abandoned plan cannot replace a part of the next one.

An export without a schema has the columns of `EXACT`. That of a table also follows importing/descriptions.py.
"""

import msgspec
import pyarrow as pa

from shardkv.errors import InvalidArgument
from shardkv.importing.arrow.folders import Folder

FORMAT = 1
"""Never renumber."""
FORMAT_KEY = b"shardkv.export"
DOUBTS_KEY = b"shardkv.doubts"
"""In the footer of a part, for a resumed export: its `empty` and `rounded`, as two arrays in one of JSON."""
MANIFEST = "_manifest.json"
PLAN = "export-is-incomplete.parquet"

KEY, VALUE, EXPIRY = "_key", "_value", "_expires_at_ms"
EXACT = pa.schema([(KEY, pa.binary()), (VALUE, pa.binary()), (EXPIRY, pa.int64())])
"""The expiry is in milliseconds since 1970, and null for a key without a TTL."""
AS_JSON = {b"shardkv": b"json"}
"""The metadata of a string column that has the JSON of a field, whatever its type."""


class ExportedFile(msgspec.Struct, frozen=True, omit_defaults=True):
    name: str
    rows: int
    bytes: int
    empty: tuple[str, ...] = ()
    rounded: tuple[str, ...] = ()
    """The columns that none of its rows has, and those that have lost digits."""


class ExportManifest(msgspec.Struct, frozen=True):
    """The contents of a complete export."""

    shardkv_export: int
    """The number of the format."""
    keyspace: str
    snapshot: bool
    """Whether all rows are of one moment."""
    rows: int
    files: list[ExportedFile]
    selection: str = ""
    """A digest of the keyspace, range and schema, by which a resumed export recognizes its folder."""


class _ExportNumber(msgspec.Struct):
    shardkv_export: int


def check_format(data: bytes, folder: Folder) -> None:
    """Raise InvalidArgument for a plan or manifest of a later format, and msgspec.DecodeError for a damaged one."""
    number = msgspec.json.decode(data, type=_ExportNumber).shardkv_export
    if number != FORMAT:
        raise InvalidArgument(
            f"The export in {folder} has format {number}, but this version reads only format {FORMAT}.",
            hint="Upgrade shardkv.",
        )


def read_manifest(folder: Folder) -> ExportManifest | None:
    """Return the manifest of a complete export, or None if the folder has no export's plan or manifest.

    Raises InvalidArgument if the export is incomplete, or its Parquet files are not those of its manifest.
    """
    sizes = folder.sizes()
    if PLAN in sizes:
        raise InvalidArgument(f"The export in {folder} is incomplete.", hint="Repeat that export with --resume.")
    if MANIFEST not in sizes:
        return None
    data = folder.read(MANIFEST)
    if b'"shardkv_export"' not in data:  # other programs use this name too
        return None
    hint = "Copy or export the folder again."
    try:
        check_format(data, folder)
        manifest = msgspec.json.decode(data, type=ExportManifest)
    except (msgspec.DecodeError, UnicodeError) as error:
        raise InvalidArgument(f"{MANIFEST} in {folder} is damaged: {error}.", hint=hint) from None
    for file in manifest.files:
        if (size := sizes.pop(file.name, None)) != file.bytes:
            problem = "is missing" if size is None else f"has {size:,} bytes instead of {file.bytes:,}"
            raise InvalidArgument(f"{file.name} of the export in {folder} {problem}.", hint=hint)
    for name in sorted(sizes):
        if name.endswith(".parquet") and not name.startswith((".", "_")):
            raise InvalidArgument(f"{name} does not belong to the export in {folder}.", hint="Move it elsewhere.")
    return manifest


def holds_json(field: pa.Field) -> bool:
    return AS_JSON.items() <= (field.metadata or {}).items() or isinstance(field.type, pa.JsonType)


def is_exported(schema: pa.Schema) -> bool:
    """Whether a Parquet file is a part of an export. A folder of these without a manifest may be a partial copy."""
    return FORMAT_KEY in (schema.metadata or {})
