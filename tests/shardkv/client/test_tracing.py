"""The spans of both clients, as OpenTelemetry's SDK exports them."""

import asyncio
import contextvars
import inspect
import subprocess
import sys
import threading
from contextlib import suppress
from dataclasses import dataclass
from types import MappingProxyType

import pytest

from shardkv import (
    AsyncClient,
    Client,
    InvalidArgument,
    InvalidNumber,
    LockHeld,
    OutcomeUnknown,
    OutOfBounds,
    Overloaded,
    ShardUnavailable,
    Table,
    TransactionConflict,
    TryAgain,
)
from shardkv.base import extras
from shardkv.client.core.calls import PageCall
from tests.shardkv.client.dict_router import DictRouter
from tests.shardkv.client.faces import DIRECT_FACES, FACES, open_face
from tests.worlds.cluster import cluster_world
from tests.worlds.forms import clients_in
from tests.worlds.waiting import until


@dataclass
class User:
    name: str
    city: str


@pytest.fixture
def provider(monkeypatch):
    provider = pytest.importorskip("opentelemetry.sdk.trace").TracerProvider(shutdown_on_exit=False)
    monkeypatch.setattr("opentelemetry.trace.get_tracer_provider", lambda: provider)  # it can be set only once
    return provider


@pytest.fixture
def spans(provider):
    """A function that returns the spans that have ended."""
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

    exporter = InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    return exporter.get_finished_spans


@pytest.fixture(params=["blocking", "asyncio"])
def traced(request, spans, shared_cluster):
    url = f"shardkv://{shared_cluster.address}/{shared_cluster.new_keyspace(shards=2)}?tracing=true"
    with clients_in(request.param) as connect:
        yield connect(url, timeout=60, decode_responses=True)


def children(spans, parent=None):
    return [span for span in spans() if span.parent == (parent and parent.context)]


def operations(spans):
    return [span.attributes["db.operation.name"] for span in spans]


@pytest.mark.parametrize("face", FACES)
def test_a_call_has_one_span_with_its_retries(spans, router, face):
    router.refusals = [Overloaded("Busy.", detail={"retry_after_ms": 1, "key": b"a"})]
    with open_face(face, router.address, tracing=True, timeout=60) as db:
        db.put_many({"a": "1", "b": "2"})
    (span,) = spans()
    assert (span.name, span.kind.name, span.status.is_unset) == ("put_many default", "CLIENT", True)
    assert dict(span.attributes) == {
        "db.system.name": "shardkv",
        "db.namespace": "default",
        "db.operation.name": "put_many",
        "db.operation.batch.size": 2,
        "server.address": "127.0.0.1",
        "server.port": router.port,
    }
    cause = {"error.type": "overloaded", "db.response.status_code": "overloaded", "shardkv.error.retry_after_ms": 1}
    assert [(event.name, dict(event.attributes)) for event in span.events] == [("shardkv.retry", cause)]


@pytest.mark.parametrize("face", FACES)
def test_a_span_names_the_router_in_use(spans, router, face):
    with DictRouter() as other, open_face(face, [router.address, other.address], tracing=True, timeout=60) as db:
        for running, stopped in (other, router), (router, other):
            stopped.stop()
            db.get("a")
            assert spans()[-1].attributes["server.port"] == running.port
            stopped.listen()


@pytest.mark.long
@pytest.mark.parametrize("face", DIRECT_FACES)
def test_a_call_that_waits_for_a_killed_node_names_it(spans, tmp_path, face):
    def events_of(call):
        with suppress(TryAgain, OutcomeUnknown):
            call()
        return [(event.name, dict(event.attributes)) for event in spans()[-1].events]

    detour = ("shardkv.detour", {"shardkv.node": "node-1"})
    with cluster_world(tmp_path, "--nodes", "1") as world, open_face(face, world.address, tracing=True) as db:
        until(lambda: detour in events_of(lambda: db.get("a")))  # it has the routes, and starts to connect
        until(lambda: events_of(lambda: db.put("a", "1")) == [])
        world.kill("launcher")  # or it would restart the node
        world.kill("node-1")
        assert events_of(lambda: db.put("a", "2", timeout=0.2))  # a retry, if it still finds the old connection
        for call in (
            lambda: db.put("a", "2", timeout=0.2),
            lambda: db.put_many({"a": "2", "b": "2"}, timeout=0.2),
            lambda: db.count(prefix="{a}", timeout=0.2),
            lambda: [*db.scan(limit=5, timeout=0.2)],
        ):
            assert events_of(call).count(detour) == 1


