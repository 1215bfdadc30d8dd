"""The changes of a role, in random order and without a cluster."""

import random
from contextlib import suppress

import pytest
from msgspec.structs import replace

from shardkv import ConditionFailed, InvalidArgument
from shardkv.topology import role_changes as changes
from shardkv.topology.promotion_lineage import Origin, PromotionClaim, Upstream
from shardkv.topology.role import RoleDocument

CLAIM = PromotionClaim("aa", 70_000, [Origin("east")], untold=["east"], stops=False)
UPSTREAM = Upstream([Origin("east")], "writable", 3, ["east"], {"east": 0})


def opening(claim, **kind):
    kind = {"is_rehearsal": False, "is_switch": False} | kind
    return lambda role, seen: changes.open_for_writes(role, "west", UPSTREAM, 70_000, claim, **kind)


STEPS = {
    "freeze": lambda role, seen: changes.freeze_to_follow(role, "east", "there", "positions", []),
    "become_standby": lambda role, seen: changes.become_standby(role, has_served=True),
    "cancel": lambda role, seen: changes.cancel_standby(role),
    "raise_term": lambda role, seen: changes.raise_term(role, role.term_min + 1),
    "start_applier": lambda role, seen: replace(changes.start_applier(role, seen, "there"), writer=b"a"),
    "displace": lambda role, seen: replace(changes.displace_applier(role, seen, "east", "there", "p"), writer=b"d"),
    "promote": opening(CLAIM),
    "rehearse": opening(None, is_rehearsal=True),
    "start_telling": lambda role, seen: changes.start_telling(role, "aa"),
    "note_untold": lambda role, seen: changes.note_untold(role, "aa", []),
    "dismiss": lambda role, seen: changes.dismiss_sources(role),
    "announce": lambda role, seen: changes.announce_switch(role),
    "end_announcement": lambda role, seen: changes.end_announcement(role),
    "new_time": lambda role, seen: changes.start_new_time(role),
    "offer": lambda role, seen: replace(changes.offer_switch(role, seen, "east", "there", "p"), writer=b"s"),
    "freeze_for_switch": lambda role, seen: changes.freeze_for_switch(role),
    "yield": lambda role, seen: changes.yield_to_standby(role, [], 1000),
    "cancel_switch": lambda role, seen: changes.cancel_switch(role, b"s"),
    "stop": lambda role, seen: changes.stop_by_hand(role),
    "resume": lambda role, seen: changes.resume(role),
    "supersede": lambda role, seen: changes.supersede(role, "east"),
    "reopen": changes.reopen,
}


def test_no_order_of_changes_leads_to_an_illegal_role():
    rng, taken = random.Random(1), set()
    roles = [RoleDocument()]
    for _ in range(10_000):
        name, role = rng.choice([*STEPS]), roles[-1]
        with suppress(ConditionFailed, InvalidArgument):
            if (after := STEPS[name](role, rng.choice(roles[-2:]))) is not None:
                assert not [*changes.violations(after)], (name, role)
                roles.append(replace(after, changes=role.changes + 1))
                taken.add(name)
    assert taken == STEPS.keys()


def test_an_illegal_role_is_named():
    assert [*changes.violations(RoleDocument("standby"))] == [
        "a standby or a frozen cluster needs a peer and positions"
    ]


def test_a_replaced_writer_fails_but_other_changes_do_not_disturb_it():
    role = RoleDocument("standby", 5, b"ours", "east", keyspace="positions")
    assert changes.check_writer(replace(role, changes=9), b"ours").changes == 9
    with pytest.raises(ConditionFailed):
        changes.check_writer(replace(role, writer=b"theirs"), b"ours")
    with pytest.raises(ConditionFailed):
        changes.start_applier(replace(role, writer=b"theirs"), role, "there")
