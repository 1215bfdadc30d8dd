"""Real Celery workers, also killed, frozen and through a failover."""

import doctest
import re
import signal
import time
from contextlib import closing
from urllib.parse import quote

import pytest
from celery import chord, group
from celery.exceptions import TaskRevokedError

from shardkv import Admin, AuthError
from tests.shardkv.contrib.celery_world import ROOT, WAIT_S
from tests.worlds.replicated_hosts import READY_TIMEOUT_S, is_out_of_sync
from tests.worlds.secure import secure_cluster
from tests.worlds.waiting import until
from tests.worlds.wired_cluster import WiredCluster

LEASE_S = 3
SHORT_LEASE = {"broker_transport_options": {"lease": LEASE_S}}
POOLS = pytest.mark.parametrize("pool", ["prefork", "threads"])
long = pytest.mark.long


def test_the_manual_shows_what_happens(new_world, url, tmp_path):
    page = (ROOT / "docs" / "celery.md").read_text(encoding="utf-8").replace("shardkv://127.0.0.1:7400", url)
    (tmp_path / "tasks.py").write_text("\n".join(re.findall(r"(?ms)^```python\n(.*?)^```", page)))
    new_world(url).start("worker", app="tasks", cwd=tmp_path)
    names = {"__name__": "tasks"}
    exec((tmp_path / "tasks.py").read_text(), names)
    session = re.sub(r">>> from tasks import .*\n", "", page)
    with names["app"]:
        outcome = doctest.DocTestRunner().run(doctest.DocTestParser().get_doctest(session, names, "celery.md", None, 0))
    assert outcome.attempted and not outcome.failed


@long
@POOLS
def test_workflows_retries_rejects_and_routes(new_world, url, pool):
    world = new_world(url, task_routes={"flaky": {"queue": "other"}})
    world.start("a", "-P", pool, "-Q", "celery,other")
    assert group(world.task("add", n, n) for n in range(5))().get(WAIT_S) == [0, 2, 4, 6, 8]
    assert chord([world.task("add", n, n) for n in range(20)])(world.task("total")).get(WAIT_S) == 380
    assert (world.task("add", 1, 1) | world.task("add", 2))().get(WAIT_S) == 4
    assert world.send("flaky").get(WAIT_S) == 2
    assert world.send("refuse", "requeued", True).get(WAIT_S) == "done"
    world.send("refuse", "rejected", False)
    world.send("note", "unrouted", queue="nobody")
    until(lambda: world.counts() == {"dead": 1})
    assert (world.runs("total"), world.counts("nobody")) == (1, {"ready": 1})
    world.db.queue("celery").retry_dead()
    until(lambda: world.runs("rejected") == 2)
    if pool == "prefork":
        assert world.send("crash", "crashed").get(WAIT_S) == "done"


@long
def test_priorities_and_a_countdown_that_outlasts_its_worker(new_world, url):
    world = new_world(url)
    results = {priority: world.send("note", "x", priority=priority) for priority in (0, 9, 3)}
    world.start("a", "-c", "1", "--prefetch-multiplier", "1")
    assert {priority: result.get(WAIT_S)[1] for priority, result in results.items()} == {9: 1, 3: 2, 0: 3}
    sent_at = time.monotonic()
    later = world.send("note", "later", countdown=8)
    until(lambda: world.counts() == {"delayed": 1})
    world.signal("a", signal.SIGKILL)
    world.start("b")
    assert later.get(WAIT_S)[0] == "b@test"
    assert time.monotonic() - sent_at >= 8


@long
@POOLS
def test_inspect_revoke_and_events(new_world, url, pool):
    world = new_world(url)
    world.start("a", "-P", pool, "-E")
    control = world.app.control
    held = world.send("hold", "held")
    until(lambda: world.runs("held"))
    inspect = control.inspect(timeout=WAIT_S, limit=1)
    until(lambda: [task["id"] for task in inspect.active()["a@test"]] == [held.id])
    waiting = world.send("note", "revoked", queue="other")
    control.revoke(waiting.id, reply=True, timeout=WAIT_S, limit=1)
    world.start("b", "-Q", "other", mingle=True)  # it learns of the revocation from the first
    until(lambda: world.counts("other") == {})
    assert world.runs("revoked") == 0
    assert len(control.ping(timeout=WAIT_S, limit=2)) == 2
    control.add_consumer("added", destination=["a@test"])
    with world.app.connection() as connection:
        events = []
        receiver = world.app.events.Receiver(connection, handlers={"task-succeeded": events.append})
        receiver.queue(connection).declare()
        noted = world.send("note", "added", queue="added")
        for _ in receiver.itercapture(timeout=WAIT_S):
            if events:
                break
    assert events[0]["uuid"] == noted.id
    if pool == "prefork":
        held.revoke(terminate=True)
        with pytest.raises(TaskRevokedError):
            held.get(WAIT_S)
        until(lambda: world.counts() == {})