@pytest.mark.parametrize(("tracing", "shown"), [(True, []), ("keys", ["KEY"]), ("values", ["KEY", "VALUE"])])
def test_keys_and_values_appear_only_on_request(spans, router, tracing, shown):
    with Client(router.address, tracing=tracing, timeout=60, direct=False) as db:
        db.put("KEY", b"VALUE\xff" * 1000)
        router.refusals = [InvalidNumber("KEY is VALUE.", detail={"key": b"KEY"})]
        with pytest.raises(InvalidNumber):
            db.incr("other")
        assert db.get_many(iter(["absent"])) == {"absent": None}
    put, incr, _ = spans()
    for span in put, incr:
        assert [word for word in ("KEY", "VALUE") if word in span.to_json()] == shown
    assert len(put.to_json()) < 3000
    assert (incr.status.is_ok, incr.attributes["error.type"]) == (False, "invalid_number")


def test_values_that_come_with_the_keys_stay_out(spans, router):
    rows = {"KEY": "VALUE", "other": "VALUE"}
    with Client(router.address, tracing="keys", timeout=60) as db:
        db.put_many(MappingProxyType(rows))
        db.delete_many(db.get_many(rows))
        for mistake in rows.items(), [*rows.items()], [User("ann", "VALUE")]:
            with pytest.raises((InvalidArgument, TypeError)):
                db.delete_many(mistake)
    assert not any("VALUE" in span.to_json() for span in spans())
    assert [span.attributes["db.query.parameter.keys"] for span in spans()[:3]] == ["KEY, other"] * 3


def test_each_attempt_has_a_span_with_its_requests(spans, traced):
    def sell(tx):
        if tx.incr("PRIVATE") == 1:
            traced.put("PRIVATE", "7")

    traced.transact(sell)
    (call,) = children(spans)
    first, second = children(spans, call)
    assert operations([call, first, second]) == ["transact", "attempt", "attempt"]
    assert (first.attributes["error.type"], second.attributes["shardkv.attempt"]) == ("transaction_conflict", 2)
    assert all(span.status.is_unset for span in spans())
    assert operations(children(spans, first)) == ["get", "put", "commit"]
    assert operations(children(spans, second))[0] == "reservation"
    assert not any("PRIVATE" in span.to_json() for span in spans())


def test_an_append_has_one_span_and_a_refused_sum_its_cause(spans, traced):
    traced.append("log:{a}:", "entry")
    assert operations(spans()) == ["append"]
    with pytest.raises(OutOfBounds), traced.transaction() as tx:
        tx.append("log:{a}:", "sold")
        tx.add("stock", -1, at_least=0)
    assert operations(spans()) == ["append", "commit", "attempt"]
    assert [span.attributes["error.type"] for span in spans()[1:]] == ["out_of_bounds"] * 2


def test_layers_scans_and_snapshots_have_spans(spans, traced):
    users = traced.table(Table("users", User, key="name", indexes={"city": "city"}))
    users.put(User("PRIVATE", "PRIVATE"))
    assert users.index("city").count("PRIVATE") == 1
    traced.queue("mail").put("PRIVATE")
    traced.topic("PRIVATE").publish("PRIVATE")
    assert [*traced.scan(prefix="PRIVATE")] == []
    with traced.snapshot() as snapshot:
        snapshot.get("PRIVATE")
        calls = children(spans)
        assert snapshot.count(prefix="users:P") == len([*snapshot.scan(prefix="users:P")]) == 1
        assert operations(spans()[-2:]) == ["count", "scan"]
    assert [span.name for span in calls[:3]] == ["put users", "count users", "put mail"]
    assert operations(calls[3:]) == ["publish", "scan", "snapshot", "get"]
    with traced.watch(prefix="PRIVATE"), traced.subscribe("PRIVATE"), traced.lock("PRIVATE", ttl=60):
        traced.queue("mail").take().finish()
    assert {"watch", "subscribe", "take"} <= {*operations(spans())}
    assert not any("PRIVATE" in span.to_json() for span in spans())


