"""The whole life of a standby, with the commands of the manual: TLS, users, and encrypted locations on S3."""

import json
import os
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from itertools import count

import pytest

from shardkv import Client, CursorExpired, OutcomeUnknown, ReadOnly, SnapshotLost, Table, TryAgain
from shardkv_node.bulk import bulk_load
from tests.shardkv.backup.world import write_key
from tests.worlds.forked import start_module
from tests.worlds.s3_mock import mock_s3
from tests.worlds.secure import secure_cluster
from tests.worlds.transfers import ACCOUNTS
from tests.worlds.waiting import until

WAIT_S = 180


@dataclass
class Order:
    number: int
    state: str


ORDERS = Table("orders", Order, key="number", indexes={"by_state": "state"})


class RealSite:
    def __init__(self, stack, directory, nodes, replicas):
        directory.mkdir()
        self._stack = stack
        self.world = stack.enter_context(
            secure_cluster(directory, nodes=nodes, config=f"[cluster]\nreplicas = {replicas}\n")
        )
        self.admin = stack.enter_context(self.world.admin())
        self.db = stack.enter_context(self.world.client(timeout=60))
        self.id = self.admin.status().cluster_id
        self.location = f"s3://bucket/from-{directory.name}"

    def start(self, *arguments):
        """Start a command as the owner."""
        world = self.world
        own = {"ROUTER": world.addresses[0], "CA_FILE": world.ca_file, "SECRET_FILE": world.pki.secret}
        variables = os.environ | {f"SHARDKV_{name}": str(value) for name, value in own.items()}
        output = world.directory / f"{arguments[1]}.out"
        process = start_module("shardkv", [*map(str, arguments), "--timeout=90"], output=output, environment=variables)
        self._stack.callback(end, process)
        return process

    def standby(self, verb, *arguments):
        code = self.start("standby", verb, *arguments, "--json").wait(WAIT_S)
        output = (self.world.directory / f"{verb}.out").read_text()
        assert code == 0, output
        return json.loads(output.splitlines()[-1])

    def follow(self):
        self.follower = self.start("backup", "follow", self.location, "--every=1s")

    def switch_from(self, source):
        pki = source.world.pki
        options = f"--from-secret-file={pki.secret}", f"--from-ca-file={pki.ca}"
        assert self.standby("switch", "--from", source.world.addresses[0], *options)["source"] == source.id

    def wait_current(self):
        now_ms = time.time() * 1000
        until(lambda: time.sleep(0.5) or (self.admin.status().site.taken_ms or 0) > now_ms, timeout_s=WAIT_S)

    def has_printed(self, verb, text):
        return text in (self.world.directory / f"{verb}.out").read_text()


def end(process):
    process.kill()
    process.wait()


@contextmanager
def repeating(call):
    """Yield a function that waits for a few more successes."""
    stop, successes = threading.Event(), []

    def work():
        while not stop.wait(0.1):
            with suppress(TryAgain, OutcomeUnknown, SnapshotLost):
                successes.append(call())

    def wait():
        wanted = len(successes) + 3
        until(lambda: running.done() or len(successes) >= wanted, timeout_s=WAIT_S)
        assert not running.done(), running.exception()

    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(work)
        try:
            yield wait
            wait()
        finally:
            stop.set()
            running.result()


def check_snapshot(db):
    with db.snapshot() as snapshot:
        assert sum(int(value) for _, value in snapshot.scan(prefix="account:")) == 0


@pytest.mark.long
@pytest.mark.timeout(900)
def test_a_standby_from_its_first_copy_to_the_loss_of_its_source(tmp_path, monkeypatch):
    def transfer():
        def move(tx):
            for account, amount in zip(random.sample(ACCOUNTS, 2), (number, -number), strict=True):
                tx.add(account, amount)
            tx.add(f"receipt:{number}")

        number = next(numbers)
        program.transact(move)
        receipts.append(f"receipt:{number}")

    def check_receipts(site):
        check_snapshot(site.db)
        assert [*site.db.get_many(receipts).values()] == [b"1"] * len(receipts)

    receipts, numbers = [], count(1)
    monkeypatch.setenv("SHARDKV_BACKUP_KEY_FILE", str(write_key(tmp_path / "key")))
    with mock_s3(), ExitStack() as stack:
        east, west = RealSite(stack, tmp_path / "east", 3, 3), RealSite(stack, tmp_path / "west", 2, 1)
        (tmp_path / "cas.pem").write_text(east.world.ca_file.read_text() + west.world.ca_file.read_text())
        east.db.put_many({f"old:{number}": "x" for number in range(100)})
        east.follow()
        until(lambda: east.has_printed("follow", "Stored the changes"), timeout_s=WAIT_S)
        assert west.standby("create", east.location) == {"source": east.id}
        applier = west.start("standby", "run", east.location)
        west.wait_current()

        login = east.world.new_user("write") | {"ca_file": tmp_path / "cas.pem", "cluster_id": east.id}
        program = stack.enter_context(Client(west.world.addresses + east.world.addresses, **login))
        program.table(ORDERS).put(Order(1, "open"))
        program.queue("mail").put("hello")
        with repeating(transfer) as transferred, repeating(lambda: check_snapshot(west.db)) as checked:
            for site in (east, west):
                site.world.kill("node-1")
                site.world.restart("node-1")
                transferred(), west.wait_current(), checked()
            end(east.follower), end(applier)
            transferred()
            east.follow()
            west.start("standby", "run", east.location)
            east.admin.wait_job(east.admin.drop_range("default", prefix="old:").id)
            (tmp_path / "rows.jsonl").write_text('{"key": "a", "value": "loaded"}\n')
            bulk_load(east.admin, [tmp_path / "rows.jsonl"], "loaded", build_dir=tmp_path, shards=2)
            until(lambda: west.has_printed("run", "Copying keyspace 'loaded'"), timeout_s=WAIT_S)
            west.wait_current()
            assert not west.db.count(prefix="old:")
            assert list(west.db.table(ORDERS).index("by_state").scan("open")) == [Order(1, "open")]

            west.follow()
            east.start("standby", "run", west.location)
            until(lambda: west.has_printed("follow", "Stored the changes"), timeout_s=WAIT_S)
            west.switch_from(east)
            with repeating(lambda: check_snapshot(east.db)):
                transferred(), east.wait_current()
            east.switch_from(west)
        check_receipts(east)
        assert not east.has_printed("run", "Copying")

        with repeating(transfer) as transferred:
            assert not west.standby("promote", "--rehearsal")["source_is_told"]
            west.db.put("rehearsed", "x")
            check_snapshot(west.db), transferred()
            west.standby("create", east.location, "--replace", "--yes")
        with program.watch(prefix="x") as watch:
            cursor = watch.cursor
        version = program.put("last", "x")
        west.wait_current()

        end(east.follower)
        for name in ("meta", *east.world.routers, *east.world.nodes):
            east.world.kill(name)
        assert west.standby("promote")["source_is_told"]
        assert program.put("last", "y", timeout=60) > version
        check_receipts(west)
        assert program.get("rehearsed") is None and program.queue("mail").take() is not None
        with pytest.raises(CursorExpired), program.watch(prefix="x", cursor=cursor) as watch:
            watch.poll(5)
        with west.world.client(keyspace="loaded") as loaded:
            assert loaded.get("a") == b"loaded"

        east.world.start()
        east.follow()
        until(lambda: any(east.has_printed(verb, "now read-only") for verb in ("follow", "run")), timeout_s=WAIT_S)
        east.admin._site(None).confirm_role()
        with pytest.raises(ReadOnly, match=west.id):
            east.db.put("late", "x")
