"""How many requests the calls of a table send, and how many records they read."""

import threading
from contextlib import nullcontext
from dataclasses import dataclass

import pytest

from shardkv import Admin, Client, ConditionFailed, Table, UniqueViolation
from shardkv.client.blocking import connection
from shardkv.tables.blocking import audit, inserts, unready_unique
from shardkv.wire.frames import Call
from shardkv.wire.messages import Op
from tests.worlds.waiting import until


@dataclass
class File:
    tenant: str
    id: int
    name: str | None
    size: int = 0


def files_in(db, *, tag=True, **declared):
    declared = declared or {"indexes": {"size": "size"}, "unique": {"name": ("tenant", "name")}}
    return db.table(Table("files", File, key=("tenant", "id"), tag=tag, **declared))


def files_of(tenant, count, first=0):
    return [File(tenant, number, f"file-{number}") for number in range(first, first + count)]


@pytest.fixture
def sent(monkeypatch):
    """Returns the kinds of the requests that a call sends."""
    kinds, encode, thread = [], connection.encode, threading.current_thread()

    def recording(request):
        kind = Op(request.op).name if isinstance(request, Call) else type(request).__name__.upper()
        if threading.current_thread() is thread and kind not in ("HELLO", "PING"):
            kinds.append(kind)
        return encode(request)

    def sent_by(call, *arguments, **options):
        kinds.clear()
        call(*arguments, **options)
        return [*kinds]

    monkeypatch.setattr(connection, "encode", recording)
    monkeypatch.setattr("shardkv.tables.blocking.definitions.GUARD_KEPT_S", 3600)
    return sent_by


@pytest.fixture(params=["hash", "range"])
def db(request, shared_cluster):
    """It sends each call as one request, to a router."""
    keyspace = shared_cluster.new_keyspace(request.param, shards=6 if request.param == "hash" else 1)
    with Client(shared_cluster.address, keyspace=keyspace, timeout=60, direct=False) as client:
        yield client


def with_routes(cluster, keyspace):
    db = Client(cluster.address, keyspace=keyspace, timeout=60)
    until(lambda: db.get_many(["a", "b"]) and db._transport.view())
    return db


def test_an_insert_needs_no_read(db, sent):
    files = files_in(db)
    assert "READ" in sent(files.put_many, files_of("ann", inserts.NEW_RECORDS_MIN))
    assert {*sent(files.put, File("ann", 100, "a"))} == {"WRITE"}
    assert {*sent(files.put, File("ann", 101, None), ttl=600, if_absent=True)} == {"WRITE"}
    assert {*sent(files.load, files_of("ann", 1100, 200))} == {"WRITE"}
    assert 0 < db.ttl("files:{ann#}c101#") <= 600 and files.verify().ok


@pytest.mark.parametrize(
    ("record", "arguments", "error"),
    [
        (File("ann", 1, "other", 7), {}, None),
        (File("ann", 1, "other"), {"if_absent": True}, ConditionFailed),
        (File("ann", 100, "file-1"), {}, UniqueViolation),
    ],
)
def test_a_wrong_guess_costs_one_request_and_is_not_repeated(db, sent, record, arguments, error):
    def put():
        with pytest.raises(error) if error else nullcontext():
            files.put(record, **arguments)

    files = files_in(db)
    files.put_many(files_of("ann", inserts.NEW_RECORDS_MIN))
    requests = sent(put)
    assert requests[0] == "WRITE" and "CLAIM" not in requests[:2]
    assert sent(put)[0] == "READ"
    assert files.count() == inserts.NEW_RECORDS_MIN and files.verify().ok


def test_one_fence_serves_all_inserts_in_a_range_keyspace(shared_cluster, sent):
    with with_routes(shared_cluster, shared_cluster.new_keyspace("range", shards=1)) as db:
        files = files_in(db, tag=False)
        files.put_many(files_of("ann", inserts.NEW_RECORDS_MIN))
        assert [sent(files.put, file) for file in files_of("bob", 10)] == [["WRITE"]] * 10


def test_a_get_by_a_unique_index_takes_one_request(db, sent):
    files = files_in(db)
    files.put_many(stored := [File(f"tenant-{number}", 1, "a") for number in range(40)])
    db.count()  # waits for the locks of that commit
    names = files.index("name")
    assert [names.get(file.tenant, "a") for file in stored] == stored and names.get("tenant-1", "b") is None
    assert [sent(names.get, file.tenant, name) for file in stored for name in "ab"] == [["SCAN"]] * 80


