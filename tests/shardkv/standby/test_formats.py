"""The stored forms of positions and promotions, and how a client judges a router's lineage."""

import random
from contextlib import suppress

import msgspec
import pytest

from shardkv.backup.location.key_file import with_key
from shardkv.backup.location.objects import Directory
from shardkv.backup.location.promotions import PromotionRecord, _decode, read_promotion, write_promotion
from shardkv.backup.location.repository import open_objects
from shardkv.client.core.cluster_bond import ClusterBond
from shardkv.errors import ShardKVError, StorageError
from shardkv.standby.positions import Positions
from shardkv.wire.hello import Identity
from shardkv.wire.messages import Lineage
from tests.shardkv.backup.world import write_key
from tests.worlds.s3_mock import LOCATION, mock_s3

GOLDEN_RECORD = b'shardkv-promoted 1\n{"source":"east","standby":"west","changes":3,"tag":"dGFn"}\n'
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
    objects, record = Directory(str(tmp_path)), PromotionRecord("east", "west", 3, b"tag")
    write_promotion(objects, record)
    assert (tmp_path / "promoted/east").read_bytes() == GOLDEN_RECORD
    assert (read_promotion(objects, "east"), read_promotion(objects, "north")) == (record, None)


@pytest.mark.parametrize(
    ("golden", "decode"),
    [(GOLDEN_POSITIONS, Positions.decode), (GOLDEN_RECORD, lambda data: _decode(data, ""))],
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


def test_a_command_takes_the_promoted_standby_only_at_its_start():
    bond = ClusterBond("east", stays=True)
    bond.keeps_site = True
    assert accepts(bond, "promoted") and not accepts(bond, "switched-back")
