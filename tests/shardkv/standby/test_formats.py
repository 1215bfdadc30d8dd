"""The stored forms of positions and promotions, and how a client judges a router's lineage."""

import random
from contextlib import suppress
from unittest.mock import Mock

import msgspec
import pytest

from shardkv.backup.location.changes_format import RecordedRole, RestorePoint
from shardkv.backup.location.key_file import with_key
from shardkv.backup.location.objects import Directory
from shardkv.backup.location.promotions import PromotionRecord, PromotionRecords, _decode
from shardkv.backup.location.repository import open_objects
from shardkv.backup.location.series_ends import SeriesEnd
from shardkv.client.core.cluster_bond import ClusterBond
from shardkv.errors import ShardKVError, StorageError
from shardkv.standby.positions import Positions
from shardkv.topology.role import RoleDocument, StandbyAge, StandbySummary
from shardkv.wire.hello import Identity
from shardkv.wire.messages import Lineage
from tests.shardkv.backup.world import write_key
from tests.worlds.s3_mock import LOCATION, mock_s3

GOLDEN_RECORD = b'shardkv-promoted 1\n{"source":"east","standby":"west","changes":3,"tag":"dGFn"}\n'
GOLDEN_RECORD_WITH_ID = GOLDEN_RECORD.replace(b"}", b',"id":"0a","term":7}').replace(b"west", b"north")
GOLDEN_POSITIONS = msgspec.msgpack.encode(
    {
        "format": 1,
        "keyspaces": {"default": {"mark": "m", "taken_ms": 5, "identity": [1, 2], "goal": "g", "copy": "c"}},
        "steps": 7,
        "is_complete": True,
        "source_ms": 6,
        "source_role": {"changes": 3, "ancestors": ["a"], "follows": "f", "tag": b"tag", "chosen": ["default"]},
        "existing": ["default"],
        "term": 9,
        "caches": ["cache"],
        "dropped": {"series": 4},
    }
)


def test_the_golden_copies_are_read_and_written(tmp_path):
    assert msgspec.msgpack.encode(Positions.decode(GOLDEN_POSITIONS)) == GOLDEN_POSITIONS
    old, new = PromotionRecord("east", "west", 3, b"tag"), PromotionRecord("east", "north", 3, b"tag", "0a", 7)
    (tmp_path / "promoted").mkdir()
    (tmp_path / "promoted/east").write_bytes(GOLDEN_RECORD)
    records = PromotionRecords(Directory(str(tmp_path)), "east")
    records.add(new)
    assert records.standing == [old, new]
    assert (tmp_path / "promoted/east").read_bytes() == GOLDEN_RECORD_WITH_ID
    records.withdraw(new)
    assert {path.name: path.read_bytes() for path in (tmp_path / "promoted").iterdir()} == {
        "east": GOLDEN_RECORD,
        "east.west-3": GOLDEN_RECORD,
        "east.0a": GOLDEN_RECORD_WITH_ID,
        "east.0a.withdrawn": GOLDEN_RECORD_WITH_ID,
    }
    records.refresh()
    assert (records.standing, records.withdrawn) == ([old], [new])


def test_a_damaged_record_hides_no_other_and_a_late_one_undoes_no_withdrawal(tmp_path):
    first, second = (PromotionRecord("east", name, 3, b"tag", id, 7) for name, id in (("west", "0a"), ("north", "0b")))
    records = PromotionRecords(Directory(str(tmp_path)), "east")
    records.withdraw(second)
    records.add(first), records.add(second)
    assert records.standing == [first]
    (tmp_path / "promoted/east").write_bytes(b"damaged")
    records = PromotionRecords(Directory(str(tmp_path)), "east")
    records.refresh()
    assert records.standing == [first] and "damaged" in records.problem.message


def test_the_records_are_listed_only_after_a_change(tmp_path):
    objects = Mock(wraps=Directory(str(tmp_path)))
    records = PromotionRecords(objects, "east")
    for _ in range(5):
        records.refresh()
    assert (objects.sizes.call_count, objects.read_whole.call_count) == (1, 5)
    PromotionRecords(Directory(str(tmp_path)), "east").add(PromotionRecord("east", "west", 3, b"tag", "0a", 7))
    records.refresh(), records.refresh()
    assert objects.sizes.call_count == 2 and records.standing


def test_the_golden_role_is_read_and_written():
    origin = {"cluster_id": "east", "location": "/from-east", "changes": 3, "tag": b"tag"}
    rival = {"cluster_id": "north", "evidence": "sibling", "promotion": "0b", "term": 8, "is_dismissed": True}
    golden = {
        "changes": 5,
        "since": 5,
        "promotion": {"id": "0a", "term": 7, "origins": [origin], "untold": ["east"], "stops": False},
        "taken_over": {"east": 2},
        "settled": ["0c"],
        "rivals": [rival],
        "known_since": [5, 1],
    }
    role = msgspec.msgpack.decode(msgspec.msgpack.encode(golden), type=RoleDocument)
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(role)) == golden
    assert role.since_by_old_rule == 1 and msgspec.structs.replace(role, since=6).since_by_old_rule == 6


def test_the_golden_fields_of_a_role_that_0_9_0_drops_are_read_and_written():
    claim = {"id": "0a", "term": 7, "origins": [], "shown_in": ["/from-west"]}
    golden = {"changes": 5, "promotion": claim, "emptied": 3, "tested": ["north"]}
    assert msgspec.to_builtins(msgspec.convert(golden, RoleDocument)) == golden


