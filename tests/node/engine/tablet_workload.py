"""A workload of splits and drops of tablets to crash, and the check of what a crash leaves of it."""

import random
from collections.abc import Callable
from dataclasses import dataclass, field, replace

from shardkv.errors import StorageError
from shardkv.topology.tokens import hash_token
from shardkv_node.engine.store import Store
from shardkv_node.engine.tools.verify import verify_store
from shardkv_node.engine.writes.write_request import WriteRequest
from tests.node.engine.crash_vfs import CrashVfs, SnapshotVfs, keep_some
from tests.node.engine.store_driver import STORE, TINY, Rows, commit, open_store, scan

TOKEN = 1 << 63
CUT = b"k20"
OPTIONS = replace(TINY, compaction_bytes_max=1024)
State = dict[bytes, Rows]
"""Rows by label; labels are given once."""


@dataclass
class TabletDriver:
    """A store of several tablets beside dicts. `states[n]` is what it holds after n changes."""

    store: Store
    states: list[State] = field(default_factory=lambda: [{}])
    acked: int = 0

    def number(self, label: bytes) -> int:
        return next(number for number, name in self.store.tablets.labels.items() if name == label)

    def change(self, after: State, do: Callable[[], object]) -> None:
        """`do` brings the store to this state; raises what the store raises."""
        self.states.append(after)
        do()
        self.acked = len(self.states) - 1

    def write(self, label: bytes, operations: list[tuple[bytes, bytes | None]]) -> None:
        rows = dict(self.states[-1][label])
        for key, value in operations:
            rows.pop(key, None)
            if value is not None:
                rows[key] = value
        after = {**self.states[-1], label: dict(sorted(rows.items()))}
        self.change(after, lambda: self.require_applied(commit(self.store, self.number(label), operations)))

    def require_applied(self, write: WriteRequest) -> None:
        """A failed read refuses only its own write, which must then leave no trace."""
        if write.error:
            self.states.pop()
            raise write.error

    def split(self, whole: bytes, halves: tuple[bytes, bytes], *, by_token: bool) -> None:
        after = dict(self.states[-1])
        rows = after.pop(whole)
        for half, name in enumerate(halves):
            after[name] = {
                key: value
                for key, value in rows.items()
                if half == (hash_token(key) >= TOKEN if by_token else key >= CUT)
            }
        self.change(after, lambda: self._split(self.number(whole), halves, by_token=by_token))

    def _split(self, number: int, halves: tuple[bytes, bytes], *, by_token: bool) -> None:
        if not by_token:
            self.store.freezer.flush()
            if not self.store.tablets.in_tables(number):
                raise self.store.admission.refusal() or self.store.health.background or AssertionError("why?")
            self.store.splitter.split_at_key(number, CUT, halves)
            return
        split = self.store.splitter.split(number, TOKEN, halves)
        split.cancel()  # it has ended, or waits for a flush that failed
        if not isinstance(split.outcome, tuple):
            raise StorageError(str(split.outcome))

    def frozen(self) -> TabletDriver:
        """As it is now, for a check that comes later."""
        return TabletDriver(self.store, self.states[:], self.acked)


def run_workload(vfs: CrashVfs, made: Callable[[TabletDriver], None] = lambda driver: None) -> TabletDriver:
    chance = random.Random(7)
    driver = TabletDriver(open_store(vfs, OPTIONS))
    made(driver)

    def writes(count: int, *labels: bytes) -> None:
        for number in range(count):
            operations = [
                (b"k%02d" % chance.randrange(40), None if chance.random() < 0.2 else chance.randbytes(50))
                for _ in range(chance.choice((1, 2, 5)))
            ]
            driver.write(labels[number % len(labels)], operations)

    def drop(label: bytes) -> None:
        after = {name: rows for name, rows in driver.states[-1].items() if name != label}
        driver.change(after, lambda: driver.store.tablets.drop(driver.number(label)))

    driver.change({b"whole": {}}, lambda: driver.store.tablets.create(b"whole"))
    writes(14, b"whole")
    driver.split(b"whole", (b"a", b"b"), by_token=False)
    writes(6, b"a", b"b")
    driver.split(b"b", (b"c", b"d"), by_token=True)
    writes(4, b"a", b"c", b"d")
    drop(b"a")
    driver.store.freezer.flush()
    driver.store.request_compaction()
    writes(2, b"c", b"d")
    driver.store.close()
    return driver


def check(vfs: CrashVfs, driver: TabletDriver | None, *, context: str) -> None:
    """The store opens with exactly what was acknowledged, or one change more; it goes on, and nothing lies about."""
    allowed: list[State] = [{}] if driver is None else driver.states[driver.acked :]
    store = open_store(vfs, OPTIONS)
    numbers = {label: number for number, label in store.tablets.labels.items()}
    found = {label: scan(store, number) for label, number in numbers.items()}
    assert found in allowed, f"{context}: {sorted(found)} is none of {[sorted(state) for state in allowed]}"
    tables = {path for path in vfs.files if path.startswith(f"{STORE}/tables/")}
    assert tables == {f"{STORE}/tables/{name}" for name in store.catalog.state.table_names()}, context
    for label, number in numbers.items():
        newest = max((store.get_versioned(number, key) or (b"", 0))[1] for key in (b"", *found[label]))
        assert commit(store, number, [(b"after", b"crash"), (b"k01", None)]).version > newest, context
        found[label].pop(b"k01", None)
        found[label][b"after"] = b"crash"
    store.close()
    assert verify_store(vfs, STORE).problems == [], context
    store = open_store(vfs, OPTIONS)
    for label, number in numbers.items():
        assert scan(store, number) == dict(sorted(found[label].items())), context
    store.close()


def crashes_of_workload(
    percent: int, seen: Callable[[CrashVfs, TabletDriver | None, str], None], *, every: int = 1
) -> TabletDriver:
    """Run the workload; `seen` gets what a crash just before each operation, or one in so many, would leave."""
    drivers: list[TabletDriver] = []

    def look(vfs: SnapshotVfs) -> None:
        if (vfs.operations + percent) % every:
            return
        last = vfs.journal[-1] if vfs.journal else "the start"
        context = f"crash after operation {vfs.operations} ({last}), {percent} % kept"
        seen(vfs.crash(keep_some(vfs.operations, percent)), drivers[0].frozen() if drivers else None, context)

    return run_workload(SnapshotVfs(look), drivers.append)
