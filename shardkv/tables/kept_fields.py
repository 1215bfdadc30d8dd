"""Decides which unknown fields a put keeps (TABLES.md: unknown-fields). Pure.

Invariant: a put erases only the fields that the program has removed, or that its type reads as extra fields.
"""

from contextlib import suppress
from typing import Any, NamedTuple

from shardkv.errors import InvalidRecord, TableMismatch
from shardkv.limits import DEFAULT_LIMITS
from shardkv.tables.checks import LackedField, lacked_fields, require_indexed_fields
from shardkv.tables.definition import TableDefinition, parse_document
from shardkv.tables.schema import TableSchema
from shardkv.tables.unknown_fields import USE_LATER_TYPE, FieldCarrier, Steps, history_path, unknown_paths

SINGLE_TRIES_MAX = 32
"""Each try merges the whole record, and a model that allows extra fields can have thousands."""


class KeptFields(NamedTuple):
    data: bytes
    newly_kept: set[Steps]
    """The kept fields that neither a later type nor an index has."""
    lost: set[Steps]


def _removed_among(table: TableSchema[Any], paths: set[Steps]) -> set[Steps]:
    return {steps for steps in paths if ".".join(steps) in table.removed}


def without_removed(table: TableSchema[Any], data: bytes) -> bytes:
    """Return the JSON of a record without the `removed` fields, which a pydantic model may have as extras."""
    if not table.removed or not hasattr(table.record_type, "model_extra"):
        return data
    erased = _removed_among(table, unknown_paths(table.shape, data))
    return FieldCarrier({}, table.name, erased).merged(table.shape, data, data) if erased else data


def with_needed_fields(
    table: TableSchema[Any], lacked: list[LackedField], record_id: bytes, old_data: bytes, repaired: bytes
) -> bytes:
    """Return the result of `repair`, with the deleted fields without which an index would miss the record."""
    with suppress(TableMismatch):
        require_indexed_fields(table, lacked, record_id, parse_document(repaired))
        return repaired
    computed = {name: known for _, _, _, name, known in lacked if known.computed}
    needed = {steps: computed[steps[-1]] for steps in unknown_paths(table.shape, old_data) if steps[-1] in computed}
    return FieldCarrier(needed, table.label(record_id)).merged(table.shape, old_data, repaired)


def keep_fields(
    table: TableSchema[Any],
    stored: TableDefinition,
    record_id: bytes,
    old_data: bytes,
    data: bytes,
    unknown: set[Steps],
) -> KeptFields:
    """Return the JSON of a put with the `unknown` fields of the old record. Raises TableMismatch."""
    label = table.label(record_id)
    wanted = unknown - _removed_among(table, unknown)
    in_use = stored.history.later_paths(table.type_mark) | stored.indexed_fields().keys()
    required = {steps for steps in wanted if history_path(steps) in in_use and table.aliases.isdisjoint(steps[:-1])}
    if required:  # these may refuse a put, which only the fields that the history sees may do
        required &= unknown_paths(table.history_shape, old_data)
    as_read = table.codec.as_read(data)

    def merge(paths: set[Steps]) -> KeptFields:
        carrier = FieldCarrier({steps: stored.history.known(history_path(steps)) for steps in paths}, label)
        merged = carrier.merged(table.shape, old_data, data)
        return KeptFields(merged, carrier.carried - carrier.lost - required, (wanted - paths) | carrier.lost)

    def harmless_merge(paths: set[Steps]) -> KeptFields | None:
        with suppress(TableMismatch):
            kept = merge(paths)
            if lacked := lacked_fields(table, stored):
                require_indexed_fields(table, lacked, record_id, parse_document(kept.data))
            if len(kept.data) <= DEFAULT_LIMITS.value_bytes_max and table.codec.as_read(kept.data) == as_read:
                return kept
        return None

    if whole := harmless_merge(wanted):
        return whole
    kept = merge(required)
    try:
        table.decode(kept.data)
    except InvalidRecord:
        message = f"{label} has fields of a later type, which {table.record_type.__name__} does not allow."
        raise TableMismatch(message, hint=USE_LATER_TYPE) from None
    for steps in sorted(kept.lost)[:SINGLE_TRIES_MAX]:  # one troublesome field must not cost the others
        kept = harmless_merge((wanted - kept.lost) | {steps}) or kept
    return kept._replace(lost=kept.lost - unknown_paths(table.shape, data))  # the put has those as extras


def require_no_loss(table: TableSchema[Any], record_id: bytes, old_data: bytes, lost: set[Steps]) -> None:
    """Raise TableMismatch if a put would lose fields that the program cannot see."""
    with suppress(InvalidRecord):
        lost = lost and lost - unknown_paths(table.shape, table.codec.as_read(old_data))
    if names := sorted(map(".".join, lost)):
        raise TableMismatch(
            f"{table.label(record_id)} would lose the fields {names}, which {table.record_type.__name__} lacks: they "
            "would be ambiguous, too large, or change how it is read.",
            detail={"table": table.name, "key": table.keys.prefix + record_id},
            hint=f"To erase them, pass removed={names} to Table. To keep them, add them to the type.",
        )
