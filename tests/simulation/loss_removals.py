"""The rules of `restore --lost` (F5), and of old copies: (scenario, finding, edits), as in removals.py."""

from shardkv.backup.lost_keys import LostKeys, _states_before
from shardkv.backup.states import State
from shardkv.control import changes

RESHAPED = "only_copies_are_lost_and_their_shards_reshaped"
MISSING = "did not bring back"

LOSS_REMOVALS = {
    "F5/before": (RESHAPED, MISSING, (State.is_before, "< loss.term", ">= 0")),
    "F5/passed-on": (RESHAPED, MISSING, (changes.outcome, "for loss in each.losses", "for loss in ()")),
    "F5/newer": (
        RESHAPED,
        "back from",
        (LostKeys._writes, "elif version >", "elif False and version >"),
        (LostKeys._writes, " or version >>", " and version >>"),
    ),
    "F5/older": (
        "shard_continues_from_a_replica_that_was_behind",
        MISSING,
        (LostKeys._writes, "elif version >", "elif version or version >"),
    ),
    "F5/earlier": (
        "second_loss_takes_the_keys_that_were_put_back",
        MISSING,
        (_states_before, "if state.moment is None", "if False"),
    ),
}
