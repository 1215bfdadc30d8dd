"""Moves a tablet from one store to another, step by step, as two nodes would, on one file system."""

from msgspec.msgpack import encode
from msgspec.structs import replace

from shardkv_node.engine.files.vfs import Vfs
from shardkv_node.engine.log.entries import RowsEntry, select_rows
from shardkv_node.engine.rows.columns import shifted
from shardkv_node.engine.store import Store
from shardkv_node.engine.transfer.memtable_dump import decode_slice
from shardkv_node.engine.transfer.outgoing import TabletPin

STAGED, ADOPTED = b"7/ab12", b"7"
"""Labels."""


class Move:
    """`begin_round` once or more, then `step` until there is nothing more, then `settle` and `adopt`."""

    def __init__(self, vfs: Vfs, source: Store, tablet: int, target: Store, directory: str) -> None:
        self.vfs = vfs
        self.source = source
        self.tablet = tablet
        self.target = target
        self.directory = directory
        self.pin: TabletPin | None = None
        self.number = 0
        """Of the tablet in the target."""
        self.shift_ms = target.time_ms() - source.time_ms()
        self.log: list[tuple[list[RowsEntry], int]] = []
        """In place of the replication log: the rows and last version of each group that the target lacks."""
        self.shipped: list[str] = []
        """Every file that was shipped, in order."""

    def _apply_and_log(self, group) -> None:
        self.log.append((group.rows, self.source.groups.last_version))
        type(self.source.writer).apply_group(self.source.writer, group)

    def begin_round(self) -> None:
        """Pin, ship what is missing, install."""
        if self.pin is not None:
            self.pin.close()
        self.pin, self.log = self.source.outgoing.pin_tablet(self.tablet), []
        self.source.writer.apply_group = self._apply_and_log
        found = self.target.incoming.begin_staging(self.directory, self.pin.manifest, shift_ms=self.shift_ms)
        index = 0
        while (one := self.pin.dump_slice(index)) is not None:
            for _ in range(2):  # it is told twice
                found.add_slice(decode_slice(encode(one)))
            index += 1
        if not self.vfs.exists(self.directory):
            self.vfs.make_dirs(self.directory)
        for meta in found.absent():
            path = f"{self.directory}/{meta.file_name}"
            if self.vfs.exists(path):
                self.vfs.remove(path)
            self.vfs.copy(self.pin.path(meta.file_name), path)
            self.shipped.append(meta.file_name)
        assert not found.absent()
        found.fetch()
        number = self.target.tablets.reserve_numbers(2)
        self.target.incoming.install_snapshot(found, number, STAGED, replaced=self.number)
        self.number = number

    def step(self, groups: int = 2) -> int:
        """Apply some groups from the log, all or none; returns how many."""
        taken, self.log = self.log[:groups], self.log[groups:]
        numbers = {self.tablet: self.number}
        if records := self.source.committed.hidden_tablets([self.tablet], create=False)[0]:
            numbers[records] = self.target.committed.hidden_tablets([self.number], create=True)[0]
        if rows := [entry for entries, _ in taken for entry in select_rows(entries, numbers)]:
            rows = [replace(entry, expiries=shifted(entry.expiries, self.shift_ms)) for entry in rows]
            self.target.committed.apply(rows, taken[-1][1])
        return len(taken)

    def settle(self) -> None:
        """Bring over the rest, and sync."""
        while self.step():
            pass
        told: list[object] = []
        self.target.committed.sync(told.append)
        assert told == [None]

    def finish(self, label: bytes) -> int:
        """Let the target write to the tablet. Returns its number."""
        del self.source.writer.apply_group
        self.pin.close()
        self.target.committed.next_version(self.target.committed.last_version(self.number))
        self.target.incoming.adopt_staging(self.number, label)
        return self.number

    def adopt(self) -> int:
        """The target's own from now on; the source drops it. Returns its number."""
        self.finish(ADOPTED)
        self.source.tablets.drop(self.tablet)
        return self.number

    def copy(self, label: bytes) -> int:
        """Bring the tablet over in one round, and keep it at its source too. Returns the number of the copy."""
        self.begin_round()
        return self.finish(label)
