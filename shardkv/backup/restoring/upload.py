"""Sends the shards of a backup to the nodes that await them."""

from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, suppress
from functools import partial

import google_crc32c

from shardkv.backup.cluster import RETRIED, Cluster, NodeLink
from shardkv.backup.location.changes_format import LENGTH_BYTES
from shardkv.backup.location.format import SavedShard
from shardkv.backup.location.repository import Repository
from shardkv.backup.restoring.clipped_dump import clipped_dump
from shardkv.backup.restoring.replay import ReplayedShard
from shardkv.backup.transfer import Transfer
from shardkv.errors import DiskFull
from shardkv.topology.documents import SHARDS, ShardDocument
from shardkv.topology.view import Topology
from shardkv.wire.backup import DUMP, BackupPiece, RestoreBegin, RestoreWrite
from shardkv.wire.messages import Op, decode_any

LINKS_PER_NODE = 2
"""One can send while the node syncs for the other."""
INSTALL_BYTES_S_MIN = 1_000_000


def dump_of(repository: Repository, saved: SavedShard) -> Iterable[bytes]:
    """Return the chunks of a shard's dump, with the changes that were replayed on top of it."""
    chunks = repository.read(saved.dump) if saved.dump is not None else ()
    if not isinstance(saved, ReplayedShard):
        return chunks
    if dropped := [(drop.start, drop.stop) for drop in saved.later.drops]:
        chunks = clipped_dump(frames_of(chunks), dropped)
    return saved.later.after(chunks)


def frames_of(dump: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the compressed slices of a dump."""
    unread = bytearray()
    for chunk in dump:
        unread += chunk
        while len(unread) >= (end := LENGTH_BYTES + int.from_bytes(unread[:LENGTH_BYTES], "big")):
            yield bytes(unread[LENGTH_BYTES:end])
            del unread[:end]


def is_installed(cluster: Cluster, topology: Topology, number: int, saved: SavedShard) -> bool:
    """Return whether an earlier attempt may have installed a shard. The topology shows that a little later."""
    request = RestoreBegin(number, topology.revision_of(f"{SHARDS}{number}"), saved.layout, 0)
    try:
        with closing(cluster.link(topology, topology.shards[number].node)) as link:
            return not decode_any(link.call(Op.RESTORE_BEGIN, request))
    except DiskFull:
        return False
    except RETRIED:
        return True


class Uploader:
    """One attempt. A shard that an earlier one installed is not sent again.

    `on_installed` gets the finished shards while the others are still uploaded, so that their replicas can start.
    """

    def __init__(
        self,
        cluster: Cluster,
        repository: Repository,
        topology: Topology,
        on_installed: Callable[[list[ShardDocument]], None],
    ) -> None:
        self._cluster = cluster
        self._repository = repository
        self._topology = topology
        self._transfer = Transfer("copying", cluster.on_progress, cluster.rate_bytes_s)
        self._transfer.keep_alive.append(self._try_to_report)
        self._on_installed = on_installed
        self._unreported: list[ShardDocument] = []

    def run(self, shards: dict[int, SavedShard]) -> None:
        """Install these shards, by their new ids."""
        queues: dict[str, deque[tuple[int, SavedShard]]] = defaultdict(deque)
        for number, saved in shards.items():
            queues[self._topology.shards[number].node].append((number, saved))
            self._transfer.expect(saved.size)
        self._transfer.run([partial(self._work, node, queue) for node, queue in queues.items()] * LINKS_PER_NODE)
        self._report()

    def _try_to_report(self) -> None:
        with suppress(*RETRIED):  # the uploads do not need the metadata
            self._report()

    def _report(self) -> None:
        if shards := self._unreported.copy():  # the workers keep appending
            self._on_installed(shards)
            del self._unreported[: len(shards)]

    def _work(self, node: str, queue: deque[tuple[int, SavedShard]]) -> None:
        with closing(self._cluster.link(self._topology, node)) as link:
            self._transfer.keep_alive.append(link.keep_alive)
            while True:
                try:
                    number, saved = queue.popleft()
                except IndexError:
                    return
                self._upload(link, number, saved)
                self._unreported.append(self._topology.shards[number])

    def _upload(self, link: NodeLink, number: int, saved: SavedShard) -> None:
        request = RestoreBegin(number, self._topology.revision_of(f"{SHARDS}{number}"), saved.layout, saved.size)
        piece_bytes = decode_any(link.call(Op.RESTORE_BEGIN, request))
        if not piece_bytes:
            self._transfer.expect(-saved.size)
            return
        files = {
            DUMP: dump_of(self._repository, saved),
            **{file.name.rpartition("/")[2]: self._repository.read(file) for file in saved.tables},
        }
        writes = (RestoreWrite(name, each) for name, file in files.items() for each in self._pieces(file, piece_bytes))
        if self._repository.objects.may_stall:  # only a link without an unanswered call can be kept alive
            for write in writes:
                link.call(Op.RESTORE_WRITE, write)
        else:
            link.send(Op.RESTORE_WRITE, next(writes))
            for write in writes:  # the next piece is read while the node writes the last one
                link.receive()
                link.send(Op.RESTORE_WRITE, write)
            link.receive()
        link.call(Op.RESTORE_INSTALL, timeout_s=self._cluster.timeout_s + saved.size / INSTALL_BYTES_S_MIN)

    def _pieces(self, chunks: Iterable[bytes], size: int) -> Iterator[BackupPiece]:
        """The last piece, without which the node does not use the file, follows the check of its SHA-256."""
        crc32c = 0
        for chunk in chunks:
            self._transfer.count(len(chunk))
            crc32c = google_crc32c.extend(crc32c, chunk)
            for start in range(0, len(chunk), size):
                yield BackupPiece(chunk[start : start + size], None)
        yield BackupPiece(b"", crc32c)
