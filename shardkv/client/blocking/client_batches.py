"""Generated from client/aio/client_batches.py by `python -m tests.make_client`: change that file."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Literal, overload

from shardkv.base.units import Ttl, Ttls
from shardkv.client.blocking.client_base import ClientBase
from shardkv.client.core import requests
from shardkv.client.core.atomic_batch import OneShardBatchCall, name_the_option, starts_as_transaction
from shardkv.client.core.partial import PartialDict, wants_partial
from shardkv.errors import BatchTooLarge, ShardKVError
from shardkv.limits import are_provisional
from shardkv.transactions.arguments import to_keys
from shardkv.transactions.blocking import drive
from shardkv.write_batch import BoundedBatch, Text, WriteBatch


class ClientBatches[Out: (bytes, str) = bytes, Value = Out, In = Text](ClientBase[Out, Value, In]):
    """The part of a client for batches."""

    def put_many[Key: (str, bytes)](
        self, mapping: Mapping[Key, In], *, ttl: Ttl | None = None, timeout: float | None = None
    ) -> None:
        """Store all pairs of `mapping`. Not atomic; many pairs are sent in several requests.

        `ttl`: as in `put`, for all keys. If it fails, the error's `detail` has the number of pairs that were `applied`,
        `refused` and `unknown`, and the `shards` that failed.
        """
        calls = self._within_limits(
            lambda: requests.put_many(mapping, self._limits, ttl=ttl, codec=self._codec), timeout
        )
        self._run(calls, timeout)

    def batch_put(
        self,
        keys: Sequence[Text],
        values: Sequence[In],
        *,
        ttl: Ttls | None = None,
        timeout: float | None = None,
    ) -> None:
        """Store `values[i]` under `keys[i]`, like `put_many`. If a key occurs twice, its last value is stored.

        `ttl`: as in `put`, for all keys, or a list with one TTL for each key.
        """
        calls = self._within_limits(
            lambda: requests.batch_put(keys, values, self._limits, ttl=ttl, codec=self._codec), timeout
        )
        self._run(calls, timeout)

    @overload
    def get_many[Key: (str, bytes)](
        self,
        keys: Iterable[Key],
        *,
        with_version: Literal[False] = ...,
        on_shard_error: Literal["fail"] = ...,
        timeout: float | None = ...,
    ) -> dict[Key, Value | None]: ...
    @overload
    def get_many[Key: (str, bytes)](
        self,
        keys: Iterable[Key],
        *,
        with_version: Literal[True],
        on_shard_error: Literal["fail"] = ...,
        timeout: float | None = ...,
    ) -> dict[Key, tuple[Value, int] | None]: ...
    @overload
    def get_many[Key: (str, bytes)](
        self,
        keys: Iterable[Key],
        *,
        with_version: Literal[False] = ...,
        on_shard_error: Literal["partial"],
        timeout: float | None = ...,
    ) -> PartialDict[Key, Value | None]: ...
    @overload
    def get_many[Key: (str, bytes)](
        self,
        keys: Iterable[Key],
        *,
        with_version: Literal[True],
        on_shard_error: Literal["partial"],
        timeout: float | None = ...,
    ) -> PartialDict[Key, tuple[Value, int] | None]: ...
    def get_many[Key: (str, bytes)](
        self,
        keys: Iterable[Key],
        *,
        with_version: bool = False,
        on_shard_error: Literal["fail", "partial"] = "fail",
        timeout: float | None = None,
    ) -> dict[Key, Value | None] | dict[Key, tuple[Value, int] | None]:
        """Return the values of `keys` as a dict, in the order of `keys`; a key that does not exist has the value None.

        `with_version`: return (value, version) for each key. `on_shard_error`: "partial" leaves out the keys of
        unavailable shards and does not wait for them; the `missing` attribute of the dict lists these shards, with the
        reasons. By default the call fails.
        """
        key_list, partial = to_keys(keys), wants_partial(on_shard_error)
        calls = requests.get_many(key_list, self._limits, with_version=with_version, partial=partial)
        self._run(calls, timeout)
        return requests.by_key(key_list, calls, self._decode_value, with_version=with_version, partial=partial)

    def delete_many(self, keys: Iterable[Text], *, timeout: float | None = None) -> int:
        """Delete all `keys` and return how many existed. Not atomic."""
        calls = requests.delete_many(keys, self._limits)
        self._run(calls, timeout)
        return requests.count_existed(calls)

    def write(
        self,
        batch: WriteBatch[In],
        *,
        if_versions: Mapping[str, int] | Mapping[bytes, int] | None = None,
        atomic: bool = True,
        timeout: float | None = None,
    ) -> int | None:
        """Apply all of `batch` or nothing, and return the version of its operations.

        A batch within one shard is one plain write. Across shards it is a transaction, and is synced. So is one of
        more than 64 KiB without a common {tag}, if the client does not know the shards.

        Returns None if the batch spans several shards or is empty; an empty batch is not sent and its conditions are
        not checked. `if_versions`: apply the batch only if each of these keys has this version (0: does not exist).
        The keys need not be in the batch. `atomic`: if false, each shard applies or refuses its own part, which is
        faster across shards. Conditions then require that all keys share a shard, as one {tag} does in a hash keyspace.

        Raises BatchTooLarge if the batch does not fit in one request, ConditionFailed if a version differs, and
        InvalidArgument, with the keys, if `if_versions` is used across shards with `atomic=False`.
        """
        requests.require_batch(batch)
        if self._codec is not None:
            batch.require_codec()
        try:
            calls = self._within_limits(lambda: requests.write(batch, self._limits, if_versions=if_versions), timeout)
        except BatchTooLarge:
            if atomic:
                with suppress(BatchTooLarge):  # a transaction has each key once, so it may still fit
                    return self._commit_batch(batch, if_versions, timeout)
            raise
        if not (atomic and calls):
            self._run(calls, timeout)
            return requests.common_version(calls)
        left_s = None
        if not starts_as_transaction(calls[0].rows, self._transport.view(), self._limits):
            call = OneShardBatchCall(calls[0].rows)
            try:
                self._run_one(call, timeout)
                return requests.common_version([call])
            except ShardKVError:
                if not call.needs_transaction:
                    raise
                left_s = call.left_s
        try:
            return self._commit_batch(batch, if_versions, timeout, left_s)
        except ShardKVError as error:
            if not if_versions:  # conditions across shards need the transaction
                name_the_option(error)
            raise

    def _commit_batch(
        self,
        batch: WriteBatch[In],
        if_versions: Mapping[str, int] | Mapping[bytes, int] | None,
        timeout: float | None,
        left_s: float | None = None,
    ) -> int | None:
        changes, conditions = requests.atomic_write(batch, self._limits, if_versions=if_versions)
        retries = self._retries(timeout)
        return drive(retries.write(changes, conditions, left_s), self._sender(retries))

    @contextmanager
    def batch(
        self,
        *,
        if_versions: Mapping[str, int] | Mapping[bytes, int] | None = None,
        atomic: bool = True,
        timeout: float | None = None,
    ) -> Iterator[WriteBatch[In]]:
        """Collect puts and deletes, and apply all or none of them at exit. An exception discards them.

        `if_versions`, `atomic`: as in `write`. The put or delete that exceeds a limit raises BatchTooLarge, and
        nothing of the batch is written.
        """
        self._check_open()
        if are_provisional(self._limits):  # the cluster may have higher ones
            self._run_one(requests.ping(), timeout)
        batch = BoundedBatch(self._limits, self._codec, counts_keys_once=atomic)
        yield batch
        self.write(batch, if_versions=if_versions, atomic=atomic, timeout=timeout)
