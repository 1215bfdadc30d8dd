"""A location that lags never has the object that the record of the ends names (Y15)."""

from types import SimpleNamespace

import pytest

from shardkv.backup.location.changes_format import ChangesHeader, Mark, MarkedRole, Stored, encode_object, sized
from shardkv.backup.location.ends import SeriesEnd, write_ends
from shardkv.limits import DEFAULT_LIMITS
from shardkv.standby import source as source_module
from shardkv.standby.source import StandbySource, stored_clusters
from shardkv.standby.watching import OtherSiteWatch

ID = "000001-20260101T000000Z"


@pytest.fixture
def source(tmp_path):
    return StandbySource(SimpleNamespace(on_progress=lambda *_: None, limits=lambda: DEFAULT_LIMITS), tmp_path)


def store_mark(source, number, role_changes, *, arrives=True):
    stored = Stored(ID, number, taken_ms=1767225600000 + number, until_ms=1767225700000)
    mark = Mark(ID, number, 1, {}, role=MarkedRole(role_changes))
    chunks = encode_object(ChangesHeader(stored.stem, "", "east", 0, {}, {}, mark), [])
    name = sized(stored, chunks).name
    if arrives:
        source.objects.write(name, chunks)
    return SeriesEnd(name, ID, cluster_id="east", role_changes=role_changes)


def test_an_end_of_0_8_0_has_the_cluster_of_an_earlier_mark(source):
    write_ends(source.objects, [SeriesEnd(store_mark(source, 1, 0, arrives=False).name, ID)])
    assert stored_clusters(source.objects) == set()
    store_mark(source, 0, 0)
    assert stored_clusters(source.objects) == {"east"}


@pytest.mark.parametrize(("role_changes", "expected"), [(3, MarkedRole(3)), (4, None)])
def test_an_earlier_mark_counts_only_with_the_newest_role(source, role_changes, expected):
    store_mark(source, 0, 3)
    newest = store_mark(source, 1, role_changes, arrives=False)
    assert OtherSiteWatch(None, source.location)._fetch_role(source, newest) == expected


def test_a_mark_that_never_arrives_is_looked_for_less_and_less_often(source, monkeypatch):
    listed_at, clock = [], SimpleNamespace(monotonic=lambda: now)
    monkeypatch.setattr(source_module, "time", clock)
    monkeypatch.setattr(source_module, "last_arrived", lambda *_: listed_at.append(now))
    write_ends(source.objects, [store_mark(source, 1, 3, arrives=False)])
    watch = OtherSiteWatch(None, source.location)
    for now in range(1000):  # noqa: B007
        assert watch._fetch_role(source, *source.read_ends()) is None
    assert 10 < len(listed_at) < 100
