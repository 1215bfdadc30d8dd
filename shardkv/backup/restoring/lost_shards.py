"""`LostShards`: returns the lost parts of a keyspace as files (F8).

Each node with a copy of an affected shard gets the saved shard, in a staging of its own. A shard change, the
*ingest-behind*, then replaces the shard by a child that has the saved files under its current ones. So later writes and
deletes hide the saved rows, and no row passes through Python here.

Invariant: the transaction that commits an ingest-behind also forgets its part of the loss. So a second run continues
with what is left, wherever the shards have moved, and however they were split or merged.
"""

import hashlib
import os
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from shardkv.backup.cluster import PAUSE_MAX_S, PAUSE_MIN_S, Cluster
from shardkv.backup.location.changes_format import Versions
from shardkv.backup.location.format import SavedKeyspace, SavedShard
from shardkv.backup.location.repository import Repository
from shardkv.backup.restoring.disk_space import StagedShard, check_disk_space
from shardkv.backup.restoring.swap_checks import SEQNO_BITS
from shardkv.backup.restoring.upload import Uploader
from shardkv.backup.results import Progress
from shardkv.control.commands.restore import SCRATCH, shards_of, stagings
from shardkv.errors import DeadlineExceeded, ShardKVError, ShardUnavailable
from shardkv.topology.documents import Loss, ShardDocument, Underlay
from shardkv.topology.history import has_ended
from shardkv.topology.remedies import Step, refusal
from shardkv.topology.tokens import has_one_tag, hash_token
from shardkv.topology.view import Topology
from shardkv.wire.spans import Span, next_prefix, outside, overlap

CHANGES_MAX = 16
"""Ingest-behinds in progress at a time. Each pauses the writes to its shard for a moment."""


@dataclass(frozen=True)
class _Piece:
    """The tokens that one ingest-behind puts back: in one shard, in one saved shard, and in the same losses."""

    tokens: Span
    shard: ShardDocument
    saved: SavedShard
    terms: list[int]