def test_a_call_of_a_layer_is_one_span_with_its_name(spans, traced):
    users = traced.table(Table("users", User, key="name", indexes={"city": "city"}))
    users.put(User("ann", "Oslo"))
    users.migrate()
    assert len([*users.scan()]) == len([*users.index("city").scan()]) == 1
    assert [span.name for span in spans()] == ["put users", "migrate users", "scan users", "scan users"]
    with traced.snapshot() as snapshot:
        partitions = snapshot.partitions()
        assert operations(spans())[-1] == "partitions"
        before = len(spans())
        assert [row for each in partitions for row in traced.scan_partition(each)]
        assert {*operations(spans()[before:])} == {"scan"}


def test_a_page_of_a_partition_that_outlasts_an_outage_is_one_span_without_an_error(spans, traced, monkeypatch):
    def fail_once(call, page):
        if outages:
            raise outages.pop()
        on_result(call, page)

    traced.put("key", "value")
    partitions, before = traced.partitions(), len(spans())
    outages, on_result = [ShardUnavailable("Its node restarts.")], PageCall.on_result
    monkeypatch.setattr(PageCall, "on_result", fail_once)
    assert [row for each in partitions for row in traced.scan_partition(each)] == [("key", "value")]
    assert operations(spans()[before:]) == ["scan"] * len(partitions)
    assert [event.name for span in spans() for event in span.events] == ["shardkv.retry"]
    assert all(span.status.is_unset for span in spans())


def test_the_wait_for_a_lock_is_one_span_and_only_its_failure_an_error(spans, traced):
    traced.lock("report", ttl=0.3).acquire()
    with traced.lock("report", ttl=60):
        pass
    assert operations(spans()) == ["acquire", "acquire", "release"]
    assert all(span.status.is_unset for span in spans())
    traced.lock("report", ttl=60).acquire()
    with pytest.raises(LockHeld):
        traced.lock("report", ttl=60, wait=0).acquire()
    assert not spans()[-1].status.is_ok


@pytest.mark.parametrize("in_block", [False, True])
def test_a_job_has_a_span_that_links_to_its_put(spans, traced, in_block):
    def handle(job):
        traced.incr("runs")
        if job.attempt == 1:
            raise KeyError(job.payload)
        stop.set()

    stop, queue = threading.Event(), traced.queue("mail", backoff=0.001)
    traced.transact(lambda tx: tx.queue("mail").put("ann"))
    (request,) = children(spans)
    before = len(spans())
    while in_block and not stop.is_set():
        with suppress(KeyError), queue.take(wait=60) as job:
            handle(job)
    if not in_block:
        queue.work(handle, stop=stop)
    assert [name for name in operations(spans()[before:]) if name != "take"] == ["incr", "process"] * 2
    runs = [span for span in spans() if span.name == "process mail"]
    assert [(span.status.is_ok, operations(children(spans, span))) for span in runs] == [
        (False, ["incr"]),
        (True, ["incr"]),
    ]
    assert [link.context.trace_id for span in runs for link in span.links] == [request.context.trace_id] * 2


@pytest.mark.parametrize("cause", ["job_failed", "TimeoutError"])
def test_a_job_that_fails_without_an_exception_has_an_error_span(spans, traced, cause):
    def handle(job):
        stop.set()  # first, since the time limit may cancel the rest
        if cause == "job_failed":
            job.fail("PRIVATE")
        until(lambda: queue.counts().dead)

    stop, queue = threading.Event(), traced.queue("mail", max_attempts=1)
    queue.put("ann")
    queue.work(handle, stop=stop, time_limit=0.3 if cause == "TimeoutError" else None)
    until(lambda: "process" in operations(spans()))
    (run,) = [span for span in spans() if span.name == "process mail"]
    assert (run.status.is_ok, run.status.description, run.attributes["error.type"]) == (False, None, cause)


