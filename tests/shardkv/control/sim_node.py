"""A simulated node: tablets as dictionaries, and the loop that carries out what the real `duties` and `changes` say.

Its data is small, but has what makes moving hard: versions, tombstones that are collected at some time, deduplication
records, writes that are logged but not yet applied, a tail with an end, syncs that take time, and a crash that keeps
what was synced and perhaps some of the rest.

A move here takes the real steps through the documents, but its target catches up in one message, while the shard is
held. tests/node/replication simulates the protocol that does this while the shard is served.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from shardkv.control import changes, node_steps, replicas
from shardkv.control.node_report import ChangeReport, NodeReport, ShardReport
from shardkv.control.node_steps import (
    Abort,
    Adopt,
    Create,
    Drop,
    Fence,
    JoinChange,
    Replicate,
    ReportMissing,
    Serve,
    Unfence,
    is_newest_directory,
    label_on,
    owned_label,
    parse_label,
)
from shardkv.topology.documents import FEATURES, NODES, Change, NodeDocument, encode_document
from shardkv.topology.tokens import TOKEN_OF
from shardkv.wire.messages import MetaCompare, MetaPut, MetaTxn, MetaTxnReply
from tests.shardkv.control.sim_world import Broken, Process, World

TAIL_MAX = 6
FENCE_ABORT_S = 2.0
Token = tuple[str, int]


@dataclass(frozen=True)
class Entry:
    """One write as it stands in a log."""

    seq: int
    key: bytes
    value: str | None
    token: Token
    result: Any


@dataclass
class Tablet:
    """Cells are (seq, value), None for a tombstone."""

    cells: dict[bytes, tuple[int, str | None]] = field(default_factory=dict)
    tokens: dict[Token, Any] = field(default_factory=dict)
    seq: int = 0
    tail: list[Entry] = field(default_factory=list)
    pending: list[tuple[bytes, str | None, Token, str, int]] = field(default_factory=list)
    """Logged, not synced yet: (key, value, token, client, request)."""
    saved: tuple[dict[bytes, tuple[int, str | None]], dict[Token, Any], int] = field(
        default_factory=lambda: ({}, {}, 0)
    )

    def apply(self, entry: Entry) -> None:
        self.cells[entry.key] = (entry.seq, entry.value)
        self.tokens[entry.token] = entry.result
        self.seq = max(self.seq, entry.seq)
        self.tail.append(entry)
        del self.tail[:-TAIL_MAX]

    def value(self, key: bytes) -> str | None:
        return self.cells.get(key, (0, None))[1]

    def write(self, key: bytes, value: str | None, token: Token) -> Entry:
        result = True if value is not None else self.value(key) is not None
        entry = Entry(self.seq + 1, key, value, token, result)
        self.apply(entry)
        return entry

    def sync(self) -> None:
        self.saved = (dict(self.cells), dict(self.tokens), self.seq)

    def crash(self, *, keep: bool) -> None:
        """What was not synced survives only if the disk happened to have it."""
        if not keep:
            cells, tokens, self.seq = self.saved
            self.cells, self.tokens = dict(cells), dict(tokens)
        self.pending, self.tail = [], []
        self.sync()

    def collect(self) -> None:
        """Tombstones reach the bottom and go."""
        for cells in (self.cells, self.saved[0]):
            for key in [key for key, (_, value) in cells.items() if value is None]:
                del cells[key]

    def since(self, seq: int) -> list[Entry] | None:
        """The entries after `seq`; None when the tail does not reach back so far."""
        if seq >= self.seq:
            return []
        found = [entry for entry in self.tail if entry.seq > seq]
        return found if found and found[0].seq == seq + 1 else None


@dataclass
class Disk:
    """What survives a kill."""

    start_ids: list[str] = field(default_factory=list)
    tablets: dict[bytes, Tablet] = field(default_factory=dict)
    fences: set[Fence] = field(default_factory=set)
    seen: int = 0


class Node(Process):
    """`boot` registers and follows the topology; `request` and `scan` are what clients send."""

    def __init__(self, world: World, name: str) -> None:
        super().__init__(world, name)
        self.disk = Disk()
        self.missing: list[ReportMissing] = []
        self.refuses_to_start = False
        self.reports_to: list[Process] = []
        self._reset()

    def _reset(self) -> None:
        self.incarnation = 0
        self.registered = False
        self.serving: dict[int, Serve] = {}
        self.fencing: dict[Fence, float] = {}
        """Fences of this life, from the moment they are asked for."""
        self.works: dict[str, JoinChange] = {}
        self.workers: dict[str, Worker] = {}
        self._served_once: dict[int, bytes] = {}
        self._aborting: list[Abort] = []

    # Life

    def boot(self) -> None:
        self.start_id = f"{self.world.rng.getrandbits(64):016x}"
        self.disk.start_ids.append(self.start_id)
        self.world.step("start", self)
        self._reset()
        if "read-first" in self.world.removed:
            for label in self.disk.tablets:
                found = parse_label(label)
                if found is not None and not found.is_staging:
                    self.serving[found.shard] = Serve(found.shard, found.since, label)
            self._owners_changed()
        self._register()
        self.later(0.05, self._tick)
        self.later(self.world.rng.uniform(0, 0.2), self._report)

    def crashed(self) -> None:
        rng = self.world.rng
        for label in sorted(self.disk.tablets):
            tablet = self.disk.tablets[label]
            reached = rng.randrange(len(tablet.pending) + 1)
            for key, value, token, _, _ in tablet.pending[:reached]:
                tablet.write(key, value, token)
                tablet.sync()
            tablet.crash(keep=rng.random() < 0.5)
        self.serving = {}

    def _register(self) -> None:
        """Compare-and-set on the document of the last start, if that was a start of this directory."""
        known = self.view.nodes.get(self.name)
        if self._is_registered():
            return
        if not is_newest_directory(known, "", self.disk.start_ids) and "no-old-directory" not in self.world.removed:
            self.refuses_to_start = True
            self.kill()
            return
        if self.view.revision:
            self.incarnation = known.incarnation + 1 if known is not None else 1
            document = NodeDocument(
                self.name, "", self.incarnation, f"{self.name}:1", 1, start_id=self.start_id, features=FEATURES
            )
            key = f"{NODES}{self.name}"
            put = MetaPut(key, encode_document(document))
            self.transact(MetaTxn([MetaCompare(key, self.view.revision_of(key))], [put]))
        self.later(self.world.rng.uniform(0.05, 0.2), self._register)

    def _is_registered(self) -> bool:
        """Whether the view has this very start."""
        known = self.view.nodes.get(self.name)
        return known is not None and known.start_id == self.start_id

    def _note_registered(self) -> None:
        self.registered = True
        self.incarnation = self.view.nodes[self.name].incarnation
        self.disk.start_ids = [self.start_id]
        self.world.step("registered", self)

    def on_view(self) -> None:
        if self._is_registered():
            if not self.registered:
                self._note_registered()
            self._carry_out()
        elif self.registered:
            self.kill()

    def _tick(self) -> None:
        """Send again what may have been lost, and look after fences."""
        for step in self._aborting:
            self._abort(step.shard, step.change, step.problem)
        for fence, since in list(self.fencing.items()):
            if self.world.now - since > FENCE_ABORT_S:
                self._abort(fence.shard, fence.change, f"The fence stood for {FENCE_ABORT_S} s.")
            if self.world.now - since > 1.0 and "fence-stays" in self.world.removed:
                self.fencing.pop(fence, None)
                self.disk.fences.discard(fence)
                self._carry_out()
        for worker in list(self.workers.values()):
            worker.advance()
        for tablet in self.disk.tablets.values():
            if self.world.rng.random() < 0.06:
                tablet.collect()
        busy = self.workers or self.fencing or self._aborting
        self.later(self.world.rng.uniform(0.005, 0.02) if busy else 0.05, self._tick)

    def _abort(self, shard: int, change: str, problem: str) -> None:
        txn = changes.abort(self.view, shard, change, problem)
        if txn is not None:
            self.transact(txn)

    # Duties

    def _duties(self) -> list[node_steps.Step] | None:
        if self.view.nodes.get(self.name) is None:
            return None
        fences = sorted({*self.disk.fences, *self.fencing})
        labels = list(self.disk.tablets)
        return node_steps.required_steps(
            self.name, self.incarnation, self.view, labels, fences, revision_seen=self.disk.seen
        )

    def _carry_out(self) -> None:
        steps = self._duties()
        if steps is None:
            return
        serving = {step.shard: step for step in steps if isinstance(step, Serve)}
        for step in steps:
            if isinstance(step, Replicate) and self._may_lead(shard := self.view.shards[step.shard]):
                serving[shard.id] = Serve(shard.id, shard.epoch, step.label)
        self.serving = {shard: step for shard, step in self.serving.items() if serving.get(shard) == step}
        self.works = {step.change.id: step for step in steps if isinstance(step, JoinChange)}
        for change in [change for change in self.workers if change not in self.works]:
            del self.workers[change]
        self._aborting = [step for step in steps if isinstance(step, Abort)]
        self.missing = [step for step in steps if isinstance(step, ReportMissing)]
        for step in steps:
            self._carry_out_one(step)
        for fence in self.fencing:
            if fence.shard in self.view.shards and self.view.shards[fence.shard].change is None:
                raise Broken(f"{self.name} keeps {fence} after the end of its change")
        self.serving = serving
        self._served_once |= {shard: step.label for shard, step in serving.items()}
        self._owners_changed()
        for work in self.works.values():
            if work.role != "target" and work.change.id not in self.workers:
                self.workers[work.change.id] = (Mover if work.role == "source" else Maker)(self, work)

    def _may_lead(self, shard) -> bool:
        is_held = any((fence.shard, fence.epoch) == (shard.id, shard.epoch) for fence in self.fencing)
        return (shard.node, shard.incarnation) == (self.name, self.incarnation) and not is_held

    def _carry_out_one(self, step: node_steps.Step) -> None:
        disk, kind = self.disk, type(step).__name__.lower()
        if isinstance(step, Create | Adopt | Drop | Unfence):
            self.world.step(f"before {kind}", self)
        match step:
            case Create(label):
                disk.tablets[label] = Tablet()
            case Adopt(staging, label):
                disk.tablets[label] = disk.tablets.pop(staging)
            case Drop(label, _):
                del disk.tablets[label]
            case Unfence(fence):
                disk.fences.discard(fence)
                self.fencing.pop(fence, None)
            case Abort(shard, change, problem):
                self._abort(shard, change, problem)
        if isinstance(step, Create | Adopt | Drop | Unfence):
            disk.seen = max(disk.seen, self.view.revision if "forward" not in self.world.removed else 0)
            self.world.step(f"after {kind}", self)

    def _owners_changed(self) -> None:
        """The one thing that must never be: two nodes that serve one token."""
        intervals = self.world.intervals
        for other in self.world.processes.values():
            if isinstance(other, Node) and other is not self and other.up:
                for theirs in other.serving.keys() & intervals.keys():
                    for own in self.serving.keys() & intervals.keys():
                        (start, stop), (start_too, stop_too) = intervals[own], intervals[theirs]
                        if start < stop_too and start_too < stop:
                            raise Broken(f"{self.name} serves shard {own} and {other.name} shard {theirs}")

    # Requests

    def request(self, client: Any, number: int, shard: int, epoch: int, key: bytes, value: Any, token: Token) -> None:
        """`value`: ... for a read, None for a delete. Refused or answered, sooner or later or never."""
        tablet = self._tablet_for(shard, epoch, read=value is ...)
        if tablet is None:
            self.world.send(self.name, client.name, client.refused, number)
        elif value is ...:
            self.world.send(self.name, client.name, client.answered, number, tablet.value(key))
        elif token in tablet.tokens:
            self.world.send(self.name, client.name, client.answered, number, tablet.tokens[token])
        elif all(each[2] != token for each in tablet.pending):
            tablet.pending.append((key, value, token, client, number))
            self.later(self.world.disk_s(), self._settle, tablet)

    def _settle(self, tablet: Tablet) -> None:
        """The oldest write that waits for its sync is applied and acknowledged."""
        if tablet.pending:
            key, value, token, client, number = tablet.pending.pop(0)
            entry = tablet.write(key, value, token)
            tablet.sync()
            self.world.send(self.name, client.name, client.answered, number, entry.result)

    def _tablet_for(self, shard: int, epoch: int, *, read: bool) -> Tablet | None:
        serve = self.serving.get(shard)
        if serve is not None and (serve.epoch == epoch or "read-first" in self.world.removed):
            return self.disk.tablets.get(serve.label)
        if read and "fence-reads" in self.world.removed and any(f.shard == shard for f in self.fencing):
            return self.disk.tablets.get(self._served_once.get(shard, b""))
        return None

    def scan(self, client: Any, number: int, shard: int, epoch: int) -> None:
        """A page: all of a shard."""
        tablet = self._tablet_for(shard, epoch, read=True)
        if tablet is None:
            self.world.send(self.name, client.name, client.refused, number)
        else:
            rows = {key: value for key, (_, value) in tablet.cells.items() if value is not None}
            self.world.send(self.name, client.name, client.answered, number, rows)

    # Changes

    def own_tablet(self, shard: int) -> Tablet | None:
        """Of a shard that the view gives to this node, served or fenced."""
        document = self.view.shards.get(shard)
        if document is None or document.node != self.name:
            return None
        return self.disk.tablets.get(owned_label(shard, document.owned_since))

    def disk_fences(self) -> set[Fence]:
        return set(self.fencing) if "fence-durable" in self.world.removed else self.disk.fences

    def _has_drained(self, tablet: Tablet) -> bool:
        return not tablet.pending or "fence-drains" in self.world.removed

    def fence(self, shard: int, change: str) -> Fence | None:
        """Refuse the shard from now on; on disk a while later, except in a move. None: the change is not under way."""
        document = self.view.shards.get(shard)
        if document is None or document.node != self.name or document.change is None or document.change.id != change:
            return None
        fence = Fence(shard, document.epoch, change)
        if fence not in self.fencing:
            self.fencing[fence] = self.world.now
            self.serving.pop(shard, None)
            if not document.replicated:
                self.later(self.world.disk_s(), self._fence_synced, fence)
        return fence

    def _fence_synced(self, fence: Fence) -> None:
        if fence in self.fencing and "fence-durable" not in self.world.removed:
            self.world.step("before fence", self)
            self.disk.fences.add(fence)
            self.world.step("after fence", self)

    def install(self, mover: Mover, cells, tokens, seq) -> None:
        """As the target of a move: store the shard, and confirm it."""
        work = self.works.get(mover.change.id)
        if work is None:
            return
        label = label_on(self.name, self.view.shards[work.shards[0]])
        if label not in self.disk.tablets:
            self.world.step("before snapshot", self)
            self.disk.tablets[label] = tablet = Tablet(dict(cells), dict(tokens), seq)
            if "synced-first" not in self.world.removed:
                tablet.sync()
            self.world.step("after snapshot", self)
        if "commit-confirmed" in self.world.removed:
            self.serving[work.shards[0]] = Serve(work.shards[0], work.epochs[0] + 1, label)
            self._owners_changed()
        self.world.send(self.name, work.source, mover.on_installed)

    # Reports

    def _report(self) -> None:
        shards = [
            ShardReport(serve.shard, 100 * len(self.disk.tablets[serve.label].cells), 1.0, self._middle(serve))
            for serve in self.serving.values()
            if serve.label in self.disk.tablets
        ]
        parsed = [parse_label(label) for label in self.disk.tablets]
        kept = [label.shard for label in parsed if label and not label.is_staging and label.shard not in self.serving]
        underway = [worker.report() for worker in self.workers.values()]
        report = NodeReport(self.name, self.incarnation, self.view.revision, shards, underway, kept)
        for controller in self.reports_to:
            hear: Callable[..., None] = controller.hear  # type: ignore[attr-defined]
            self.world.send(self.name, controller.name, hear, report)
        self.later(self.world.rng.uniform(0.1, 0.3), self._report)

    def _middle(self, serve: Serve) -> Any:
        document = self.view.shards.get(serve.shard)
        if document is None or document.keyspace not in self.view.keyspaces:
            return None
        token = TOKEN_OF[self.view.keyspaces[document.keyspace].partition]
        tokens = sorted(token(key) for key in self.disk.tablets[serve.label].cells)
        return tokens[len(tokens) // 2] if len(tokens) > 1 else None


class Worker:
    """What a node does for one change, as long as the change is under way in this life."""

    def __init__(self, node: Node, work: JoinChange) -> None:
        self.node = node
        self.world = node.world
        self.change: Change = work.change
        self.work = work
        self.phase = "begin"
        self._txn: MetaTxn | None = None
        self._sent_at = 0.0
        self._refused_at = 0
        self.progress = 0

    def advance(self) -> None:
        """Do, or ask for, the next thing. Called again and again."""

    def report(self) -> ChangeReport:
        return ChangeReport(self.change.id, self.work.shards[0], self.phase, self.progress)

    @property
    def paused(self) -> bool:
        work = self.node.works.get(self.change.id)
        return work is not None and work.change.paused

    def staging(self, number: int = 0) -> Tablet | None:
        return self.node.disk.tablets.get(self.work.stagings[number])

    def sync_then_commit(self) -> None:
        self.phase = "sync"
        if "synced-first" in self.world.removed:
            self._synced()
        else:
            self.node.later(self.world.disk_s(), self._synced)

    def _synced(self) -> None:
        if self.node.workers.get(self.change.id) is not self or self.phase != "sync":
            return
        if "synced-first" not in self.world.removed:
            for label in self.work.stagings:
                self.node.disk.tablets[label].sync()
        self.world.step("synced", self.node)
        self.phase = "commit"
        self.commit()

    def commit(self) -> None:
        """Send it; send it again when there was no answer; build it anew when the view moved on."""
        if self.world.now - self._sent_at < 0.3 and self._txn is not None:
            return
        if self._txn is not None and self._refused_at and self.node.view.revision < self._refused_at:
            return
        if self._txn is None or self._refused_at:
            self._txn = changes.commit(self.node.view, self.work.shards[0], self.change.id)
            self._refused_at = 0
        if self._txn is None:
            return
        first = not self._sent_at
        self._sent_at = self.world.now
        if first:
            self.world.step("before commit", self.node)
        self.node.transact(self._txn, self._answered)
        if first:
            self.world.step("commit sent", self.node)

    def _answered(self, reply: MetaTxnReply) -> None:
        if not reply.applied:
            self._refused_at = max(reply.revision, 1)
        else:
            self.world.step("commit answered", self.node)


class Mover(Worker):
    """The source of a move."""

    def advance(self) -> None:
        node, shard = self.node, self.node.view.shards[self.work.shards[0]]
        tablet, target = node.own_tablet(shard.id), self.world.processes[self.change.target]
        if tablet is None or shard.incarnation != node.incarnation:
            return
        if self.phase == "begin" and not self.paused and node.fence(shard.id, self.change.id):
            self.phase = "fence"
            self.world.step("held", node)
        elif self.phase == "fence" and node._has_drained(tablet):
            tokens = {} if "whole-data" in self.world.removed else dict(tablet.tokens)
            self.world.send(node.name, target.name, target.install, self, dict(tablet.cells), tokens, tablet.seq)
        elif self.phase == "commit" and target.name in shard.isr:
            self.commit()
        elif self.phase == "commit":
            builder = changes.TransactionBuilder(node.view)
            builder.put_shard(replicas.with_isr(shard, shard.holders))
            node.transact(builder.txn())

    def on_installed(self) -> None:
        self.phase = "commit"


class Maker(Worker):
    """The owner of a split or merge."""

    def __init__(self, node: Node, work: JoinChange) -> None:
        super().__init__(node, work)
        self._seqs: list[int] = []
        self._fences: list[Fence] = []
        self._rests_until = 0.0
        self._token = TOKEN_OF[node.view.keyspaces[node.view.shards[work.shards[0]].keyspace].partition]

    def advance(self) -> None:
        sources = self._sources()
        if sources is None or self.phase == "sync" or self.world.now < self._rests_until:
            return
        if self.phase == "commit":
            self.commit()
            if "resolved-by-txn" in self.world.removed and self.world.now - self._sent_at > 0.15:
                self._believe_a_read()
        elif self.phase == "begin" and not self.paused:
            self._pin(sources)
        elif self.phase == "follow" and self._follow(sources) and not self.paused:
            self._fence()
        elif self.phase == "fence":
            self._finish(sources)
        self.progress += 1

    def _sources(self) -> list[Tablet] | None:
        found = [self.node.own_tablet(shard) for shard in self.work.shards]
        present = [tablet for tablet in found if tablet is not None]
        return present if len(present) == len(found) else None

    def _pin(self, sources: list[Tablet]) -> None:
        self.world.step("before staging", self.node)
        for number, label in enumerate(self.work.stagings):
            made = Tablet(seq=max(source.seq for source in sources))
            for source in sources:
                made.cells |= {key: cell for key, cell in source.cells.items() if self._child_of(key) == number}
                made.tokens |= source.tokens if "whole-data" not in self.world.removed else {}
            self.node.disk.tablets[label] = made
        self._seqs = [source.seq for source in sources]
        self.world.step("after staging", self.node)
        self.phase = "follow"

    def _child_of(self, key: bytes) -> int:
        at = self.change.at
        return 0 if at is None or self._token(key) < at else 1  # type: ignore[operator]

    def _follow(self, sources: list[Tablet]) -> bool:
        """Apply what came since; False: the tail does not reach back, so the next round begins."""
        for number, source in enumerate(sources):
            entries = source.since(self._seqs[number])
            if entries is None:
                self.phase = "begin"
                return False
            for entry in entries:
                child = self.staging(self._child_of(entry.key))
                if child is None:
                    return False
                child.cells[entry.key] = (entry.seq, entry.value)
                for label in self.work.stagings:
                    self.node.disk.tablets[label].tokens[entry.token] = entry.result
                    self.node.disk.tablets[label].seq = max(self.node.disk.tablets[label].seq, entry.seq)
            self._seqs[number] = source.seq
        return True

    def _fence(self) -> None:
        fences = [self.node.fence(shard, self.change.id) for shard in self.work.shards]
        self._fences = [fence for fence in fences if fence is not None]
        self.phase = "fence"

    def _finish(self, sources: list[Tablet]) -> None:
        durable = self.node.disk_fences()
        if len(self._fences) < len(sources) or not all(fence in durable for fence in self._fences):
            return
        if all(map(self.node._has_drained, sources)) and self._follow(sources):
            self.sync_then_commit()

    def _believe_a_read(self) -> None:
        """What a node does that takes a read of the old state for "not applied"."""
        if self._refused_at or self.world.store.topology.shards.get(self.work.shards[0]) is None:
            return
        for fence in self._fences:
            self.node.fencing.pop(fence, None)
            self.node.disk.fences.discard(fence)
        self.phase, self._txn, self._sent_at = "follow", None, 0.0
        self._rests_until = self.world.now + 0.5
        self.node._carry_out()
