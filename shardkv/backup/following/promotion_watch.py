"""How a source learns that a standby has replaced it, and stops. shardkv/standby/STANDBY.md has the rules Y7 and Y8.

Invariant: no failure of `PromotionWatch` keeps a moment from being stored.
"""

import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from math import inf
from typing import Literal

from shardkv.backup.cluster import Cluster
from shardkv.backup.following.retention_holds import tag_of
from shardkv.backup.following.series_writer import cluster_id_of
from shardkv.backup.location.objects import Objects
from shardkv.backup.location.promotions import WITHDRAWN, PromotionRecord, PromotionRecords
from shardkv.backup.results import Progress
from shardkv.errors import ShardKVError
from shardkv.topology.promotion_lineage import IGNORED, SUCCESSOR, Rival, is_taken_over
from shardkv.topology.role import RIVALS_KEPT, RoleDocument
from shardkv.topology.view import Topology

HURRIED_EVERY_S = 0.1
HURRY_S = 120.0
"""A switch that was killed stays announced."""


def judge(role: RoleDocument, record: PromotionRecord, tag: bytes) -> Literal["stops", "ignored", "past"]:
    """Decide what a promotion that is not withdrawn means for its source. `tag`: of the location with the record."""
    if record.id in role.settled or is_taken_over(role.taken_over, record.standby, record.term):
        return "past"
    if record.changes < (role.since_by_old_rule if record.id else role.since):
        return "past" if record.standby in role.ancestors else "ignored"
    if not record.id:
        return "stops" if record.tag == tag else "ignored"
    own = role.promotion
    is_mutual = own is not None and own.origin(record.standby) is not None
    if own is not None and is_mutual and (own.term, record.source) > (record.term, record.standby):
        return "past"  # after an interrupted switch, each is a standby of the other. Only one of them may stop
    return "stops"


def note_rival(cluster: Cluster, rival: Rival, *, has_ended: bool = False) -> None:
    cluster.change("note_rival", rival=rival, has_ended=has_ended)


def forget_withdrawn(cluster: Cluster, role: RoleDocument, records: Iterable[PromotionRecord]) -> None:
    """Settle promotions that were withdrawn, so that an outdated copy of their records stops nothing."""
    for record in [*records][-RIVALS_KEPT:]:
        if record.id and record.id not in role.settled:
            note_rival(cluster, Rival(record.standby, SUCCESSOR, record.id, record.term), has_ended=True)
            continue
        for rival in [each for each in role.rivals if each.promotion and each.cluster_id == record.standby]:
            # A withdrawal by 0.8.0 has overwritten a part of the key.
            if rival.promotion == record.key or (record.changes == WITHDRAWN and not (record.id or rival.term)):
                note_rival(cluster, rival, has_ended=True)


def heed(cluster: Cluster, role: RoleDocument, record: PromotionRecord, tag: bytes, *, stops: bool = True) -> str:
    """Note a promotion in the role of its source, and stop that if it must. Return a warning, if one is due.

    `stops`: as in a `PromotionClaim`.
    """
    verdict = judge(role, record, tag)
    rival = Rival(record.standby, IGNORED if verdict == "ignored" else SUCCESSOR, record.key, record.term)
    known = next((each for each in role.rivals if each.key == rival.key), None)
    promoted = f"Cluster {record.standby}, a standby of this one, was promoted."
    if verdict == "past":
        if known is not None and not record.id:  # it has no term, by which the status could tell that
            note_rival(cluster, known, has_ended=True)
        return ""
    try:
        has_room = len(role.rivals) < RIVALS_KEPT or (verdict == "stops" and stops and role.may_be_superseded)
        if known is None and has_room:  # first, so that `--accept-two-writable-sites` knows what it accepts
            note_rival(cluster, rival)
            role = cluster.topology().role
            verdict = judge(role, record, tag)
        if verdict == "ignored" and role.is_writable:
            return f"{promoted} By the rule of 0.8.0, this cluster stays writable. See `shardkv cluster status`."
        if verdict == "stops" and stops and role.may_be_superseded:
            cluster.change("supersede", successor=record.standby, changes=role.changes)
            return f"{promoted} This cluster is now read-only. Its last writes are still stored."
    except ShardKVError as error:
        if verdict != "stops" or not stops:
            raise
        return f"{promoted} Stop the writes to this cluster: it could not be made read-only. {error}"
    return ""


class PromotionWatch:
    """What `backup follow` does for standbys."""

    def __init__(self, cluster: Cluster, objects: Objects, every_s: float) -> None:
        self._cluster = cluster
        self._objects = objects
        self._every_s = every_s
        self._records: PromotionRecords | None = None
        self._changes = -1
        self._noted_at = -1
        """The `changes` of the role in which it has last noted its location."""
        self._hurried_until = -inf
        self._warnings: list[str] = []

    @property
    def every_s(self) -> float:
        """The time until the next moment. During a switch, writers wait for it."""
        return HURRIED_EVERY_S if time.monotonic() < self._hurried_until else self._every_s

    def check(self, topology: Topology) -> None:
        """Call it before each moment."""
        role = topology.role
        if role.changes != self._changes:
            self._changes = role.changes
            self._hurried_until = time.monotonic() + HURRY_S if role.is_switching else -inf
        self.read_records(cluster_id_of(topology), lambda: role)
        if role.lacks_location(self._objects.location) and self._noted_at != role.changes:
            with suppress(ShardKVError):  # it is tried again before the next moment
                self._cluster.change("note_location", location=self._objects.location)
                self._noted_at = role.changes

    def read_records(self, own_id: str, get_role: Callable[[], RoleDocument]) -> None:
        """Act on the records of promotions. That needs no lock."""
        records = self._records = self._records or PromotionRecords(self._objects, own_id)
        warnings, problem = [], None
        try:
            records.refresh()
            problem = records.problem
            if records.standing or records.withdrawn:
                warnings = self._heed_all(records, get_role())
        except ShardKVError as error:
            warnings.append(f"This cluster would not stop its writes for a promoted standby. {error}")
        if problem is not None:
            warnings.append(f"This cluster may not stop its writes for a promoted standby. {problem}")
        for warning in warnings:
            if warning not in self._warnings:
                self._cluster.on_progress(Progress("following", warning=warning))
        self._warnings = warnings

    def _heed_all(self, records: PromotionRecords, role: RoleDocument) -> list[str]:
        warnings = []
        for record in reversed(records.standing):  # the newest becomes the successor
            if warning := heed(self._cluster, role, record, b"" if record.id else tag_of(self._objects.location)):
                warnings.append(warning)
                role = self._cluster.topology().role
        forget_withdrawn(self._cluster, role, records.withdrawn)
        return warnings
