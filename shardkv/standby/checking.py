"""`standby check`: tries what a promotion and a switch need. It writes only probes, which it deletes again."""

import dataclasses
import os
import time
from collections.abc import Callable, Iterator
from contextlib import suppress

from shardkv.backup.cluster import Cluster
from shardkv.backup.consistent_snapshot import saved_keyspaces
from shardkv.backup.following.series_writer import cluster_id_of
from shardkv.backup.location.objects import Objects
from shardkv.backup.location.promotions import PROMOTED, PromotionRecords
from shardkv.backup.location.repository import Location
from shardkv.base.units import size_text, time_text
from shardkv.control.state.standby import CLOCK_TOLERANCE_MS
from shardkv.control.status.role_status import BEHIND_AFTER_S, HELD, early_expiry_finding, paused_finding
from shardkv.errors import ShardKVError, StorageError
from shardkv.standby.expiry import compare_clocks, read_clocks
from shardkv.standby.positions import POSITIONS_ROW, Positions
from shardkv.standby.promotion import standby_role
from shardkv.standby.promotion_records import impatient, location_of, siblings_in
from shardkv.standby.results import StandbyCheck, StandbyProblem
from shardkv.standby.source import LastPoints, StandbySource
from shardkv.standby.switching import open_way_back, stopping_promotions, topology_of_source
from shardkv.standby.writer import SiteAccess
from shardkv.topology.role import RoleDocument

PROBE = f"{PROMOTED}/probe"
SUBJECTS = ("role", "location", "data", "clocks", "nodes", "room", "way back", "source")
POINT_POLL_S = 0.2
_SEE_STATUS = "See `shardkv cluster status`."

Problems = Iterator[tuple[str, str]]
"""Each with its remedy."""
Locate = Callable[[RoleDocument], Location]


def check(site: SiteAccess, source: SiteAccess | None, forward: Locate, back: Locate) -> StandbyCheck:
    """`forward` and `back` return the locations of the source's changes and of the standby's, given its role."""
    try:
        role = standby_role(site.cluster.topology())
    except ShardKVError as error:
        if error.retriable:
            raise
        return StandbyCheck([StandbyProblem("role", error.message, error.hint)], [], [*SUBJECTS[1:]])
    checks = _Checks(site, role)
    tried: dict[str, Callable[[], Problems]] = {
        "location": lambda: checks.location(forward(role)),
        "data": checks.data,
        "clocks": checks.clocks,
        "nodes": checks.nodes,
        "room": checks.room,
        "way back": lambda: checks.way_back(back(role)),
    }
    if source is not None:
        tried["source"] = lambda: checks.source(source)
    problems = []
    for subject, attempt in tried.items():
        site.report(notice=f"Checking: {subject}.")
        try:
            for problem, remedy in attempt():
                problems.append(StandbyProblem(subject, problem, remedy))
        except ShardKVError as error:
            problems.append(StandbyProblem(subject, error.message, error.hint or _SEE_STATUS))
    failed = {each.subject for each in problems}
    passed = [subject for subject in ("role", *tried) if subject not in failed]
    return StandbyCheck(problems, passed, ["source"] * (source is None), checks.warnings)