@dataclass
class LostShards:
    """One run for one keyspace and one saved state."""

    cluster: Cluster
    repository: Repository
    keyspace: str
    saved: SavedKeyspace
    versions: Versions
    term: int
    """The highest term of the saved rows."""
    losses: Sequence[Loss]
    earlier: Sequence[Loss]
    """The losses whose keys the state lacks, and which an earlier state puts back next."""
    prefix: bytes
    try_anyway: bool
    _stagings: dict[tuple[str, str], str] = field(default_factory=dict)
    """By node and disk. A repair changes the disk, and may have taken saved rows."""
    _running: dict[int, _Piece] = field(default_factory=dict)
    """By the id of the child."""
    _done: list[Span] = field(default_factory=list)
    _attempts: Counter[Span] = field(default_factory=Counter)

    def put_back(self) -> None:
        """Raises DiskFull, and DeadlineExceeded or ShardUnavailable if the cluster makes no progress."""
        try:
            self._drop_stagings()  # those of a killed run
            started = progress_at = time.monotonic()
            while (found := self.cluster.retrying(self._step, self._report)) is not None:
                waiting, has_progress = found
                if has_progress:
                    progress_at = time.monotonic()
                elif time.monotonic() > progress_at + self.cluster.timeout_s:
                    raise refusal(
                        DeadlineExceeded,
                        f"Shard {waiting.id} of keyspace {self.keyspace!r} is not ready for its lost keys.",
                        ("See `shardkv cluster status`, then ", Step("restore"), " again."),
                    )
                time.sleep(min(PAUSE_MAX_S, PAUSE_MIN_S + (time.monotonic() - started) / 20))
        finally:
            try:
                with self.cluster.limit.lifted():
                    self._drop_stagings()
            except ShardKVError as error:
                warning = f"{error.message} If temporary keyspaces named restore-... remain, drop them."
                self.cluster.on_progress(Progress("copying", warning=warning))

    def _report(self, error: ShardKVError) -> None:
        self.cluster.on_progress(Progress("copying", problem=error.message))

    def _step(self) -> tuple[ShardDocument, bool] | None:
        """Start what is due. Return a shard that is left, and whether anything advances. None: all is done."""
        topology = self.cluster.topology()
        self._note_ended(topology)
        pieces = [*self._pieces(topology)]
        if not pieces:
            return None
        free = {piece.shard.id: piece for piece in reversed(pieces) if piece.shard.change is None}
        if self._upload(topology, [*free.values()]):
            return pieces[0].shard, True
        for piece in [*free.values()][: CHANGES_MAX - len(self._running)]:
            self._begin(topology, piece)
        changes = filter(None, (piece.shard.change for piece in pieces))  # the controller aborts a stuck one
        return pieces[0].shard, bool(self._running) or any(not change.paused for change in changes)

    # Which tokens

    def _note_ended(self, topology: Topology) -> None:
        for child, piece in [*self._running.items()]:
            parent = topology.shards.get(piece.shard.id)
            if parent is None or parent.change is None or child not in parent.change.children:
                del self._running[child]
                if child in topology.shards or has_ended(topology, child):
                    self._done.append(piece.tokens)

    def _pieces(self, topology: Topology) -> Iterator[_Piece]:
        """Yield what is left to do. A loss that another command has ended in the meantime needs nothing."""
        for shard in shards_of(topology, self.keyspace):
            own = overlap((shard.start, shard.stop), self._tokens_of_prefix()) if shard.losses else None
            for saved in self.saved.shards if own else ():
                spans = [*filter(None, [own and overlap(own, (saved.start, saved.stop))])]
                for done in self._done if spans else ():
                    spans = [left for span in spans for left in outside(span, done)]
                for tokens in (each for span in spans for each in _cut_at(span, [*self.losses, *shard.losses])):
                    terms = [loss.term for loss in self.losses if loss.overlaps(*tokens)]
                    if terms and shard.awaits_keys(tokens, min(terms)):
                        yield _Piece(tokens, shard, saved, terms)

    def _tokens_of_prefix(self) -> Span:
        stop = next_prefix(self.prefix)
        if self.saved.partition == "range":
            return self.prefix, stop
        return (0, None) if not has_one_tag(self.prefix, stop) else (token := hash_token(self.prefix), token + 1)

    # The saved files

    @property
    def _stem(self) -> str:
        """Starts the target of each staging. Nothing is ever swapped in under that name."""
        return f"restore-lost-{hashlib.sha256(self.keyspace.encode()).hexdigest()[:12]}-"

    def _staged(self, topology: Topology, node: str) -> dict[Any, ShardDocument] | None:
        """Return the shards of a node's staging by their starts. None: it has none that can be trusted."""
        name = self._stagings.get((node, topology.nodes[node].disk), "")
        document, shards = topology.keyspace_documents.get(name), shards_of(topology, name)
        if document is None or document.dropped or any(shard.node != node or shard.term_min for shard in shards):
            return None
        return {shard.start: shard for shard in shards}

    def _upload(self, topology: Topology, pieces: list[_Piece]) -> bool:
        """Bring the saved shards to the in-sync replicas. Return False if they all have them."""
        needed: dict[str, dict[Any, SavedShard]] = defaultdict(dict)
        for piece in pieces:
            for node in piece.shard.isr:
                staged = (self._staged(topology, node) or {}).get(piece.saved.start)
                if staged is None or staged.awaits_upload:
                    needed[node][piece.saved.start] = piece.saved
        if not needed:
            return False
        for node, saved in needed.items():
            self._stage(topology, node, [*saved.values()])
        topology, due = self.cluster.topology(), list[StagedShard]()
        for node, saved in needed.items():
            shards = self._staged(topology, node) or {}
            if not shards.keys() >= saved.keys():
                raise ShardUnavailable(f"Node {node} is not ready for the saved files.")
            due += [StagedShard(shards[start], each, 1, needs_upload=True) for start, each in saved.items()]
        check_disk_space(self.cluster, self.repository, topology, due, only_warns=self.try_anyway)
        uploader = Uploader(self.cluster, self.repository, topology, self._note_installed)
        uploader.run({each.document.id: each.saved for each in due})
        return True

    def _stage(self, topology: Topology, node: str, shards: list[SavedShard]) -> None:
        identity = node, topology.nodes[node].disk
        if self._staged(topology, node) is None:
            self._stagings[identity] = f"restore-{os.urandom(4).hex()}"
            self.cluster.change(
                "restore_begin",
                staging=self._stagings[identity],
                target=self._stem + hashlib.sha256(node.encode()).hexdigest()[:12],
                source=f"lost{SCRATCH}",
                partition=self.saved.partition,
                shards=0,
                replicas=1,
                term=self.term,
            )
        for shard in shards:  # one at a time, since bounds can be long keys
            self.cluster.change(
                "restore_place",
                staging=self._stagings[identity],
                bounds=[(shard.start, shard.stop)],
                node=node,
                losses=[loss for loss in self.earlier if loss.overlaps(shard.start, shard.stop)],
            )

    def _note_installed(self, installed: list[ShardDocument]) -> None:
        for shard in installed:
            self.cluster.change("restore_loaded", staging=shard.keyspace, shards=[(shard.id, shard.node)])

    def _drop_stagings(self) -> None:
        """Drop the staging keyspaces without waiting: a drop needs every node, and the lost one may never answer."""
        for keyspace, restoring in [*stagings(self.cluster.topology())]:
            if restoring.target.startswith(self._stem):
                self.cluster.change("drop_keyspace", name=keyspace.name)

    # The ingest-behind

    def _begin(self, topology: Topology, piece: _Piece) -> None:
        shard, tokens = piece.shard, piece.tokens
        if self._attempts[tokens] >= topology.settings.attempts_max:
            raise refusal(
                ShardUnavailable,
                f"Shard {shard.id} of keyspace {self.keyspace!r} did not take its lost keys. {shard.problem}",
                ("See `shardkv cluster status`, then ", Step("restore"), " again."),
            )
        last_before_loss = (min(piece.terms) << SEQNO_BITS) - 1
        starts = [tokens[0], *self.versions.starts[self.versions.within(tokens)][1:]]
        underlay = Underlay(
            tokens=tokens,
            sources={node: (self._staged(topology, node) or {})[piece.saved.start].id for node in shard.isr},
            versions=[(start, min(self.versions.at(start), last_before_loss)) for start in starts],
            terms=piece.terms,
            keys=(self.prefix, next_prefix(self.prefix)),
            earlier=[loss.within(span) for loss in self.earlier if (span := overlap(loss.tokens, tokens))],
            term_min=self.term + 1,
            attempt=self._attempts[tokens] + 1,
        )
        reply = self.cluster.change("restore_underlay", shard=shard.id, change=os.urandom(8).hex(), underlay=underlay)
        if child := reply["child"]:
            self._running[child] = piece
            self._attempts[tokens] += 1


def _cut_at(span: Span, losses: Sequence[Loss]) -> list[Span]:
    """Cut a span at the bounds of these losses."""
    bounds: set[Any] = {at for loss in losses for at in loss.tokens if at is not None}
    starts = [span[0], *sorted(at for at in bounds if span[0] < at and (span[1] is None or at < span[1]))]
    return [*zip(starts, [*starts[1:], span[1]], strict=True)]