GOLDEN_UPSTREAM = {
    "origins": [{"cluster_id": "east"}],
    "state": "writable",
    "term": 9,
    "ancestors": ["east"],
    "taken_over": {"east": 2},
    "settled": ["0c"],
}
GOLDEN_EARLY = {"keyspaces": ["default"], "lead_ms": 6000, "is_proven": True}
FIELDS_AFTER_0_8_0 = {
    Positions: {
        "format": 1,
        "keyspaces": {"default": {"revision": 3, "expiries": [4, 5], "early_ms": 6000, "replicas": 3}},
        "revision": 4,
        "early": GOLDEN_EARLY,
        "is_held": True,
    },
    StandbySummary: {"upstream": GOLDEN_UPSTREAM, "unfollowed": ["logs"], "early": GOLDEN_EARLY, "is_held": True},
    StandbyAge: {"age_ms": 700, "at_ms": 8},
    RecordedRole: {
        "changes": 3,
        "state": "superseded",
        "is_rehearsal": True,
        "successor": "west",
        "term_min": 7,
        "taken_over": {"north": 2},
        "settled": ["0c"],
        "promotion": {"id": "0a", "term": 7, "origins": [], "is_dismissed": True, "unseen": ["north"]},
        "upstream": GOLDEN_UPSTREAM,
    },
    RestorePoint: {
        "backup": "000001-20270131T120000Z",
        "first": 1,
        "term": 2,
        "keyspaces": {},
        "revision": 4,
        "source_ms": 5,
    },
    SeriesEnd: {
        "name": "changes/000001-20270131T120000Z.3/000000002-1798711477385-1798711482885.1082",
        "backup": "000001-20270131T120000Z",
        "source_ms": 5,
        "age_ms": 700,
        "cluster_id": "east",
        "role_changes": 3,
    },
}


@pytest.mark.parametrize("kind", FIELDS_AFTER_0_8_0, ids=lambda kind: kind.__name__)
def test_the_golden_fields_that_0_8_0_ignores_are_read_and_written(kind):
    golden = FIELDS_AFTER_0_8_0[kind]
    written = msgspec.json.decode(msgspec.json.encode(msgspec.convert(golden, kind)))
    assert {name: written.get(name) for name in golden} == golden


@pytest.mark.parametrize(
    ("golden", "decode"),
    [(GOLDEN_POSITIONS, Positions.decode), (GOLDEN_RECORD_WITH_ID, lambda data: _decode(data, ""))],
    ids=["positions", "record"],
)
def test_damage_raises_only_storage_errors(golden, decode):
    rng = random.Random(1)
    for at in range(len(golden) - 1):
        with pytest.raises(StorageError):
            decode(golden[:at])
        with suppress(StorageError):
            decode(golden[:at] + rng.randbytes(1) + golden[at + 1 :])


def test_one_series_of_an_encrypted_bucket_can_be_listed(tmp_path):
    with mock_s3():
        objects = open_objects(with_key(LOCATION, write_key(tmp_path / "key")))
        with objects.locked():
            for series in ("a.1", "a.12"):
                objects.write(f"changes/{series}/1", [b"x"])
        assert objects.sizes("changes/a.1") == {"changes/a.1/1": 1}


ROUTERS = {
    "east": ("east", None),
    "standby": ("west", Lineage(is_writable=False)),
    "rehearsal": ("west", Lineage(is_rehearsal=True)),
    "promoted": ("west", Lineage(ancestors=["east"], term=10)),
    "reopened": ("east", Lineage(was_source=True)),
    "east-rehearsal": ("east", Lineage(is_rehearsal=True, was_source=True)),
    "switched-back": ("east", Lineage(ancestors=["west"], term=20)),
}


def accepts(bond, router):
    cluster_id, lineage = ROUTERS[router]
    hello = Identity("router", "r", cluster_id, lineage=lineage).hello()
    try:
        for step in (bond.check, bond.enter):
            step(("host", 1), hello, {})
    except ShardKVError:
        return False
    return True


@pytest.mark.parametrize("cluster_id", ["east", None])
def test_a_client_follows_a_name_only_to_the_site_that_has_taken_over(cluster_id):
    bond = ClusterBond(cluster_id, stays=cluster_id is not None)
    met = "+east -standby -rehearsal -east-rehearsal +promoted -east -reopened +switched-back -promoted"
    assert " ".join("-+"[accepts(bond, each[1:])] + each[1:] for each in met.split()) == met


@pytest.mark.parametrize(("cluster_id", "moves"), [(None, True), ("west", False)])
def test_a_client_accepts_the_source_of_its_standby_only_right_after_a_refusal(cluster_id, moves):
    refusal = {"role": "standby", "cluster_id": "east"}
    bond = ClusterBond(cluster_id, stays=cluster_id is not None)
    assert accepts(bond, "standby")
    bond.look_for_successor(refusal)
    assert accepts_among_others(bond, "east") == moves

    bond = ClusterBond()
    assert accepts(bond, "standby")
    bond.look_for_successor(refusal)
    assert accepts(bond, "standby")  # it may be promoted while this connection lasts
    assert not accepts_among_others(bond, "east")


def accepts_among_others(bond, router):
    cluster_id, lineage = ROUTERS[router]
    with suppress(ShardKVError):
        bond.check(("host", 1), Identity("router", "r", cluster_id, lineage=lineage).hello(), {("other", 1): None})
        return True
    return False


def test_a_command_takes_the_promoted_standby_only_at_its_start():
    bond = ClusterBond("east", stays=True)
    bond.keeps_site = True
    assert accepts(bond, "promoted") and not accepts(bond, "switched-back")
