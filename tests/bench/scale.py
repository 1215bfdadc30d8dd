"""How the costs of scans and batches grow with the number of nodes."""

import random
from collections.abc import Callable, Iterator

from shardkv import Client
from tests.bench.figures import Effort, repeat, spread, table
from tests.bench.replica_worlds import TIMEOUT_S, VALUE
from tests.bench.stores import networked

NODES = (3, 6, 12, 24)
SHARDS_PER_NODE = 8
GROUPS = 200
"""Each is a tag in the hash keyspace, and a prefix in the range keyspace."""
ROWS = {b"{%03d}:%02d" % (group, row): VALUE for group in range(GROUPS) for row in range(20)}
SCAN_ROWS, BATCH_ROWS = 10, 100
TURN_S = 1


def works_of(hashed: Client, ranged: Client) -> dict[str, Callable[[], object]]:
    def scan(db, argument):
        bound = b"{%03d}" % random.randrange(GROUPS)
        assert len(list(db.scan(**{argument: bound}, limit=SCAN_ROWS))) == SCAN_ROWS

    wide = dict(random.sample([*ROWS.items()], BATCH_ROWS))
    tagged = {b"{batch}:%d" % row: VALUE for row in range(BATCH_ROWS)}
    return {
        "scan of all shards": lambda: scan(hashed, "start"),
        "scan within a `{tag}`": lambda: scan(hashed, "prefix"),
        "scan in a range keyspace": lambda: scan(ranged, "prefix"),
        "`get_many`": lambda: hashed.get_many([*wide]),
        "`put_many`": lambda: hashed.put_many(wide),
        "`put_many` within a `{tag}`": lambda: hashed.put_many(tagged),
    }


def costs_ms(nodes: int, effort: Effort) -> dict[str, list[float]]:
    def turn(work: Callable[[], object]) -> float:
        before_s = cluster.cpu_s()
        calls, elapsed_s = repeat(work, seconds)
        return 1000 * (cluster.cpu_s() - before_s - idle_share * elapsed_s) / calls

    seconds = TURN_S * effort.scale
    with (
        networked(nodes, shards=SHARDS_PER_NODE * nodes) as cluster,
        Client(cluster.address, timeout=TIMEOUT_S) as hashed,
        Client(cluster.address, timeout=TIMEOUT_S, keyspace="ranged") as ranged,
    ):
        split_at = [b"{%03d}" % (GROUPS * number // nodes) for number in range(1, nodes)]
        cluster.admin.create_keyspace("ranged", partition="range", split_at=split_at)
        cluster.admin.grant("bench", "write", keyspace="ranged")
        cluster.admin.wait_ready(timeout=TIMEOUT_S)
        hashed.put_many(ROWS)
        ranged.put_many(ROWS)
        cluster.admin.compact()
        idle_share = min(cluster.core_share(seconds) for _ in range(3))
        works = works_of(hashed, ranged)
        costs = {}
        for title, work in works.items():  # writes come last, so that no flush falls into the turn of a read
            repeat(work, seconds)  # opens the connections
            (costs[title],) = effort.turns(turn, [work])
    return costs


def fan_out(effort: Effort) -> Iterator[str]:
    yield f"""All nodes run on one machine, with three replicas, TLS and a login. One caller scans {SCAN_ROWS} rows, or
        sends batches of {BATCH_ROWS} keys. A figure counts all servers, less what they use while idle."""
    sizes = [nodes for nodes in NODES if nodes <= effort.scaled(NODES[-1], least=NODES[0])]
    columns = [costs_ms(nodes, effort) for nodes in sizes]
    rows = [[title, *(spread(column[title]) for column in columns)] for title in columns[0]]
    yield table(["ms of CPU time per call", *(f"{nodes} nodes" for nodes in sizes)], rows)
