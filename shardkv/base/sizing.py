"""The limits that follow the data and the machine, and the reasons for their sizes. Pure.

    limit                small node   grows to                      bounded by
    split size           1 GiB        1/64 of the largest node
    the same, of ranges  32 MiB       1/8 of the mean node          1/8 of the keyspace; the split size
    merge size           128 MiB      half of the split size
    memtables            64 MiB       1/64 of the tables            256 MiB; 1/6 of the spare memory for all sets;
                                                                    1/16 of the free disk
    block cache          64 MiB       1% of the tables, or twice    1/4 of the spare memory
                                      their filters
    rate of the scrub    1 MiB/s      a pass in three days          32 MiB/s
    open tables          256          all tables                    the descriptors that connections leave

Invariants:
  - a limit falls below its value for a small node only with less than 768 MiB of memory: see `memory_scale`;
  - a value that the user has set neither grows nor shrinks;
  - each limit is a function of the present inputs. So it also shrinks, as when another node starts on the machine.
"""

from dataclasses import dataclass
from typing import NamedTuple, Protocol

from shardkv.limits import MIB

# Shards

FIRST_SHARDS = frozendict(hash=16, range=1)
"""The shards of a new keyspace, by partition. No bounds can spread unknown keys, so ranges rely on splits."""
SPLIT_NODE_PARTS = 64
"""The setting `split_node_parts` of a new cluster. Each shard costs Python time in every batch, flush and compaction:
writes to 1,500 shards cost four times as much as those to 16. A node with 64 to 128 can still be balanced to 2%."""