@long
@pytest.mark.parametrize("pool", ["prefork", "threads", "solo"])
def test_a_long_task_runs_once_even_through_a_warm_shutdown(new_world, url, pool):
    world = new_world(url, **SHORT_LEASE)
    world.start("a", "-P", pool)
    result = world.send("hold", "long")
    until(lambda: world.runs("long"))
    world.start("b")
    time.sleep(1.5 * LEASE_S)
    process = world.shut_down("a")
    time.sleep(1.5 * LEASE_S)
    world.db.put("go:long", "")
    assert result.get(WAIT_S) == ["a@test", False]
    assert process.wait(WAIT_S) == 0
    assert (world.runs("long"), world.counts()) == (1, {})


@long
@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
def test_the_task_of_a_lost_worker_returns_after_its_lease(new_world, url, fault):
    world = new_world(url, **SHORT_LEASE)
    world.start("a")
    header = [world.task("hold", "lost"), world.task("hold", "slow").set(queue="slow")]
    result = chord(header)(world.task("note"))
    until(lambda: world.runs("lost"))
    world.signal("a", fault)
    world.db.put_many({"go:lost": "", "go:slow": ""})
    world.start("b")
    assert result.parent[0].get(WAIT_S) == ["b@test", True]
    if fault == signal.SIGSTOP:
        world.signal("a", signal.SIGCONT)
        until(lambda: "task_may_run_again" in world.log("a"))
        assert world.app.AsyncResult(result.parent[0].id).get(WAIT_S) == ["b@test", True]
    assert not result.ready(), "two runs of one task do not complete a chord of two"
    world.app.control.add_consumer("slow", destination=["b@test"])
    assert result.get(WAIT_S)[1] == 1
    assert world.runs("lost") == 2


@long
def test_a_task_that_loses_its_workers_too_often_becomes_a_dead_letter(new_world, url):
    world = new_world(url, broker_transport_options={"lease": LEASE_S, "max_attempts": 1})
    world.start("a")
    world.send("hold", "poison")
    until(lambda: world.runs("poison"))
    world.signal("a", signal.SIGKILL)
    world.start("b")
    world.send("unknown to the worker")
    until(lambda: world.counts() == {"dead": 2})
    assert world.runs("poison") == 1


@long
@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
def test_a_failover_loses_and_repeats_no_task(new_world, tmp_path, fault):
    cluster = WiredCluster(tmp_path, partition="hash", nodes=3, routers=1, config="[cluster]\nreplicas = 3\n")
    with closing(cluster):
        cluster.start()
        world = new_world(f"shardkv://{cluster.addresses[0]}", task_acks_late=True)
        world.start("a", "-E")
        world.start("b", "-P", "threads")
        held = world.send("hold", "held")
        until(lambda: world.runs("held"))
        results = []
        with Admin(cluster.addresses, timeout=WAIT_S) as admin:
            for node in cluster.nodes:  # one of them is the queue's primary when its turn comes
                admin.wait_ready(timeout=READY_TIMEOUT_S)
                for number in range(40):
                    results.append(world.send("note", len(results)))
                    if number == 20:
                        cluster.kill(node) if fault == signal.SIGKILL else cluster.signal(node, fault)
                results[-1].get(WAIT_S)
                until(lambda node=node: is_out_of_sync(admin, node))
                cluster.restart(node) if fault == signal.SIGKILL else cluster.signal(node, signal.SIGCONT)
        world.db.put("go:held", "")
        assert world.app.ResultSet([held, *results]).get(WAIT_S)
        until(lambda: world.counts() == {})
        assert {world.runs(name) for name in ["held", *range(len(results))]} == {1}
        assert len(world.app.control.ping(timeout=WAIT_S, limit=2)) == 2


