"""Workers of 0.4.0 and of today share a queue, at every step of an upgrade."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from tests.releases.mixed_cluster import MixedCluster
from tests.worlds.releases import FIFTH, release
from tests.worlds.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

JOBS = 60
WORKER = f"""
import sys, shardkv

def work(db, name):
    def finish(tx, job):
        tx.queue("q").finish(job)
        tx.add(f"done:{{job.payload}}")

    queue = db.queue("q", backoff=0.01, max_attempts=None)
    db.put(f"started:{{name}}", "")
    while db.count(prefix="done:") < {JOBS}:
        for job in queue.take_many(3, wait=0.2, lease=1):
            if job.payload % 5 == 0 and db.incr(f"seen:{{job.payload}}") == 1:
                if job.payload % 2:  # the others are abandoned
                    job.fail("once")
                continue
            try:
                db.transact(finish, job)
            except shardkv.LeaseLost:
                pass
"""
OLD_PROGRAM = WORKER + "work(shardkv.Client(sys.argv[1], timeout=60), 'old')"


@pytest.mark.parametrize("steps", [[(), ("meta", "router-1"), ("node-1",)], [("meta", "node-1")]], ids=str)
def test_old_and_new_workers_finish_each_job_once(tmp_path, steps):
    exec(WORKER, new := {})
    with closing(MixedCluster(tmp_path, partition="hash", nodes=1, routers=1, config="")) as world:
        world.commit = FIFTH
        world.start()
        for upgraded in steps:
            world.upgrade(*upgraded)
            with world.client(timeout=60) as db, ThreadPoolExecutor() as pool:
                db.delete_range(all=True)
                old = pool.submit(release(FIFTH).run, OLD_PROGRAM, db._transport.addresses)
                until(lambda db=db, old=old: db.exists("started:old") or old.done(), timeout_s=60)
                for number in range(JOBS):
                    db.queue("q").put(number, delay=number % 3 / 10, unique=str(number) if number % 4 == 0 else None)
                new["work"](db, "new")
                old.result()
                assert [count for _, count in db.scan(prefix="done:")] == [b"1"] * JOBS
                assert db.queue_names() == []


def test_each_release_handles_what_the_other_has_left(shared_cluster):
    keyspace = shared_cluster.new_keyspace(shards=1)

    def run_old(code):
        start = "import sys, shardkv\nqueue = shardkv.Client(sys.argv[1], keyspace=sys.argv[2], timeout=60).queue('q')"
        return release(FIFTH).run(f"{start}\n{code}", shared_cluster.address, keyspace).strip()

    with shared_cluster.client(keyspace=keyspace, timeout=60) as db:
        queue = db.queue("q")
        first = queue.put("unique", unique="key")
        queue.put("held")
        queue.take_many(2, lease=600)[0].extend(0.01)
        old = "job = queue.take(wait=30); print(job.payload, queue.take(), queue.counts().running); job.finish()"
        assert run_old(old) == "unique None 2"
        assert queue.put("again", unique="key") != first
        delayed = run_old("print(queue.put('old', delay=3000))")
        assert (queue.find(delayed).payload, queue.cancel(delayed)) == ("old", True)
