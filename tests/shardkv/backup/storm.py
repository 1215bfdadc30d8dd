"""Runs backup commands against each other, one access to the location at a time, in an order that a seed decides.

At each access, a command may be killed, get a signal or meet an error, before or after the access takes effect. Some
commands do not see a part of the location. The cluster is real and healthy.
"""

import contextlib
import random
import threading
from collections import Counter
from dataclasses import dataclass, field

from shardkv import Admin
from shardkv.backup import list_backups, prune_backups, verify_backups
from shardkv.backup.location import s3_lease
from shardkv.backup.location.format import MissingObject
from shardkv.backup.location.objects import Directory
from shardkv.backup.location.repository import Repository, open_objects
from shardkv.backup.location.s3 import Bucket
from shardkv.backup.location.s3_requests import Requests
from shardkv.backup.transfer import Transfer
from shardkv.errors import InvalidArgument, StorageError, StoreLocked
from tests.shardkv.backup.world import contents

KEEP = 2
WAIT_S = 120
KINDS = ("create", "create", "prune", "prune", "verify", "restore")


class Killed(BaseException):
    pass


@dataclass(eq=False)
class Command:
    kind: str
    fault: str | None
    fault_at: int
    hidden: tuple[str, ...]
    """Prefixes of the names that it does not see."""
    id: str | None
    go: threading.Semaphore = field(default_factory=lambda: threading.Semaphore(0))
    steps: int = 0
    leases: list[str] = field(default_factory=list)
    is_reading: bool = False
    result: object = None
    has_ended: bool = False

    @property
    def was_hit(self):
        return self.fault is not None and self.steps > self.fault_at