class _Checks:
    """Each method yields problems, and may end with the error that is the next one."""

    def __init__(self, site: SiteAccess, role: RoleDocument) -> None:
        self._site = site
        self._role = role
        self._status = site.status()
        self._own_id = cluster_id_of(site.cluster.topology())
        self.warnings: list[str] = []

    def _positions(self) -> Positions:
        return Positions.decode(self._site.read_row(self._role, POSITIONS_ROW))

    def _impatient_cluster(self) -> Cluster:
        return dataclasses.replace(self._site.cluster, on_progress=impatient())

    def location(self, location: Location) -> Problems:
        source = StandbySource(self._impatient_cluster(), location, self._role.peer)
        points = source.last_points()
        if not points.role.tag:
            yield "Some processes of the source are too old to stop for a promotion.", "Upgrade them."
        if points.role.chosen is not None:
            yield (
                f"The source's `backup follow` stores only {', '.join(points.role.chosen)}, and a switch needs all.",
                "Start it without --keyspace.",
            )
        upstream = self._positions().upstream(self._own_id, self._role)
        for origin in upstream.origins:
            try:
                objects = location_of(origin, location)
                records = PromotionRecords(objects, origin.cluster_id)
                records.refresh()
                if records.problem is not None:
                    raise records.problem
                _try_writing(objects)
                self.warnings += objects.try_server()
            except ShardKVError as error:
                remedy = f"Let this site list, read and write {origin.location or 'its location'}. {error.hint}"
                yield f"A promotion could not stop cluster {origin.cluster_id}. {error.message}", remedy.strip()
                continue
            standing = [each for each in records.standing if each.id not in upstream.settled]
            for sibling in siblings_in(standing, self._own_id, origin, upstream):
                yield (
                    f"Cluster {sibling.cluster_id} was already promoted in the place of cluster {origin.cluster_id}.",
                    "Make one of the two a standby of the other, with `shardkv standby create LOCATION --replace`.",
                )

    def data(self) -> Problems:
        site = self._status.site
        remedy = "Check that `standby run` runs here, and `backup follow` at the source, and read their logs."
        if site is None or not site.taken_ms:
            yield "The standby has no complete copy, or its position cannot be read.", remedy
        elif site.age_ms is None:
            yield "The age of the standby's data is unknown.", remedy
        elif site.age_ms > 1000 * BEHIND_AFTER_S:
            yield f"The standby's data is {time_text(site.age_ms / 1000)} old.", f"{remedy} Check the clocks too."
        if (positions := self._positions()).paused_for:
            yield paused_finding(positions.paused_for)
        elif positions.is_held:
            yield HELD, "Wait until that is a standby with a complete copy again, or follow the first source instead."
        if site is not None and site.taken_ms and site.copying:
            yield f"It is copying {', '.join(site.copying)} again, which a promotion would wait for.", "Let it finish."
        yield from stopping_promotions(self._site, self._positions())

    def clocks(self) -> Problems:
        positions, clocks = self._positions(), read_clocks(self._site.cluster)
        lead_ms = max((each.expiry_offset_ms - each.wall_offset_ms for each in clocks.values()), default=0)
        if positions.early is not None:
            yield early_expiry_finding(positions.early)
        elif lead_ms > CLOCK_TOLERANCE_MS:
            yield (
                f"The expiry clock of a node is {time_text(lead_ms / 1000)} ahead, so keys would expire early.",
                "Correct the clocks, set up an empty cluster, and run `shardkv standby create LOCATION` there.",
            )
        ahead_ms = positions.taken_ms - time.time_ns() // 1_000_000
        if ahead_ms > CLOCK_TOLERANCE_MS:
            yield f"The source's clock is {time_text(ahead_ms / 1000)} ahead of this one.", "Run NTP at both sites."

    def nodes(self) -> Problems:
        for node in self._status.nodes:
            if node.wish == "active" and node.state != "serving":
                yield f"Node {node.name} is {node.state}.", f"Start it. {_SEE_STATUS}"
        for keyspace in self._status.keyspaces:
            if keyspace.unavailable:
                yield f"Keyspace {keyspace.name!r} has shards that are not served.", _SEE_STATUS
        if not any(keyspace.unavailable for keyspace in self._status.keyspaces):
            self._site.confirm_role()

    def room(self) -> Problems:
        """After a bulk load or a restore at the source, a promotion first copies that keyspace again."""
        remedy = "Free space, enlarge the disk, or add a node."
        largest_bytes = max((each.bytes or 0 for each in self._status.keyspaces), default=0)
        total_bytes = sum(each.bytes or 0 for each in self._status.keyspaces)
        for node in self._status.nodes:
            needed_bytes = (node.disk_data_bytes or 0) * largest_bytes // max(1, total_bytes)
            if node.disk_problem:
                yield f"Node {node.name} has a problem with its disk. {node.disk_problem}", remedy
            elif node.free_bytes is not None and node.free_bytes < needed_bytes:
                sizes = size_text(node.free_bytes), size_text(needed_bytes)
                yield f"Node {node.name} has {sizes[0]} free, but a new copy of a keyspace may need {sizes[1]}.", remedy

    def way_back(self, location: Location) -> Problems:
        back = open_way_back(self._impatient_cluster(), location, self._own_id)
        self.warnings += back.objects.try_server()
        points = self._new_points(back)
        remedy = f"Run `shardkv backup follow {back.where} --every 1s` here."
        if points is None:
            yield f"{back.where} gets no new moments of this standby, which a switch needs.", remedy
        elif missing := [name for name in saved_keyspaces(self._site.cluster.topology()) if name not in points.ends]:
            yield f"{back.where} has no moment of keyspace {missing[0]!r} yet.", f"{remedy} Let it finish its backup."

    def _new_points(self, changes: StandbySource) -> LastPoints | None:
        """Wait for as long as the last moment says that the next one may take."""
        first = changes.last_points()
        end = time.monotonic() + min(first.stands_s, self._site.cluster.timeout_s)
        while time.monotonic() < end:
            time.sleep(POINT_POLL_S)
            if (points := changes.last_points()).ends != first.ends:
                return points
        return None

    def source(self, source: SiteAccess) -> Problems:
        topology = topology_of_source(source)
        if cluster_id_of(topology) != self._role.peer:
            problem = f"This is a standby of cluster {self._role.peer}, but --from leads to {cluster_id_of(topology)}."
            yield problem, "Pass a router of the source."
            return
        source.confirm_role()  # it needs the same right as a switch, and all nodes
        if not topology.role.is_writable:
            yield f"The source is read-only: its role is {topology.role.state}.", "See `shardkv cluster status` there."
        positions = self._positions()
        early = compare_clocks(positions, read_clocks(self._site.cluster), read_clocks(source.cluster))
        if early is not None and positions.early is None:
            yield early_expiry_finding(early)


def _try_writing(objects: Objects) -> None:
    objects.write(PROBE, [os.urandom(8).hex().encode()])
    with suppress(StorageError):  # a promotion deletes nothing, and readers ignore this name
        objects.delete([PROBE])
