"""The fair share of each node, where zones and full disks limit it."""

import pytest

from shardkv.control.planning.node_profiles import NodeProfile
from shardkv.control.planning.spread import Spread

PROFILES = {name: NodeProfile(zone=name[0], host=name) for name in ("a1", "a2", "b1")}
CAPACITY = {"a1": 4, "a2": 1, "b1": 2}


def test_the_share_of_a_full_node_goes_to_all_others():
    shares = Spread(PROFILES, PROFILES).shares(300, {1: 300}, CAPACITY, {"a1": 0})
    assert shares == pytest.approx({"a1": 0, "a2": 100, "b1": 200})


def test_a_zone_gets_no_more_than_its_copies():
    shares = Spread(PROFILES, PROFILES).shares(200, {2: 100}, CAPACITY, {})
    assert shares == pytest.approx({"a1": 80, "a2": 20, "b1": 100})
