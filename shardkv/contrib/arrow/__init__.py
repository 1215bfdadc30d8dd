"""Rows as Arrow columns, for Parquet, pandas, Polars, DuckDB and Dask. Needs the extra `arrow`.

    dataset          `Dataset`: partitions with a schema
    reading          from stored values to columns
    field_names      finds the field of a column, as --key does
    text_parsers     the usual texts of numbers, booleans and times
    column_warnings  warns of columns that have stayed empty, or have lost digits
    schemas          the names of types
    inference        the schema of a sample
    sampled          the values that an inferred type accepts
    table_columns    the schema of a table
    table_files      writes the records of a table so that an import gives them back
    exporting        writes a dataset as Parquet, and resumes that
    writing          `write_arrow`, which is an import (shardkv/importing)

Invariant: a task is safe to repeat, and carries no secret. Each process finds its own in its environment.

The tests are in tests/shardkv/contrib/arrow, and tests/shardkv/cli/test_import_arrow.py.
"""

from shardkv.base.extras import require_extras

require_extras(["arrow"])

from shardkv.contrib.arrow.dataset import Dataset  # noqa: E402 - after the check
from shardkv.contrib.arrow.writing import write_arrow  # noqa: E402

__all__ = ["Dataset", "write_arrow"]
