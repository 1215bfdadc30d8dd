"""`SuccessorWatch`: what `backup follow` does for standbys. shardkv/standby/STANDBY.md has the rules Y7 and Y8.

Invariant: none of its failures keeps a moment from being stored.
"""

from __future__ import annotations

import time
from math import inf

from shardkv.backup.cluster import Cluster
from shardkv.backup.following.series_writer import WriterContext, cluster_id_of
from shardkv.backup.location.promotions import read_promotion
from shardkv.backup.results import Progress
from shardkv.errors import ShardKVError
from shardkv.topology.view import Topology

HURRIED_EVERY_S = 0.1
HURRY_S = 120.0
"""A switch that was killed stays announced."""


class SuccessorWatch:
    def __init__(self, cluster: Cluster, context: WriterContext) -> None:
        self._cluster = cluster
        self._context = context
        self._changes = -1
        self._noted_in = ""
        """The `keyspace` of the role that has its location."""
        self._hurried_until = -inf
        self._warning = ""

    @property
    def every_s(self) -> float:
        """The time until the next moment. During a switch, writers wait for it."""
        return HURRIED_EVERY_S if time.monotonic() < self._hurried_until else self._context.every_s

    def check(self, topology: Topology) -> None:
        role = topology.role
        if role.changes != self._changes:
            self._changes = role.changes
            self._hurried_until = time.monotonic() + HURRY_S if role.is_switching else -inf
        try:
            if role.keyspace not in ("", self._noted_in):
                self._cluster.change("note_location", location=self._context.objects.location)
                self._noted_in = role.keyspace
            if role.state in ("writable", "frozen"):
                self._yield_if_replaced(topology)
        except ShardKVError as error:
            self._warn(f"This cluster would not stop its writes for a promoted standby. {error}")

    def _yield_if_replaced(self, topology: Topology) -> None:
        role, own_id = topology.role, cluster_id_of(topology)
        record = read_promotion(self._context.objects, own_id)
        if record is None or record.source != own_id or record.changes < role.since:
            return
        promoted = f"Cluster {record.standby}, a standby of this one, was promoted."
        if record.tag != self._context.tag:
            self._warn(f"{promoted} That record was copied from another location, so this cluster stays writable.")
            return
        try:
            self._cluster.change("supersede", successor=record.standby, changes=role.changes)
        except ShardKVError as error:
            self._warn(f"{promoted} Stop the writes to this cluster: it could not be made read-only. {error}")
        else:
            self._warn(f"{promoted} This cluster is now read-only. Its last writes are still stored.")

    def _warn(self, warning: str) -> None:
        if warning != self._warning:
            self._warning = warning
            self._cluster.on_progress(Progress("following", warning=warning))