class Storm:
    def __init__(self, world, location, seed, monkeypatch):
        self.world, self.location, self.rng = world, location, random.Random(seed)
        self.local, self.paused = threading.local(), threading.Semaphore(0)
        self.running, self.dead_leases, self.seen = [], set(), Counter()
        self.written, self.reported = {}, set()
        """The rows of each backup that got a manifest, and the backups whose `create` returned."""
        self.was_prune_blind = False
        self.patch(monkeypatch)

    @property
    def command(self):
        return getattr(self.local, "command", None)

    def patch(self, monkeypatch):
        def wrap(owner, name, wrapper):
            original = getattr(owner, name)
            monkeypatch.setattr(owner, name, lambda *args, **options: wrapper(original, *args, **options))

        def is_hidden(name):
            return self.command is not None and name.startswith(self.command.hidden)

        def sizes(original, objects, prefix):
            return {name: size for name, size in original(objects, prefix).items() if not is_hidden(name)}

        def read(original, objects, name):
            if is_hidden(name):
                raise MissingObject(f"{name} is missing.")
            return (
                self.access(lambda: [*original(objects, name)])
                if objects.location[0] == "/"
                else original(objects, name)
            )

        def write(original, objects, name, chunks):
            if name.endswith("/manifest"):
                self.written[name.split("/")[1]] = self.rows
            original(objects, name, chunks)

        def delete(original, objects, names):
            for name in names:
                original(objects, [name])

        def new_lease(original, lease, *args, **options):
            original(lease, *args, **options)
            if self.command is not None:
                self.command.leases.append(lease._me.token)

        for name in ("sizes", "write", "delete", "being_read"):
            wrap(Directory, name, lambda original, *args: self.access(lambda: original(*args)))
        wrap(Requests, "once", lambda original, *args: self.access(lambda: original(*args)))
        for owner in (Directory, Bucket):
            for wrapper in (sizes, read, write, delete):
                wrap(owner, wrapper.__name__, wrapper)
        wrap(s3_lease.Lease, "__init__", new_lease)
        monkeypatch.setattr(s3_lease.Holder, "is_alive", property(lambda holder: holder.token not in self.dead_leases))
        monkeypatch.setattr(s3_lease, "repeat_in_background", lambda *_: lambda: None)
        monkeypatch.setattr(Transfer, "run", lambda transfer, workers: [worker() for worker in workers])

    def access(self, action):
        """Wait for this command's turn, and apply its fault."""
        command = self.command
        if command is None:
            return action()
        if command.was_hit and command.fault == "kill":
            raise Killed
        self.paused.release()
        assert command.go.acquire(timeout=WAIT_S)
        command.steps += 1
        if command.fault is None or command.steps != command.fault_at + 1:
            return action()
        if self.rng.random() < 0.5:
            with contextlib.suppress(StorageError):
                action()
        raise {"kill": Killed(), "signal": KeyboardInterrupt(), "error": StorageError("Injected.")}[command.fault]

    def run(self, commands):
        self.change_data()
        for _ in range(commands):
            self.start()
            while any(not each.is_reading for each in self.running) and (
                len(self.running) > 2 or self.rng.random() < 0.9
            ):
                self.advance()
        while self.running:
            self.advance()
        self.check_retained(restore=True)
        self.check_nothing_is_blocked()

    def change_data(self):
        with self.world.client(timeout=60) as db:
            db.put_many(
                {f"key-{self.rng.randrange(30)}": self.rng.randbytes(50) for _ in range(self.rng.choice([1, 9]))}
            )
        if self.rng.random() < 0.7:
            self.world.admin.compact()
        self.rows = contents(self.world, "default")

    def start(self):
        rng, kinds = self.rng, [each.kind for each in self.running]
        kind = rng.choice(
            [each for each in KINDS if each != "restore" or each not in kinds] if self.reported else ["create"]
        )
        if kind == "create" and kind not in kinds and rng.random() < 0.7:
            self.change_data()
        repository, hidden = Repository(open_objects(self.location)), ()
        id = rng.choice(repository.finished[:2] or [None])
        if rng.random() < 0.25:
            other = rng.choice(repository.ids or ["none"])
            parts = [
                "backups",
                "records",
                "tables",
                f"backups/{other}",
                f"backups/{other}/manifest",
                f"records/{other}",
            ]
            hidden = rng.choice([*((part,) for part in parts), ("backups", "records"), (f"backups/{other}",)])
            if kind == "prune" and rng.random() < 0.5:  # only the tables betray the backups
                hidden = ("backups", "records")
            self.was_prune_blind |= kind in ("create", "prune")
        fault = rng.choice([None, None, None, "kill", "signal", "error"])
        command = Command(kind, fault, rng.randrange(rng.choice([12, 25, 50])), hidden, id)
        self.running.append(command)
        threading.Thread(target=self.work, args=(command,), daemon=True).start()
        self.wait_for(command)

    def work(self, command):
        self.local.command = command
        try:
            with Admin(self.world.addresses, timeout=60) as admin:
                command.result = {
                    "create": lambda: admin.create_backup(self.location),
                    "prune": lambda: prune_backups(self.location, keep=KEEP),
                    "verify": lambda: verify_backups(self.location),
                    "restore": lambda: admin.restore_backup(
                        self.location,
                        command.id,
                        keyspace="default",
                        as_name="copy",
                        replace=True,
                        on_plan=lambda _: setattr(command, "is_reading", True),
                    ),
                }[command.kind]()
        except BaseException as error:  # noqa: BLE001 (judged by the scheduler)
            command.result = error
        command.has_ended = True
        self.paused.release()

    def advance(self):
        """Readers are slow once they hold a backup, so that `prune` overtakes them."""
        [command] = self.rng.choices(self.running, [0.05 if each.is_reading else 1 for each in self.running])
        was_reading = command.is_reading
        for _ in range(self.rng.choice([1, 1, 3, 30])):
            if not command.has_ended and command.is_reading == was_reading:
                command.go.release()
                self.wait_for(command)

    def wait_for(self, command):
        assert self.paused.acquire(timeout=WAIT_S)
        if command.has_ended:
            self.running.remove(command)
            self.judge(command)
            self.check_retained(restore=False)

    def judge(self, command):
        result, is_undisturbed = command.result, not command.was_hit and not command.hidden
        self.seen[command.kind, type(result).__name__] += 1
        if command.was_hit and command.fault != "signal":  # as good as expired
            self.dead_leases.update(command.leases)
        if isinstance(result, BaseException):
            assert isinstance(result, Killed | KeyboardInterrupt | StorageError | InvalidArgument), repr(result)
            if is_undisturbed and not isinstance(result, StoreLocked):
                is_refusal = command.kind == "prune" and self.was_prune_blind and "Nothing was deleted" in str(result)
                assert is_refusal or (isinstance(result, InvalidArgument) and not command.is_reading), command
        elif command.kind == "create":
            self.reported.add(result.id)
        elif command.kind == "restore":
            assert contents(self.world, "copy") == self.written[result.id], command
        elif command.kind == "prune":
            self.seen["spared"] += len(result.spared)
            self.seen["removed"] += len(result.removed)
        elif not command.hidden:
            assert "damaged" not in [each.state for each in result.backups], command

    def check_retained(self, *, restore):
        """A backup may go only once KEEP newer ones are complete."""
        states = {each.id: each.state for each in list_backups(self.location)}
        assert "damaged" not in states.values(), states
        complete = [id for id, state in states.items() if state != "incomplete"]  # a failed read leaves a mark
        for id in self.reported - {*complete}:
            assert sum(other > id for other in complete) >= KEEP, (id, states)
        for id in complete if restore else ():
            self.world.admin.restore_backup(self.location, id, keyspace="default", as_name="copy", replace=True)
            assert contents(self.world, "copy") == self.written[id], id

    def check_nothing_is_blocked(self):
        made = self.world.admin.create_backup(self.location)
        assert prune_backups(self.location, keep=1, force=self.was_prune_blind).kept == [made.id]
        repository = Repository(open_objects(self.location))
        assert len(repository.sizes) == len(repository.manifest(made.id).files) + 2
        assert {kind: ids for kind, ids in repository.records.items() if ids} == {"complete": {made.id}}
        assert verify_backups(self.location).ok
