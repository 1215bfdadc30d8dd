"""Transactions that compete for their keys, on real processes, under the faults of the model: see worlds/bank.py."""

import asyncio
import random
import threading
import time
from dataclasses import replace

import pytest

from shardkv import AsyncClient, Client, errors
from tests.model.faults import FAULTS
from tests.model.replicas import REPLICA_FAULTS, replicated_setup
from tests.model.run import Setup, model_run
from tests.worlds.bank import Bank

CALLERS, PAUSE_S, FAULT_S = 4, 0.15, 0.3
EXPECTED = (errors.UnavailableError, errors.DeadlineExceeded, errors.OutcomeUnknown, errors.TransactionConflict)
EXPECTED += (errors.SnapshotLost,)
ONE_COPY = [
    *["lost_node_replies", "late_node_requests", "lost_router_replies", "paused_node", "restarted_node"],
    *["restarted_router", "move", "split", "merge", "retries_after_a_change", "disconnected_clients"],
]
THREE_COPIES = [
    *["killed_primary", "frozen_primary", "lost_node_replies", "move", "split", "merge", "other_number_of_copies"],
    "node_lost_during_changes",
]


async def keep_calling(run, keyspace, bank, stop):
    async def caller(direct):
        async with AsyncClient(run.world.addresses, keyspace=keyspace, timeout=3, direct=direct) as db:
            while not stop.is_set():
                try:
                    await bank.run_one(db)
                except EXPECTED:
                    bank.counts["failed"] += 1
                await asyncio.sleep(bank.rng.uniform(0, PAUSE_S))

    await asyncio.gather(*(caller(number > 0) for number in range(CALLERS)))


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("setup", "faults"),
    [(Setup(), ONE_COPY), (replace(replicated_setup(1, nodes=4), final_checks=()), THREE_COPIES)],
    ids=["one copy", "three copies"],
)
def test_the_history_has_a_serial_order(tmp_path, setup, faults):
    with model_run(tmp_path, setup) as run:
        banks, stop = {name: Bank(time.monotonic, random.Random(name)) for name in run.keyspaces}, threading.Event()
        run.wait_for_callers = lambda seconds=FAULT_S: time.sleep(seconds)
        calling = [asyncio.run_coroutine_threadsafe(keep_calling(run, *each, stop), run.loop) for each in banks.items()]
        try:
            for name in faults:
                with (FAULTS | REPLICA_FAULTS)[name].during(run):
                    time.sleep(FAULT_S)
            backup_started = time.monotonic()
            run.admin.create_backup(tmp_path / "backups")
            backup_ended = time.monotonic()
        finally:
            stop.set()
            for each in calling:
                each.result()
        for name, bank in banks.items():
            run.admin.restore_backup(tmp_path / "backups", keyspace=name, as_name=f"restored-{name}")
            with run.client(Client, name) as db, run.client(Client, f"restored-{name}") as restored:
                started = time.monotonic()
                bank.saw_all(db.transact(lambda tx: list(tx.scan())), started)
                bank.saw_all(restored.scan(), backup_started, backup_ended)
                db.transact(lambda tx, keys: tx.delete_many(keys), bank.books[0].keys)
            print(f"{name}: {bank.check()} operations in order, {dict(bank.counts)}")
            assert bank.counts["transactions"] and bank.counts["repeated attempts"]