@pytest.mark.parametrize(
    "shape",
    [{"partition": "hash", "shards": 6}, {"partition": "range", "split_at": [f"files:{each}" for each in "acdf"]}],
)
def test_only_a_record_on_another_node_than_its_entry_takes_a_second_request(shared_cluster, sent, shape):
    keyspace = f"near-{shape['partition']}"
    with Admin(shared_cluster.address) as admin:
        admin.create_keyspace(keyspace, **shape)
    with with_routes(shared_cluster, keyspace) as db:
        files = files_in(db, tag=False, unique={"name": "name"})
        files.put_many(stored := [File(tenant, n, f"{tenant}{n}") for tenant in "abcdefg" for n in range(8)])
        db.count()
        names, view, cases = files.index("name"), db._transport.view(), set()
        for file in stored:
            entry = view.shard_for(f"files:!name:{file.name}#".encode())
            record = view.shard_for(f"files:{file.tenant}#a{file.id}#".encode())
            assert names.get(file.name) == file
            assert sent(names.get, file.name) == ["SCAN"] + ["READ"] * (entry.node != record.node)
            cases.add((entry.id == record.id, entry.node == record.node))
        assert cases >= {(False, True), (False, False)}


DELETES = {
    "delete_many": lambda files: files.delete_many([("ann", number) for number in range(800)]),
    "delete_range": lambda files: files.delete_range("ann"),
}


@pytest.mark.parametrize("in_transaction", [False, True])
@pytest.mark.parametrize("delete", DELETES.values(), ids=DELETES)
def test_hundreds_of_records_are_deleted_with_a_few_requests(db, sent, delete, in_transaction):
    def run():
        assert (db.transact(lambda tx: delete(files_in(tx))) if in_transaction else delete(files)) == 791

    files = files_in(db)
    files.put_many(files_of("ann", 791) + files_of("anna", 2))
    assert len(sent(run)) <= 14
    assert db.count(prefix="files:") == 1 + 64 + 2 * 3  # the definition, the fences, and the other tenant


def ids_passed_to(monkeypatch, module, name, place):
    """Return a set that collects the record ids with which a function is called."""
    ids, function = set(), getattr(module, name)
    monkeypatch.setattr(module, name, lambda *arguments: ids.add(arguments[place]) or function(*arguments))
    return ids


@pytest.mark.blocking_only
@pytest.mark.parametrize("tag", [False, True])
@pytest.mark.parametrize("fields", [("tenant", "casefold(name)"), ("casefold(name)", "tenant")])
def test_an_insert_beside_an_unfilled_index_reads_only_its_own_tenant(engine, monkeypatch, tag, fields):
    stored = [File("a", 1, "X"), File("a", 2, "x"), *files_of("ann", 2), *files_of("anna", 9), *files_of("bob", 3)]
    files_in(engine, tag=tag, indexes={}).put_many(stored)
    files = files_in(engine, tag=tag, unique={"name": fields})
    monkeypatch.setattr("shardkv.tables.blocking.steps.STEP_KEYS", 2)
    monkeypatch.setattr("shardkv.tables.blocking.ddl.DUPLICATES_MAX", 1)
    with pytest.raises(UniqueViolation):
        files.add_index("name")
    read = ids_passed_to(monkeypatch, unready_unique, "_values_of", 3)
    files.put(File("ann", 7, "file-2"))
    assert len(read) == 3
    with pytest.raises(UniqueViolation):
        files.put_many([File("ann", 8, "new"), File("bob", 8, "FILE-2")])
    assert not any(b"anna" in record_id for record_id in read)


@pytest.mark.blocking_only
@pytest.mark.parametrize("tag", [False, True])
def test_verify_reads_only_the_records_of_its_tenant(engine, monkeypatch, tag):
    files = files_in(engine, tag=tag)
    files.put_many(files_of("ann", 3) + files_of("anna", 30))
    records, entries = ids_passed_to(monkeypatch, audit, "check_record", 2), []
    unused_entries = audit.unused_entries
    monkeypatch.setattr(audit, "unused_entries", lambda *given: entries.extend(given[3]) or unused_entries(*given))
    assert files.verify("ann").records == len(records) == 3
    assert len(entries) == 2 * 3
