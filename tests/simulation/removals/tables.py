"""The rules of TABLES.md, each as the arguments of a `Removal`."""

from shardkv.tables.aio import (
    bulk,
    definitions,
    index_validation,
    inserts,
    pending_validations,
    upgrade,
    validation_feed,
    writes,
)
from shardkv.tables.aio.ddl import AsyncTableDdl
from shardkv.tables.aio.entries import AsyncTableEntries as Entries
from shardkv_node.reads.index_lookups import IndexLookupReader

ADDED, UPGRADED = "index_is_added_while_older_code_writes", "table_is_upgraded_while_older_code_writes"
OLD_ADDED = "index_of_format_1_is_added_over_a_stale_entry"
SLOW, FROZEN = "transaction_outlasts_the_adding_of_an_index", "everything_freezes_during_add_index_and_migrate"
MIGRATED, VALIDATED = "records_are_migrated_while_older_code_writes", "index_is_read_with_a_new_validator"
DEPLOYED = "validator_is_deployed_while_older_code_writes"
UNREADY = "unique_index_is_declared_before_it_is_added"
INSERTED = "records_are_inserted_while_an_index_is_added"
_NO_GUARD = definitions.definition_for_writes, "tx._layers.required_versions[guard] = version", "pass"

TABLE_REMOVALS = {
    "table/fence": (SLOW, "by_rank", _NO_GUARD),
    "table/fence-frozen": (FROZEN, "The index", _NO_GUARD),
    "table/fenced-read": (
        "index_is_read_after_it_was_dropped",
        "hides a record",
        (Entries.with_records, "stored.get(guard) != value", "False"),
    ),
    "table/fenced-targets": (
        "index_is_read_after_it_was_dropped",
        "hides a record",
        (IndexLookupReader.add_targets, "if follow.guards else", "if False else"),
    ),
    "table/locked-targets": (
        "index_is_read_while_commits_are_finished_late",
        "is outdated",
        (IndexLookupReader._read, "if self._claims.queues:", "if False:"),
    ),
    "table/confirmed-targets": (
        "unique_get_meets_a_node_that_was_deposed_for_the_record",
        "is outdated",
        (IndexLookupReader.add_targets, "return used", "return tablets"),
    ),
    "table/together": (ADDED, "stale entries", (writes._put_record, "pending.update(dict.fromkeys(deleted))", "pass")),
    "table/unique": (ADDED, "duplicates", (writes._put_record, "if is_exclusive(index, entry) and", "if False and")),
    "table/insert": (INSERTED, "duplicates", (inserts._insert, "=conditions,", "={guard: version},")),
    "table/insert-fence": (INSERTED, "by_rank lacks", (inserts._insert, "conditions[guard] = version", "pass")),
    "table/unready": (UNREADY, "duplicates", (writes._require_unique, "in plan.unenforced:", "in ():")),
    "table/unready-fill": (UNREADY, "duplicates", (writes._require_unique, "in plan.unfilled:", "in ():")),
    "table/expiry": (ADDED, "The index", (writes._put_record, "put.keep_ttl or ttl_s == old_ttl_s == inf", "True")),
    "table/empty": (
        "record_is_written_while_its_table_is_dropped",
        "Records have no definition",
        (AsyncTableDdl._delete_definition, "if not await self._records_among(tx, keys):", "if True:"),
    ),
    "table/upgrade": (UPGRADED, "index", (upgrade.upgrade_table, "await transact_in_parts(store, ", "(")),
    "table/sweep": (
        OLD_ADDED,
        "by_rank has stale",
        (AsyncTableDdl._build, "await store.transact(check_entries, ", "("),
    ),
    "table/unknown-fields": (MIGRATED, "wrong records", (writes._with_unknown_fields, "if not unknown:", "if True:")),
    "table/mismatch": (DEPLOYED, "hides a record", (pending_validations.compare_pending, "known.add(found)", "pass")),
    "table/migrate": (MIGRATED, "wrong records", (bulk.AsyncTableMigration._step, "if stored != state:", "if False:")),
    "table/former-name": (
        "field_of_a_unique_index_is_renamed",
        "hides a record",
        (writes._plan_changes, "if renamed:", "if False:"),
    ),
    "table/pending-watch": (
        "pending_validations_are_watched_while_older_code_writes",
        "hides a record",
        (validation_feed.AsyncTableValidationFeed._take_events, "watch.catch_up()", "pass"),
    ),
    "table/pending": (DEPLOYED, "hides a record", (pending_validations.add_pending, "if not others or", "if True or")),
    "table/pending-shared": (
        DEPLOYED,
        "hides a record",
        (pending_validations.add_pending, "await _share(store, table)", "pass"),
    ),
    "table/transform": (
        VALIDATED,
        "hides a record",
        (index_validation.is_checked, "return mark is None or", "return True or"),
    ),
}