@long
def test_a_worker_continues_after_an_outage_that_outlasts_its_timeout(new_world, tmp_path):
    with closing(WiredCluster(tmp_path, partition="hash", nodes=1, routers=1, config="")) as cluster:
        cluster.start()
        world = new_world(f"shardkv://{cluster.addresses[0]}", broker_transport_options={"timeout": 1, "lease": 60})
        world.start("a", "-E")
        held = world.send("hold", "held")
        until(lambda: world.runs("held"))
        for name in ("router-1", "node-1"):
            cluster.kill(name)
        until(lambda: world.log("a").count("broker_unavailable") >= 4)
        for name in ("router-1", "node-1"):
            cluster.restart(name)
        world.db.put("go:held", "")
        assert (held.get(WAIT_S), world.send("add", 1, 1).get(WAIT_S)) == (["a@test", False], 2)
        assert world.app.control.ping(timeout=WAIT_S, limit=1) == [{"a@test": {"ok": "pong"}}]
        until(lambda: world.counts() == {})


@long
def test_tls_a_login_and_the_grants_of_the_manual(new_world, tmp_path):
    with secure_cluster(tmp_path, nodes=1) as cluster:
        with cluster.admin() as admin:
            admin.create_keyspace("jobs", shards=2)
            password = admin.add_user("shop", password="top@secret;:/word")
            for prefix in ("celery", "queue:"):
                admin.grant("shop", "write", keyspace="jobs", prefix=prefix)
        routers = ",".join(cluster.addresses * 2)
        url = f"shardkvs://shop:{quote(password, safe='')}@{routers}/jobs?ca_file={cluster.ca_file}"
        world = new_world(url, broker_connection_timeout=WAIT_S)  # a login is slow on a busy machine
        world.start("a")
        assert chord([world.task("add", [1], [2])])(world.task("add", [3])).get(WAIT_S) == [[1, 2], 3]
        inspect = world.app.control.inspect(timeout=WAIT_S, limit=1)
        assert "secret" not in f"{inspect.stats()} {inspect.conf()} {world.log('a')}"
        with pytest.raises(AuthError):
            new_world(url.replace("shop:top", "shop:wrong"), broker_connection_timeout=WAIT_S).send("add", 1, 1)


@long
@pytest.mark.parametrize("pool", ["solo", "threads", "gevent"])
def test_a_task_that_holds_the_gil_for_several_leases_runs_once(new_world, url, pool):
    world = new_world(url, task_acks_late=True, **SHORT_LEASE)
    results = [world.send("hog", "hog", 3 * LEASE_S), world.send("note", "prefetched")]
    world.start("a", "-P", pool)
    until(lambda: world.runs("hog"))
    rival = world.db.queue("celery")
    while not all(result.ready() for result in results):
        assert rival.take(wait=1) is None
    until(lambda: world.counts() == {})
    assert (world.runs("hog"), world.runs("prefetched")) == (1, 1)
    assert "task_may_run_again" not in world.log("a")


@long
@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
def test_the_renewer_is_replaced_and_does_not_serve_a_lost_worker(new_world, url, fault):
    world = new_world(url, **SHORT_LEASE)
    world.start("a", "-P", "solo")
    worker = world.process("a")
    world.send("add", 1, 1).get(WAIT_S)
    (first,) = worker.children()
    first.kill()
    until(lambda: worker.children() not in ([], [first]))
    (renewer,) = worker.children()
    world.send("hog", "lost", 10 * WAIT_S)
    until(lambda: world.runs("lost"))
    rival = world.db.queue("celery")
    assert rival.take(wait=2 * LEASE_S) is None
    worker.send_signal(fault)  # not its group, so the renewer continues
    assert rival.take(wait=WAIT_S) is not None
    worker.kill()
    until(lambda: not renewer.is_running() or renewer.status() == "zombie")


@long
def test_a_spawned_process_of_the_pool_stores_an_early_acknowledgement(new_world, url):
    world = new_world(url, worker_pool_start_method="spawn")
    world.start("a", "-c", "1")
    assert [world.send("running_jobs").get(WAIT_S) for _ in range(20)] == [0] * 20


@long
@pytest.mark.parametrize("pool", ["prefork", "solo", "threads", "gevent"])
def test_an_early_acknowledgement_is_stored_before_the_task_starts(new_world, url, pool):
    world = new_world(url)
    world.start("a", "-P", pool)
    assert [world.send("running_jobs").get(WAIT_S) for _ in range(10)] == [0] * 10
    if pool == "prefork":  # the receipt must not leave the parts of a large message behind
        assert world.send("length", "x" * 13_000_000).get(WAIT_S) == 13_000_000
    until(lambda: world.db.count(prefix="celery-parts:") + world.db.count(prefix="queue:") == 0)
    assert world.shut_down("a").wait(WAIT_S) == 0
    assert "task_may_run_again" not in world.log("a")
