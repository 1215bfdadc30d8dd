"""What the status says about automatic balance: where it cannot help, is not turned on, or pauses."""

from collections import Counter
from collections.abc import Iterator

from shardkv.base.units import time_text
from shardkv.control.balance.balance_pause import PauseCheck, is_upgrading
from shardkv.control.balance.load_split import MOVING_KEYS, PASSING, WIDE_CALLS
from shardkv.control.state.balance_holds import pinned_nodes, pinned_shards
from shardkv.control.state.busy_shards import BusyShard, busy_shards
from shardkv.control.state.cluster_state import ClusterState
from shardkv.control.state.replica_status import listed
from shardkv.control.state.uneven_nodes import why_uneven
from shardkv.control.status.shard_count_advice import shard_count_advice, shard_count_notes
from shardkv.topology.remedies import Advice, Step, advice
from shardkv.topology.view import Topology


def balance_advice(cluster: ClusterState) -> Iterator[Advice]:
    if _is_undecided(cluster) and _has_much_data(cluster):
        yield _setting_advice()
    for shard in busy_shards(cluster, cluster.settings.split_busy_share):
        if shard.report.split_obstacle not in ("", PASSING):
            yield _hot_shard_advice(cluster, shard)
    yield from shard_count_advice(cluster)


def balance_notes(cluster: ClusterState) -> list[str]:
    """Return what keeps automatic balance from acting, though it is no problem by itself."""
    topology, notes = cluster.topology, [*shard_count_notes(cluster)]
    if _is_undecided(cluster) and not _has_much_data(cluster):
        notes.append(_setting_advice().text)
    nodes = [name for name in cluster.available_nodes() if name not in pinned_nodes(topology)]
    reason = PauseCheck().reason(cluster)
    if not reason and (uneven := why_uneven(cluster, cluster.loads(planned=True), nodes, cluster.profiles)):
        notes.append(uneven)
    if not cluster.settings.auto_balance:
        return notes
    if reason and _has_much_data(cluster):
        exception = "" if is_upgrading(cluster) else " It still frees disks that are nearly full."
        notes.append(f"Automatic balance rests while {reason}.{exception}")
    shards = sorted(pinned_shards(topology))
    pinned = [listed(shards)] * bool(shards) + sorted(pinned_nodes(topology))
    if pinned:
        notes.append(f"Automatic balance leaves alone {' and '.join(pinned)} until you {Step('rebalance')}.")
    return notes


def gathering_notes(topology: Topology) -> Iterator[str]:
    """Say why the primaries are spread in spite of the setting."""
    gathering = topology.gathering
    if topology.settings.gather_primaries and not gathering.is_gathered and (calm_ms := gathering.calm_ms):
        yield f"A node was busy. The primaries gather again once all nodes were calm for {time_text(calm_ms / 1000)}."


def _has_much_data(cluster: ClusterState) -> bool:
    """Whether a node has `balance_min_bytes`, counting every copy."""
    stored = Counter[str]()
    for shard in cluster.topology.shards.values():
        for name in shard.holders:
            stored[name] += cluster.bytes_of(shard.id)
            if stored[name] >= cluster.settings.balance_min_bytes:
                return True
    return False


def _is_undecided(cluster: ClusterState) -> bool:
    """Whether the cluster is from before the setting, and could use it."""
    return cluster.settings.auto_balance is None and len(cluster.available_nodes()) > 1 and not is_upgrading(cluster)


def _setting_advice() -> Advice:
    return advice(
        "Shards only move when you rebalance, since this cluster is older than the setting auto_balance. To let it ",
        ("even out size and load by itself, ", Step("enable_balance"), ". With auto_balance=false, it stays as it is."),
    )


def _hot_shard_advice(cluster: ClusterState, busy: BusyShard) -> Advice:
    shard = cluster.topology.shards[busy.report.shard]
    to_hash = f"run `shardkv keyspace set {shard.keyspace} --partition hash`"
    if not isinstance(shard.start, bytes):
        cause = "most of its requests are for one key, or for keys with one {tag}"
        remedy = "Divide the data over several keys or tags, or cache it in the application."
    elif busy.report.split_obstacle == MOVING_KEYS:
        cause = "its requests are for ascending or descending keys, which would all go to one half"
        remedy = f"Start the keys with something that varies, such as a user id, or {to_hash}."
    elif busy.report.split_obstacle == WIDE_CALLS:
        cause = "most of its calls would need both halves, as the writes of a table with indexes do"
        remedy = f"Give keys that change together one prefix, or give them one {{tag}} and {to_hash}."
    else:
        cause = "most of its requests are for one key, queue, log or {tag}, or for one short range"
        remedy = "Divide the data over several keys, queues, logs or tags, or cache it in the application."
    return Advice(
        f"Shard {shard.id} of keyspace {shard.keyspace} keeps node {busy.node} busy ({busy.busy:.0%} of its CPU time), "
        f"and no split would help: {cause}. `shardkv cluster hot --shard {shard.id}` names its hottest keys and "
        f"prefixes. {remedy}"
    )