def test_take_any_has_a_span_and_so_have_its_jobs(spans, traced):
    queues = [traced.queue("mail"), traced.queue("sms")]
    queues[1].put("ann")
    (job,) = queues[0].take_any(queues)
    with job:
        pass
    assert [span.name for span in spans()] == ["put sms", "take_any mail", "process sms"]
    assert spans()[-1].links[0].context.span_id == spans()[0].context.span_id


def test_dead_letters_subscriptions_and_tables_of_snapshots_have_their_names(spans, traced):
    table = Table("users", User, key="name")
    traced.table(table).put(User("ann", "Oslo"))
    traced.queue("mail").dead_letters()
    with traced.topic("news").subscribe(), traced.snapshot() as snapshot:
        assert len([*snapshot.table(table).scan()]) == 1
    assert [span.name for span in spans()[1::3]] == ["dead_letters mail", "scan users"]
    assert operations(spans()) == ["put", "dead_letters", "subscribe", "snapshot", "scan", "close"]


def test_a_conflict_is_no_error_after_a_transaction_of_another_client(spans, traced, shared_cluster):
    def sell(tx):
        if tx.incr("stock") == 1:
            other.transact(lambda inner: inner.put("stock", "7"))

    with Client(shared_cluster.address, keyspace=traced.keyspace, tracing=True, timeout=60) as other:
        traced.transact(sell)
    assert traced.get("stock") == "8" and all(span.status.is_unset for span in spans())


def test_suppressed_instrumentation_has_no_spans(spans, router):
    from opentelemetry import context

    token = context.attach(context.set_value(context._SUPPRESS_INSTRUMENTATION_KEY, True))
    with Client(router.address, tracing=True, timeout=60) as db:
        db.put("a", "1")
        context.detach(token)
        db.get("a")
    assert operations(spans()) == ["get"]


def test_a_block_may_end_in_another_context(spans, shared_cluster, caplog):
    with Client(shared_cluster.address, keyspace=shared_cluster.new_keyspace(shards=1), tracing=True, timeout=60) as db:
        block = db.transaction()
        contextvars.copy_context().run(block.__enter__).incr("stock")
        db.incr("stock")
        with pytest.raises(TransactionConflict):
            contextvars.copy_context().run(block.__exit__, None, None, None)
    assert operations(spans())[-1] == "attempt" and not spans()[-1].status.is_ok
    assert "detach" not in caplog.text


async def test_calls_that_share_a_frame_keep_their_parents(spans, provider, router):
    async def request(key):
        with provider.get_tracer("shop").start_as_current_span(key):
            await db.get(key)

    async with AsyncClient(router.address, tracing="keys", timeout=60) as db:
        await asyncio.gather(*map(request, "abc"))
    found = [(each.name, call) for each in children(spans) for call in children(spans, each)]
    assert sorted(name + call.attributes["db.query.parameter.key"] for name, call in found) == ["aa", "bb", "cc"]


def test_every_call_is_traced_also_in_a_subclass(provider, router):
    class Own(AsyncClient):
        pass

    db = Own(router.address, tracing=True)
    calls = {name for name, _ in inspect.getmembers(Own, inspect.iscoroutinefunction) if not name.startswith("_")}
    assert isinstance(db, Own) and calls - vars(type(db)).keys() == {"close"}
    assert type(Own(f"shardkv://{router.address}?tracing=keys", tracing=False)) is Own


def test_tracing_is_refused_if_it_cannot_work(router, monkeypatch):
    with pytest.raises(InvalidArgument, match="tracing must be"):
        Client(router.address, tracing="false")
    monkeypatch.setitem(extras.EXTRAS, "tracing", ["not_installed"])
    with pytest.raises(InvalidArgument, match="the extra `tracing`"):
        Client(router.address, tracing=True)


def test_other_clients_do_not_import_it(router):
    program = f"import shardkv, sys; shardkv.Client({router.address!r}, timeout=60).get('a'); print(*sys.modules)"
    modules = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout
    assert "shardkv.client" in modules and "opentelemetry" not in modules
