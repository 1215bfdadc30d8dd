"""The rules of cuts, T17 and T18, clause by clause: (scenario, finding, edits), as in removals.py."""

from shardkv_node.claims.queue import ClaimQueue
from shardkv_node.snapshots.cuts import HeldCut, HoldBudget
from shardkv_router.snapshots import Snapshots

HALF, TWO = "half a transaction", "two moments"
_RIVALS = "chain(self.locks(), self._writes)"
_RELEASE = "[self._context.committer.claims.release(claim) for claim in self._claims]"
_ONE_BY_ONE = """async def alone(owned):
            await self._calls.call_once(owned, Op.CUT, raw(plan), answer_by)
            await self._calls.call_once(owned, Op.END_CUT, raw(EndCut(name.id)), answer_by)
        await gather_all([*map(alone, by_node.values())])
        return plan"""

CUT_REMOVALS = {
    "T17/locks": ("snapshot_comes_between_commit_and_finish", HALF, (ClaimQueue._rivals, _RIVALS, "self._writes")),
    "T17/backup": ("backup_comes_between_commit_and_finish", HALF, (ClaimQueue._rivals, _RIVALS, "self._writes")),
    "T17/group": ("cut_meets_a_group_in_flight", TWO, (ClaimQueue._rivals, _RIVALS, "self.locks()")),
    "T17/writes": ("pin_is_late", TWO, (HeldCut.take, "*self._range", 'b"", b""')),
    "T17/reservations": ("cut_meets_a_reservation", "for a reservation", (ClaimQueue._rivals, _RIVALS, "self.holders")),
    "T17/share": (
        "snapshots_without_end_leave_writers_most_of_the_time",
        "have held up",
        (HoldBudget.wait_s, "-self._left_s", "0"),
    ),
    "T18/all": ("pin_is_late", TWO, (Snapshots._cut, "await call_all(Op.CUT, raw(plan))", _ONE_BY_ONE)),
    "T18/held": ("pin_is_later_than_the_others_wait", TWO, (HeldCut._time_out, "self.abandon(", f"{_RELEASE}, (")),
    "T18/confirmed": (
        "deposed_primary_takes_a_cut",
        "confirms a cut",
        (HeldCut.release, "committer.replicated.", "set()."),
    ),
    "T19/cut": ("router_dies_during_a_cut", "blocks writes", (HeldCut.take, "(HOLD_S,", "(60,")),
}
