"""Generated from client/aio/client_partitions.py by `python -m tests.make_client`: change that file."""

import logging
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf
from typing import cast

from shardkv.base.outages import OutagePolicy
from shardkv.base.retrying import next_pause_s
from shardkv.base.units import to_timeout_s
from shardkv.client.blocking.client_base import ClientBase
from shardkv.client.blocking.pages import rows_in
from shardkv.client.core import requests, snapshot_calls
from shardkv.client.core.calls import PageCall
from shardkv.client.core.partitions import (
    DivideCall,
    KeyPartition,
    page_calls,
    scan_of,
    waiting_text,
    within,
)
from shardkv.client.core.scan import ScanPlan, pairs_of
from shardkv.client.core.tracing import note_retry
from shardkv.errors import InvalidArgument, ShardKVError, SnapshotLost, TryAgain
from shardkv.wire.checks import to_bounds
from shardkv.wire.messages import Page, ScanRequest
from shardkv.write_batch import Text

PATIENCE_S = 120.0
"""How long a page waits by default. A large node restarts well within this time."""
CONNECT_WAIT_S = 1.5
CONNECT_POLL_S = 0.002
UNREACHED_S = 60.0
"""How long pages skip a node after one wait for it in vain. A firewall may hide it."""

log = logging.getLogger("shardkv.client.partitions")


class _Unreached(dict[str, float]):
    """For each node, the time until which pages do not wait for a connection."""


@dataclass
class _Reading:
    """What the pages of one partition share."""

    partition: KeyPartition
    patience_s: float
    outlasts_overload: bool
    refusing: set[str] = field(default_factory=set)
    renew_at: float = -inf


class ClientPartitions[Out: (bytes, str) = bytes, Value = Out, In = Text](ClientBase[Out, Value, In]):
    """The part of a client for partitions."""

    def partitions(
        self,
        start: Text = b"",
        stop: Text | None = None,
        *,
        prefix: Text | None = None,
        size: int | str = "128M",
        timeout: float | None = None,
    ) -> list[KeyPartition]:
        """Divide [start, stop) into parts that other processes can read. Together they have each key once.

        `size`: about this many bytes of keys and values in each, with 1 to 1,024 partitions for a shard. Like a scan,
        a partition has the rows of the time when it is read. For one moment, call `partitions` of a snapshot.
        """
        call = DivideCall(self._locator, *to_bounds(start, stop, prefix, self._limits), size, None)
        self._run_one(call, timeout)
        return list(call.result)

    def scan_partition(self, partition: KeyPartition, *, timeout: float | None = None) -> Iterator[tuple[Out, Value]]:
        """Iterate over (key, value) of a partition, in key order, with the login and the codec of this client.

        The rows come directly from the nodes, where possible. `timeout`: how long each page waits for an unavailable
        shard. Default: two minutes, and for as long as the cluster is overloaded.
        """
        pages = self._partition_pages(partition, scan_of(partition), timeout)
        return rows_in(pages, pairs_of(self._decode, self._decode_value))

    def _partition_pages(
        self, partition: KeyPartition, scan: ScanRequest, timeout: float | None = None
    ) -> Iterator[Page]:
        if (keyspace := partition._locator.keyspace) != self.keyspace:
            message = f"The partition belongs to keyspace {keyspace!r}; this client reads {self.keyspace!r}."
            raise InvalidArgument(message, hint="Use a client of that keyspace.")
        plan = ScanPlan(scan, None, self.keyspace)
        reading = _Reading(partition, to_timeout_s(timeout, PATIENCE_S), outlasts_overload=timeout is None)
        while not plan.finished:
            page = self._patient_page(plan.call(), reading)
            plan.take(page)
            if (page := within(page, scan.tokens)).keys:
                yield page

    def _patient_page(self, wanted: PageCall, reading: _Reading) -> Page:
        """Return one page, through outages. With tracing, all its attempts are one span."""
        partition, patience_s = reading.partition, reading.patience_s
        timeout_s = min(self._timeout_s, patience_s)
        policy = OutagePolicy(patience_s, outlasts_overload=reading.outlasts_overload)
        while True:
            started_at = time.monotonic()
            if started_at >= reading.renew_at:
                reading.renew_at = self._renew(partition, timeout_s)
            call = self._direct_call(page_calls(partition, wanted.scan, reading.refusing), timeout_s)
            try:
                self._run_one(call, timeout_s)
                return cast(Page, call.result)
            except ShardKVError as error:
                pause_s = next_pause_s(policy, error, started_at=started_at)
                if policy.failures == 1:
                    log.warning("%s", waiting_text(error, patience_s))
                note_retry(error)
                time.sleep(pause_s)

    def _renew(self, partition: KeyPartition, timeout_s: float) -> float:
        """Call a router, and return when to do so again.

        A page renews a snapshot only on its node, so the pins that are read last would expire. A router renews all.
        Without a snapshot, the call only opens the connection by which the client learns the routes.
        """
        snapshot = partition._snapshot
        with suppress(TryAgain, SnapshotLost):  # the page reports these, if they concern it
            self._run_one(snapshot_calls.renew_call(snapshot.name) if snapshot else requests.ping(), timeout_s)
        return time.monotonic() + snapshot.keep_s / 4 if snapshot else inf

    def _direct_call(self, calls: list[PageCall], timeout_s: float) -> PageCall:
        """Return the first call that can go to its node, or else any.

        Other calls use a router while the client connects. For many workers, that would be many large pages.
        """
        unreached = self._layers.state(_Unreached)
        for call in calls:
            give_up_at = time.monotonic() + min(CONNECT_WAIT_S, timeout_s)
            while (way := self._transport.prepare_direct(call)).state == "connecting":
                if time.monotonic() >= give_up_at:
                    unreached[way.node] = give_up_at + UNREACHED_S
                if time.monotonic() < unreached.get(way.node, -inf):
                    break
                time.sleep(CONNECT_POLL_S)
            if way.state == "open":
                return call
        return calls[0]
