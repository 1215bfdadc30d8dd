"""The keyword arguments that all overloads of a method share. Only type checkers use these."""

import os
from typing import Literal, TypedDict

from shardkv.limits import Limits
from shardkv.write_batch import Text


class RangeKeywords(TypedDict, total=False):
    prefix: Text | None
    limit: int | None
    reverse: bool


class PageKeywords(RangeKeywords, total=False):
    cursor: str | None
    timeout: float | None


class ScanKeywords(PageKeywords, total=False):
    on_shard_error: Literal["fail", "partial"]


class ClientKeywords(TypedDict, total=False):
    keyspace: str
    timeout: float
    limits: Limits
    retry_writes: bool
    direct: bool
    tracing: bool | Literal["keys", "values"] | None
    cluster_id: str | None
    client_name: str | None
    user: str | None
    password: str | None
    ca_file: str | os.PathLike[str] | None