def split_size(split_bytes: int, node_bytes: int, node_parts: int) -> int:
    """Return the size at which a shard is split, if the largest node has `node_bytes`. `node_parts` 0: it is fixed."""
    return max(split_bytes, node_bytes // node_parts) if node_parts else split_bytes


RANGE_SPLIT_BYTES_MIN = 32 * MIB
"""Below this size, a range shard is split only to give each node a part, or for its load."""
RANGE_NODE_PARTS = 8
"""Below 8 GiB, a node gets 8 to 16 range shards, or 40 with ascending keys. That can be balanced to 10%."""
KEYSPACE_PARTS = 8
"""A range keyspace gets 8 to 16 shards, about as many as a hash keyspace, however small it is beside the others."""
SHARED_BYTES_MIN = 8 * MIB
"""The smallest shard that is split to fill a node. Nodes look for the middle key of a shard from this size on."""
SPREAD_KEYS = 900
"""From this many keys on, each node gets a part of a range keyspace. It is an estimate, and 1,000 must suffice."""
PART_KEYS = 50
"""The fewest keys that such a split cuts off."""


def is_part(keys: int) -> bool:
    """Return whether a range shard counts as a part of its keyspace. The next estimate of a part may be lower."""
    return 2 * keys >= PART_KEYS


def range_split_size(split_bytes: int, mean_node_bytes: int, keyspace_bytes: int, *, has_grown: bool) -> int:
    """Return the size at which a range shard is split, if other shards are split at `split_bytes`.

    Such splits are cheap, because the halves share their files.
    `has_grown`: whether nodes are so large that their number of shards matters more. A keyspace then gets half as many
    parts, which merges keep at 16 shards or fewer.
    """
    parts = KEYSPACE_PARTS // 2 if has_grown else KEYSPACE_PARTS
    wanted = min(mean_node_bytes // RANGE_NODE_PARTS, keyspace_bytes // parts)
    return min(split_bytes, max(RANGE_SPLIT_BYTES_MIN, wanted))


def grown_merge_size(grown_split_bytes: int) -> int:
    """Return the total size up to which two shards are merged, once the split size has grown.

    Shards of ascending keys stop growing after their split, so only merges keep their number down. With a half, a split
    is undone only after the node has doubled, and a merge only after the shard has.
    """
    return grown_split_bytes // 2


# Memory
#
#     MiB of a node with                                  256    768
#     the interpreters of the node and its workers         64     64
#     requests: frames, replies, pages, watches            64    192    `request_bytes`
#     memtables: active, frozen, and a flush's copy        40    320    `memory_scale` of the defaults
#     block cache                                           8     64    the same
#     replication, the reserve of the cluster's traffic    16    128    the same
#     copies of the one write that is being stored         64           larger memtables have room for them

INTERPRETER_BYTES = 64 * MIB
NODE_BYTES_MIN = 256 * MIB
"""The least memory for a node with the default options."""
FULL_SCALE_BYTES = 768 * MIB
"""From here on, no budget is below its default."""
FULL_BUDGET_BYTES = 64 * MIB
"""The default of the memtables, and of the cache."""
SCALE_AT_MIN = 1 / 8
SCALE_MIN = 1 / 16
"""Still smaller memtables would save little memory, and cost many more compactions."""
LONE_FLUSH_FACTOR = 1.5
"""Only huge writes make a set of memtables this many times as large as its limit."""
REQUEST_BYTES_MIN = 40 * MIB
"""One frame of the largest default size, and small calls beside it."""


def request_bytes(memory_bytes: int, role: str) -> int:
    """Return the memory for the frames, replies, pages and watch buffers of a "node" or a "router".

    The limit `process_bytes_in_flight_max` applies too. A router leaves half of its room to the copies that it sends.
    """
    share_bytes = memory_bytes // 4 if role == "node" else (memory_bytes - INTERPRETER_BYTES) // 2
    return max(share_bytes, REQUEST_BYTES_MIN)


def socket_bytes(budget_bytes: int) -> int:
    """Return the memory for the kernel's buffers of all clients, given `request_bytes`.

    They are full only while peers are slow, or wait for room. Such calls have no copies, so they take that room.
    """
    return budget_bytes // 2


def memory_scale(memory_bytes: int) -> float:
    """Return the share of their default sizes that the memtables, caches and buffers of a node get; at most 1."""
    progress = (memory_bytes - NODE_BYTES_MIN) / (FULL_SCALE_BYTES - NODE_BYTES_MIN)
    return min(1.0, max(SCALE_MIN, SCALE_AT_MIN + (1 - SCALE_AT_MIN) * progress))


def compaction_bytes(memory_bytes: int) -> int:
    """Return the memory for the open blocks of a compaction or a scan. Only values of megabytes need that much."""
    return max(memory_bytes, NODE_BYTES_MIN) // 16


def lone_flush_bytes(memory_bytes: int) -> int:
    """Return the size from which a flush fits neither beside a compaction nor beside more writes; 0: none."""
    if memory_bytes >= 2 * NODE_BYTES_MIN:
        return 0
    return int(LONE_FLUSH_FACTOR * FULL_BUDGET_BYTES * memory_scale(memory_bytes))


def followed_bytes(memory_bytes: int) -> int:
    """Return the memory for one group from each primary. A follower usually holds two, and spills larger ones."""
    return memory_bytes // 32


PROCESS_BYTES = 192 * MIB
"""The interpreters of a node and of its two workers, and the requests in flight."""
TOP_INDEX_SHARE = 0.001
"""Memory of the open tables themselves, as a share of their size. No option limits it."""
MEMTABLE_BYTES_MAX = 256 * MIB
"""Larger memtables save few rewrites, and a start after a crash has to replay up to three sets of them."""
MEMTABLES_MEMORY_SHARE = 1 / 6
CACHE_MEMORY_SHARE = 1 / 4
"""Shares of the spare memory. The rest is left to the page cache, which holds compressed blocks and so more rows."""
MEMTABLE_DISK_SHARE = 1 / 16
"""A memtable's share of the free disk. The reserve only fits small flushes, so memtables shrink as the disk fills."""
FILTER_CACHE_FACTOR = 2
"""The cache needs this many times the size of the filters to keep them all. With small rows, that is more than 1%."""
SCRUB_PASS_S = 3 * 86_400
"""Damage should be found while backups from before it still exist."""
SCRUB_BYTES_PER_S_MAX = 32 * MIB

GROWING_OPTIONS = frozenset(("memtable_bytes_max", "block_cache_bytes", "scrub_bytes_per_s"))
"""The options of the engine that grow on a node, unless they are set."""


class Budgets(NamedTuple):
    """The values in effect for `GROWING_OPTIONS`."""

    memtable_bytes_max: int
    block_cache_bytes: int
    scrub_bytes_per_s: int


class EngineOptions(Protocol):
    """The options of the engine from which budgets are derived."""

    @property
    def memtable_bytes_max(self) -> int: ...
    @property
    def block_cache_bytes(self) -> int: ...
    @property
    def scrub_bytes_per_s(self) -> int: ...
    @property
    def frozen_memtables_max(self) -> int: ...
    @property
    def filter_bits_per_key(self) -> int: ...


@dataclass(frozen=True, slots=True)
class BudgetGrowth:
    """Which budgets of a node grow with its tables, and how fast. Only tests change the shares."""

    options: frozenset[str] = frozenset()
    memtable_share: float = 1 / 64
    """Fewer flushes mean fewer rewrites of each row. Below 4 GiB of tables, they would gain little."""
    cache_share: float = 1 / 100
    """Filters and indexes of rows with some hundred bytes then fit. Ten times as much makes a get only 30% faster."""

    def wanted(self, options: EngineOptions, table_bytes: int, rows: int) -> Budgets:
        """Return the budgets for tables of this size and number of rows, if memory were unlimited."""
        filter_bytes = rows * options.filter_bits_per_key // 8
        sizes = Budgets(
            memtable_bytes_max=min(int(table_bytes * self.memtable_share), MEMTABLE_BYTES_MAX),
            block_cache_bytes=max(int(table_bytes * self.cache_share), FILTER_CACHE_FACTOR * filter_bytes),
            scrub_bytes_per_s=min(table_bytes // SCRUB_PASS_S, SCRUB_BYTES_PER_S_MAX),
        )
        grown = {name: max(getattr(sizes, name), getattr(options, name)) for name in self.options}
        return least_budgets(options)._replace(**grown)

    def allowed(self, options: EngineOptions, table_bytes: int, rows: int, memory_bytes: int) -> Budgets:
        """Return the budgets for these tables within the memory of one node."""
        wanted = self.wanted(options, table_bytes, rows)
        if memory_bytes >= FULL_SCALE_BYTES:
            return within_memory(wanted, options, table_bytes, memory_bytes)
        scaled_bytes = int(FULL_BUDGET_BYTES * memory_scale(memory_bytes))
        names = self.options & {"memtable_bytes_max", "block_cache_bytes"}
        return wanted._replace(**{name: min(getattr(options, name), scaled_bytes) for name in names})

    def needed_bytes(self, options: EngineOptions, table_bytes: int, memory_bytes: int) -> int:
        """Return `memory_bytes` if a node fits into it, or else the next size that does. Its budgets rise with it."""
        memory_bytes = max(memory_bytes, NODE_BYTES_MIN)
        while (used := _used_bytes(self.allowed(options, 0, 0, memory_bytes), options, table_bytes)) > memory_bytes:
            memory_bytes = used + -used % (16 * MIB)
        return memory_bytes


def _memtable_sets(options: EngineOptions) -> int:
    """The active and the frozen sets, a flush worker's copy, and the quarter by which each may exceed its limit."""
    return options.frozen_memtables_max + 3


def _used_bytes(budgets: Budgets, options: EngineOptions, table_bytes: int) -> int:
    memtable_bytes = _memtable_sets(options) * budgets.memtable_bytes_max
    return PROCESS_BYTES + memtable_bytes + budgets.block_cache_bytes + int(table_bytes * TOP_INDEX_SHARE)


def least_budgets(options: EngineOptions) -> Budgets:
    """Return the budgets before any growth."""
    return Budgets(options.memtable_bytes_max, options.block_cache_bytes, options.scrub_bytes_per_s)


def within_memory(wanted: Budgets, options: EngineOptions, table_bytes: int, memory_bytes: int) -> Budgets:
    """Reduce the growth in `wanted` to what fits into the memory of one node."""
    memtable_sets = _memtable_sets(options)
    spare_bytes = max(0, memory_bytes - _used_bytes(least_budgets(options), options, table_bytes))
    memtable_bytes_max = options.memtable_bytes_max + int(spare_bytes * MEMTABLES_MEMORY_SHARE / memtable_sets)
    cache_bytes_max = options.block_cache_bytes + int(spare_bytes * CACHE_MEMORY_SHARE)
    return wanted._replace(
        memtable_bytes_max=min(wanted.memtable_bytes_max, memtable_bytes_max),
        block_cache_bytes=min(wanted.block_cache_bytes, cache_bytes_max),
    )


def within_disk(wanted: Budgets, options: EngineOptions, free_bytes: int) -> Budgets:
    """Reduce the growth in `wanted` to what can be logged and flushed with this much free disk."""
    memtable_bytes_max = max(options.memtable_bytes_max, int(free_bytes * MEMTABLE_DISK_SHARE))
    return wanted._replace(memtable_bytes_max=min(wanted.memtable_bytes_max, memtable_bytes_max))


# Descriptors

OPEN_TABLES_MAX = 1 << 18
"""Enough for 8 TB. Some systems allow a billion descriptors, though each takes kernel memory."""
SPARE_DESCRIPTORS = 1024
"""Left free by a grown limit, for connections to other nodes and for the files of moves and backups."""


def open_tables(least: int, unused_descriptors: int) -> int:
    """Return how many tables stay open, if `least` of them and all allowed connections leave this many descriptors.

    A terabyte has 32,000 tables, and a get that has to reopen its table takes half as long again.
    """
    return min(least + max(0, unused_descriptors - SPARE_DESCRIPTORS), OPEN_TABLES_MAX)
