"""Decides which machines a rebuild of the metadata needs, and whether it may begin. No I/O.

Invariant: silence proves nothing. A member of etcd is given up only if its own machine finds it empty, or if the
operator names it as lost.
"""

from collections.abc import Collection, Sequence

import msgspec

from shardkv.errors import InvalidArgument


class Participant(msgspec.Struct, frozen=True, kw_only=True):
    """What a machine on which the command runs says about itself."""

    address: str
    founders: dict[str, str]
    """The founders from its `HostRecord`. Only the machine's own entry is sure to be current."""
    machines: list[str]
    """The addresses in the topologies that its nodes have saved."""
    lost: list[str] = []
    is_empty: bool = False
    """Whether etcd has no data, on a disk that is known to be mounted."""
    is_stopped: bool = False
    """Whether a rebuild has stopped its services, and was interrupted."""


def founders_among(present: Collection[Participant]) -> dict[str, str]:
    """Return the members of the new etcd, by address. The first leads the rebuild."""
    own = [(each.founders[each.address], each.address) for each in present if each.address in each.founders]
    return {address: name for name, address in sorted(own)}


def absent_machines(present: Collection[Participant]) -> list[str]:
    """Return the other machines. A record may still have the former address of a member that is present."""
    members = founders_among(present).values()
    known = {address for each in present for address in each.machines}
    known |= {address for each in present for address, name in each.founders.items() if name not in members}
    return sorted(known - {each.address for each in present})


def check_needed(answering: Collection[str], members: int, lost: Collection[str]) -> None:
    """Raise InvalidArgument if etcd has a majority. `answering`: the addresses of the members that answer."""
    intact = sorted({*answering} - {*lost})
    if 2 * len(intact) > members:
        raise InvalidArgument(
            f"Nothing was changed: most members of etcd answer ({', '.join(intact)}).",
            hint="Start another machine with `shardkv host up ADDRESS`, and add --replace if it has lost data. If the "
            "metadata in etcd is itself missing or outdated, name these members with --lost.",
        )


def check_rebuild(present: Sequence[Participant], answering: Collection[str]) -> None:
    """Raise InvalidArgument unless the rebuild may begin. Requires: all absent machines are named as lost."""
    founders, lost = founders_among(present), {address for each in present for address in each.lost}
    if not founders:
        raise InvalidArgument("None of the peers is left.", hint="Restore a backup into a new cluster.")
    if len({*founders.values()}) < len(founders):
        raise InvalidArgument(
            f"One of {', '.join(founders)} has replaced another.", hint="Stop the former one, and name it with --lost."
        )
    if any(each.is_stopped for each in present):  # the checks below have passed before
        return
    check_needed(answering, len({name for each in present for name in each.founders.values()}), lost)
    missing = [each for each in present if each.address in founders and each.address not in answering]
    if unproven := sorted(each.address for each in missing if not each.is_empty and each.address not in lost):
        flags = " ".join(f"--lost {address}" for address in sorted({*lost, *unproven}))
        raise InvalidArgument(
            f"Nothing was changed: etcd does not answer on {', '.join(unproven)}, but may still have its data.",
            hint="Mount the disk there, and run `systemctl start shardkv-etcd`. If that data is lost or damaged, run "
            f"`shardkv host rebuild-metadata {flags}` on every machine.",
        )
