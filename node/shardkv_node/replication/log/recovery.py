"""Reads the newest segment of a replication log, to find the position and the pending batches of each tablet.

No commit index is stored. A batch is committed if the engine has its rows or later ones; the others stay pending until
a primary commits or supersedes them. Nothing here writes a file.
"""

import os
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing

from shardkv.errors import Corruption
from shardkv_node.engine.files.vfs import Vfs
from shardkv_node.engine.log.reader import SegmentReader, check_identity
from shardkv_node.replication.log.chain import Chain, LoggedGroup
from shardkv_node.replication.log.records import MAGIC, RECORD_DECODER, Checkpoint, End, Record

DIRECTORY = "replication"
"""The place of the log in a node's directory."""
REPAIR_MARK = "REPAIRED"
"""A file in a repaired store. The positions in the log do not apply to it."""


def segment_path(directory: str, number: int) -> str:
    return os.path.join(directory, f"{number:08d}.log")


def segment_numbers(vfs: Vfs, directory: str) -> list[int]:
    """Return the numbers of all segments, ascending."""
    names = map(os.path.splitext, vfs.list(directory) if vfs.exists(directory) else [])
    return sorted(int(stem) for stem, suffix in names if suffix == ".log" and stem.isdecimal())


def open_segment(vfs: Vfs, directory: str, number: int, end: int | None = None) -> SegmentReader[Record]:
    return SegmentReader(vfs, segment_path(directory, number), decoder=RECORD_DECODER, magic=MAGIC, end=end)


def read_records(vfs: Vfs, directory: str, number: int, store_id: bytes) -> Iterator[Record]:
    """Yield the records of a segment, up to a torn tail. Raises Corruption and StoreMismatch."""
    with closing(open_segment(vfs, directory, number)) as reader:
        check_identity(reader.header, reader.path, store_id, number)
        records = (record for group in reader.groups() for record in reader.decode(group))
        first = next(records, None)
        if not isinstance(first, Checkpoint):
            raise Corruption("Damaged log", path=reader.path, offset=0, expected="a checkpoint", got="none")
        yield first
        yield from records


def replay(records: Iterable[Record], reached: dict[int, int] | None = None) -> dict[int, Chain]:
    """Return the chain of each tablet from its last checkpoint on, with all batches pending.

    The tablet may not exist: a checkpoint is written before a snapshot is installed, and stays after a drop.
    `reached` gets the highest version of each tablet. That of a replaced tablet can lie beyond its end, since the
    batches for its successor supersede its own.
    """
    reached = {} if reached is None else reached
    by_shard: dict[int, dict[int, Chain]] = defaultdict(dict)
    groups: list[LoggedGroup] = []
    for record in records:
        if isinstance(record, Checkpoint):
            for start in record.tablets:
                by_shard[start.shard][start.tablet] = Chain(start)
                reached[start.tablet] = max(start.engine_min, *start.epoch_ends.values())
        elif isinstance(record, End):
            by_shard[record.shard].pop(record.tablet, None)
        else:
            groups.append(LoggedGroup(record, 0))
            for link in record.links:
                for chain in by_shard[link.shard].values():
                    if chain.count_through(link.previous) is not None:
                        chain.append(link, groups[-1])
                        reached[chain.tablet] = max(reached[chain.tablet], record.version)
    for serial, group in enumerate(groups, -len(groups)):  # before the records of this start
        group.serial = serial
    return {tablet: chain for chains in by_shard.values() for tablet, chain in chains.items()}


def recover(records: Iterable[Record], last_version_of: Callable[[int], int | None]) -> dict[int, Chain] | None:
    """Return the chains of the tablets that exist. None: this log or that of the engine has lost its end (P20)."""
    chains, reached = {}, dict[int, int]()
    for tablet, chain in replay(records, reached).items():
        last_version = last_version_of(tablet)
        if last_version is not None:
            if is_shortened(chain.engine_min, last_version, reached[tablet]):
                return None
            skip_applied(chain, last_version)
            chains[tablet], chain.engine_min = chain, last_version
    return chains


def skip_applied(chain: Chain, last_version: int) -> None:
    """Remove the batches that the engine has. `last_version`: of the tablet or its hidden tablet, whichever is higher.

    That version lies somewhere within the last batch with rows, so it is compared with the start of each batch.
    """
    while chain.pending and chain.pending[0].link.previous.version < last_version:
        chain.commit_through(chain.pending[0].position.version)
        chain.note_applied()


def is_shortened(engine_min: int, last_version: int, log_max: int) -> bool:
    """The engine is synced before a checkpoint, and the log before the engine gets its rows."""
    return last_version < engine_min or last_version > log_max
