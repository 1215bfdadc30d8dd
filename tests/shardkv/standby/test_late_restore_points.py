"""A location that lags never has the object that the record of the ends names (Y15)."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from shardkv.backup.location.changes_format import (
    ChangesHeader,
    RecordedRole,
    RestorePoint,
    Stored,
    encode_object,
    sized,
)
from shardkv.backup.location.format import BackupDamage
from shardkv.backup.location.series_ends import SeriesEnd, write_ends
from shardkv.limits import DEFAULT_LIMITS
from shardkv.standby import peer_monitor
from shardkv.standby import source as source_module
from shardkv.standby.peer_monitor import LATE_PAUSE_MAX_S, LATE_WARNING_S, PeerMonitor
from shardkv.standby.source import StandbySource, stored_clusters
from shardkv.topology.view import Topology

ID, OTHER_ID = "000001-20260101T000000Z", "000002-20260101T000000Z"


@pytest.fixture
def source(tmp_path):
    return StandbySource(SimpleNamespace(on_progress=lambda *_: None, limits=lambda: DEFAULT_LIMITS), tmp_path)


def store_point(source, number, role_changes, *, arrives=True, series=ID):
    stored = Stored(series, number, taken_ms=1767225600000 + number, until_ms=1767225700000)
    point = RestorePoint(ID, number, 1, {}, role=RecordedRole(role_changes))
    chunks = encode_object(ChangesHeader(stored.stem, "", "east", 0, {}, {}, point), [])
    name = sized(stored, chunks).name
    if arrives:
        source.objects.write(name, chunks)
    return SeriesEnd(name, ID, cluster_id="east", role_changes=role_changes)


def test_an_end_of_0_8_0_has_the_cluster_of_an_earlier_restore_point(source):
    write_ends(source.objects, [SeriesEnd(store_point(source, 1, 0, arrives=False).name, ID)])
    assert stored_clusters(source.objects) == set()
    store_point(source, 0, 0)
    assert stored_clusters(source.objects) == {"east"}


def role_in(source, *ends):
    other = PeerMonitor(None, source.location)._update(source, "west", "east", [*ends])
    return None if other is None else other.role


@pytest.mark.parametrize(("role_changes", "expected"), [(3, RecordedRole(3)), (4, None)])
def test_an_earlier_restore_point_counts_only_with_the_newest_role(source, role_changes, expected):
    store_point(source, 0, 3)
    assert role_in(source, store_point(source, 1, role_changes, arrives=False)) == expected


def test_a_lost_restore_point_does_not_hide_the_role_in_another_series(source):
    store_point(source, 0, 3)
    lost, other = store_point(source, 1, 4, arrives=False), store_point(source, 0, 4, series=OTHER_ID)
    assert role_in(source, lost, other) == RecordedRole(4)


def test_a_damaged_restore_point_is_reported_unless_another_series_has_the_role(source):
    damaged = store_point(source, 0, 4)
    source.objects.write(damaged.name, [source.objects.read_whole(damaged.name, 10_000).replace(b"east", b"west")])
    for _ in range(2):  # also during the pause
        with pytest.raises(BackupDamage, match="damaged"):
            role_in(source, damaged)
    assert role_in(source, damaged, store_point(source, 0, 4, series=OTHER_ID)) == RecordedRole(4)


def test_a_missing_restore_point_is_looked_for_with_pauses_that_stay_short(source, monkeypatch):
    now, read_whole = 0, Mock(wraps=source.objects.read_whole)
    monkeypatch.setattr(source_module, "time", SimpleNamespace(monotonic=lambda: now))
    monkeypatch.setattr(source.objects, "read_whole", read_whole)
    store_point(source, 0, 3)
    end = store_point(source, 1, 4, arrives=False)
    while now < 3000:
        assert role_in(source, end) is None
        now += 1
    assert read_whole.call_count < 400
    store_point(source, 1, 4)
    now += LATE_PAUSE_MAX_S
    assert role_in(source, end) == RecordedRole(4)


@pytest.fixture
def warnings_after(source, monkeypatch):
    """Let one watch read the location each second, with these ends. Returns all its warnings so far."""
    now, site = 0, Mock()
    for module in (source_module, peer_monitor):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: now))
    monkeypatch.setattr(peer_monitor, "StandbySource", lambda *_: source)
    topology = site.cluster.topology.return_value = Topology()
    watch = PeerMonitor(site, source.location)

    def read(seconds, *ends):
        nonlocal now
        write_ends(source.objects, [*ends])
        for _ in range(int(seconds)):
            watch.read_location(topology)
            now += 1
        return [call.kwargs["warning"] for call in site.report.call_args_list]

    return read


def test_the_watch_warns_once_of_each_role_that_stays_missing(source, warnings_after):
    assert warnings_after(3 * LATE_WARNING_S, store_point(source, 0, 3)) == []
    assert warnings_after(LATE_WARNING_S / 2, store_point(source, 1, 4, arrives=False)) == []
    assert warnings_after(LATE_WARNING_S, store_point(source, 1, 4)) == []
    assert warnings_after(LATE_WARNING_S / 2, store_point(source, 2, 5, arrives=False)) == []
    (warning,) = warnings_after(LATE_WARNING_S, store_point(source, 3, 5, arrives=False))
    assert "would not notice a promotion of cluster east" in warning
    assert source.where in warning
    store_point(source, 2, 5)
    assert len(warnings_after(LATE_WARNING_S, store_point(source, 3, 5))) == 1
    assert len(warnings_after(3 * LATE_WARNING_S, store_point(source, 4, 6, arrives=False))) == 2


def test_the_watch_does_not_warn_of_a_pruned_cluster_that_another_has_replaced(source, warnings_after):
    pruned = replace(store_point(source, 0, 3, arrives=False), cluster_id="lost")
    assert warnings_after(3 * LATE_WARNING_S, pruned, store_point(source, 0, 3, series=OTHER_ID)) == []
