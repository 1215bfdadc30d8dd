"""The counter of store terms, which keeps versions and fencing numbers rising across a loss of data or a restore.

The term of a store is the upper 24 bits of its versions. It rises by one at each start, and the node registers the
result. It jumps only to a term that was *granted*, or to that of another node's rows.

Invariant: the transaction that grants a term records it in the counter, which is never lowered or deleted. So the
counter and the registrations bound every version that a node has issued, also after that node is lost.
"""

from collections.abc import Iterable

from shardkv.control.shards.meta_txn import MetaTxnBuilder
from shardkv.errors import InvalidArgument
from shardkv.topology.documents import TERM_COUNTER, CounterDocument
from shardkv.topology.view import Topology
lazy from shardkv.control.state.cluster_state import ClusterState

TERM_MAX = 2**24 - 1
TERM_GAP = 1_000
"""Terms to skip for a node that does not answer: a start that failed before its registration also takes one."""
FOREIGN_TERM_GAP = 65_536
"""Terms to skip for another cluster, since this one cannot know how many that has used."""
TERM_GAP_MIN = 4
"""A node can restart between a decision and its transaction."""


def granted_term(topology: Topology) -> int:
    """Return the highest term that was ever granted; 0: none."""
    counter = topology.counters.get(TERM_COUNTER)
    return 0 if counter is None else counter.next - 1


def highest_term(topology: Topology, reported: Iterable[int] = ()) -> int:
    """Return the highest term that is known to be granted or in use.

    Version 0.2.0 neither counted grants nor registered terms, so the shards and the number of starts count too.
    """
    registered = (max(node.term, node.incarnation) for node in topology.nodes.values())
    return max([granted_term(topology), *reported, *registered, *(each.term_min for each in topology.shards.values())])


def reported_terms(cluster: ClusterState) -> list[int]:
    return [last.report.replication.term for last in cluster.last_reports.values() if last.report is not None]


def safe_term(cluster: ClusterState) -> int:
    """Return a term above every version that the cluster has issued. Pass it to `grant_term` before it is used."""
    return skip_terms(highest_term(cluster.topology, reported_terms(cluster)), TERM_GAP)


def skip_terms(term: int, gap: int) -> int:
    """Return the term that leaves room for about `gap` unknown ones after `term`.

    The gap shrinks with the fourth power of the share of terms that remain, so that gaps do not use them up: one of
    65,536 is still 1,000 after 1,800 in a row, and there is room for more than 300,000.
    """
    return term + max(TERM_GAP_MIN, round(gap * (1 - term / TERM_MAX) ** 4))


def term_above(term: int) -> int:
    """Return a term above those of another cluster that was promoted with this one. 0: it had none, or none is left."""
    above = skip_terms(term, FOREIGN_TERM_GAP) if 0 < term < TERM_MAX else 0
    return above if above < TERM_MAX else 0


def grant_term(builder: MetaTxnBuilder, term: int) -> None:
    """Record a term in the transaction that first lets a node use it. Raises InvalidArgument if there is none left."""
    if term >= TERM_MAX:
        raise InvalidArgument(f"There are no versions left: this needs store term {term}, and the last is {TERM_MAX}.")
    builder.require_unchanged(TERM_COUNTER)
    if term > granted_term(builder.topology):
        builder.put(TERM_COUNTER, CounterDocument(term + 1))
