"""The rules of TABLES.md, each as the arguments of a `Removal`."""

from shardkv.tables.aio import agreement, bulk, definitions, writes
from shardkv.tables.aio.upkeep import AsyncTableUpkeep as Upkeep

ADDED, DROPPED = "index_is_added_while_older_code_writes", "index_is_dropped_while_older_code_writes"
SLOW = "transaction_outlasts_the_adding_of_an_index"
MIGRATED, VALIDATED = "records_are_migrated_while_older_code_writes", "index_is_read_with_a_new_validator"
_NO_CONDITION = definitions.definition_for_writes, "latest_age_s > TRUSTED_S", "False"

TABLE_REMOVALS = {
    "table/recheck": (ADDED, "by_rank", (definitions.current_copy, ">= RECHECK_S", "< 0"), _NO_CONDITION),
    "table/late-commit": (SLOW, "by_rank lacks", _NO_CONDITION),
    "table/together": (ADDED, "stale entries", (writes._put_record, "tx.delete(*outdated)", "")),
    "table/unique": (ADDED, "duplicates", (writes._put_record, "if indexes[name].unique and", "if False and")),
    "table/expiry": (ADDED, "The index", (writes._put_record, "put.keep_ttl or ttl_s == old_ttl_s == inf", "True")),
    "table/wait": (ADDED, "by_rank", (Upkeep.add_index, "await self._wait(wait_s)", "pass")),
    "table/sweep": (ADDED, "by_rank has stale", (Upkeep.add_index, "repair=True", "repair=False")),
    "table/drop": (DROPPED, "dropped index", (Upkeep.drop_index, "await self._wait(wait_s)", "pass")),
    "table/later-fields": (MIGRATED, "wrong records", (writes._put_records, "if latest is None and", "if False and")),
    "table/migrate": (MIGRATED, "wrong records", (bulk.AsyncTableMigration._step, "if stored != state:", "if False:")),
    "table/reading": (VALIDATED, "hides a record", (agreement.is_checked, "if mark is None or", "if True or")),
}
