"""`write_arrow`: stores the rows of a DataFrame."""

from datetime import timedelta
from typing import Any

from shardkv.importing.run import ImportResult, import_files
lazy from shardkv.client.blocking.client import Client


def write_arrow(
    db: Client[Any],
    data: Any,
    key: str | None = None,
    *,
    prefix: str = "",
    ttl: float | timedelta | None = None,
    last_wins: bool = False,
    check_all_keys: bool = False,
) -> ImportResult:
    """Store an Arrow table or stream, or a DataFrame of pandas, Polars, DuckDB or Dask, as `import` stores Parquet.

    `key`: a column, or a template such as "event:{device}:{at}". The value is the whole row as JSON. Dask's workers
    write their own partitions, and log in by SHARDKV_USER and SHARDKV_PASSWORD. `last_wins`: accept rows with the
    same key; with Dask, any of them may stay.

    Raises InvalidArgument, with the row, for what cannot be stored exactly. Rows stored until then stay.
    Without `last_wins`, it also raises that after the last row if a key was repeated.
    """
    return import_files(db, data, key=key, prefix=prefix, ttl=ttl, last_wins=last_wins, check_all_keys=check_all_keys)
