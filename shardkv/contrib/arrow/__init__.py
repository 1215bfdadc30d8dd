"""Rows as Arrow columns, for Parquet, pandas, Polars, DuckDB and Dask. Needs the extra `arrow`.

    folders   a folder on a disk or in S3
    manifest  the format of an export's folder

Invariant: a task is safe to repeat, and carries no secret. Each process finds its own in its environment.

The tests are in tests/shardkv/contrib/arrow.
"""

from shardkv.platform.extras import require_extras

require_extras(["arrow"])
