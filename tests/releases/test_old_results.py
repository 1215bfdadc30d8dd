"""Ways in which docs/older-upgrades.md says that a program gets the results of 0.5.0."""

import asyncio
import threading
from contextlib import suppress
from dataclasses import dataclass, field, replace

import pytest

from shardkv import Table
from shardkv_node.engine import Engine


@pytest.fixture
def db(tmp_path):
    with Engine.open(tmp_path, workers=0, durability="os") as engine:
        yield engine


def test_a_job_that_its_block_releases_keeps_its_place_through_interruptions(db):
    queue = db.queue("mail")
    queue.put_many(["first", "second"])
    for _ in range(3):
        with pytest.raises(KeyboardInterrupt), queue.take() as job:
            assert (job.payload, job.attempt) == ("first", 1)
            job.release()
            raise KeyboardInterrupt


@pytest.mark.parametrize("error", [asyncio.CancelledError, SystemExit])
def test_a_job_that_its_handler_releases_keeps_its_place_and_attempt(db, error):
    def handle(job):
        stop.set()
        job.release()
        raise error

    queue, stop = db.queue("mail"), threading.Event()
    queue.put_many(["first", "second"])
    with suppress(SystemExit):
        queue.work(handle, stop=stop)
    assert [(job.payload, job.attempt) for job in queue.take_many(9)] == [("first", 1), ("second", 1)]


@dataclass
class Page:
    id: int
    title: str
    views: int = field(init=False, default=0)


def test_a_put_of_a_replaced_record_resets_the_fields_that_init_does_not_take(db):
    table, page = Table("pages", Page, key="id"), Page(1, "old")
    page.views = 7
    db.table(table).put(page)
    assert db.table(table).update(1, title="updated").views == 7
    db.transact(lambda tx: tx.table(table).put(replace(tx.table(table).get(1), title="replaced")))
    assert db.table(table).get(1) == Page(1, "replaced")
