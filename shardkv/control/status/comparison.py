"""What `cluster verify` asks the primary of a shard, and what it learns."""

from collections import Counter
from typing import Literal

import msgspec

from shardkv.public import public
from shardkv.wire.frames import Message
from shardkv.wire.messages import Name


class Compare(Message):
    """Starts to compare the replicas of a shard. Repeated with the same `run`, it returns the progress."""

    run: Name
    shard: int


@public("shardkv.admin")
class ReplicaDigest(msgspec.Struct, frozen=True):
    """The live rows of one replica."""

    node: str
    """The name of the node that stores the replica."""
    rows: int = 0
    """Number of its live rows."""
    digest: str = ""
    """A hash of their keys, values and expiry times."""
    problem: str = ""
    """Why it could not be read; empty if it was read."""


@public("shardkv.admin")
class Comparison(msgspec.Struct, frozen=True):
    """The result of comparing the replicas of one shard."""

    shard: int
    """The id of the shard."""
    state: Literal["running", "equal", "different", "incomplete"]
    """running: the comparison has not finished. equal, different: whether all replicas have the same rows. incomplete:
    no difference was found, but some replicas could not be compared."""
    replicas: list[ReplicaDigest] = []
    """What each replica contains."""
    different: list[str] = []
    """The nodes whose replica differs from the majority; all of them if there is no majority."""
    problem: str = ""
    """Why some replicas could not be compared; empty if all were."""
    bytes_done: int = 0
    """Size of the keys and values that every replica has read."""


def compared(shard: int, replicas: list[ReplicaDigest]) -> Comparison:
    """Return the verdict on these digests."""
    votes = Counter(each.digest for each in replicas if not each.problem)
    different = [each.node for each in replicas if not each.problem and 2 * votes[each.digest] <= votes.total()]
    problem = " ".join(f"{each.node}: {each.problem}" for each in replicas if each.problem)
    return Comparison(
        shard, "different" if different else "incomplete" if problem else "equal", replicas, different, problem
    )
