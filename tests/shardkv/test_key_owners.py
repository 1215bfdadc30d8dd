"""No tool breaks a table, queue or log: each leaves it consistent, or is refused before its first row."""

import base64
import io
import json
import shutil
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, make_dataclass, replace
from pathlib import Path

import pytest
import redis

from shardkv import InvalidArgument, Table, key_owners
from shardkv.cli.main import main
from shardkv.errors import InvalidRecord, ShardUnavailable, StorageError
from shardkv.importing import import_files, run
from shardkv.importing.storing import store_columns
from shardkv.layers.owners import ALL_KEYS
from shardkv.tables.ownership import TableOwner
from tests.shardkv.backup import world as backup_world
from tests.shardkv.cli.redis_source import redis_server
from tests.worlds.cluster import cluster_world

pytestmark = pytest.mark.usefixtures("in_empty_folder")
LONG = pytest.mark.long


@dataclass
class User:
    tenant: str
    number: int
    email: str
    city: str


USERS = Table("users", User, key=("tenant", "number"), unique={"email": "email"}, indexes={"city": "city"})
PAYLOAD = "too large to move with its job " * 1000
WHOLE = {"table": "users:", "queue": "queue:{mail}:", "log": "log.1:{chat}:"}
PART = {"table": "users:!city:", "queue": "queue:{mail}:payload:", "log": "log.1:{chat}:entry:"}


class Shop:
    """A keyspace, and the commands for it."""

    def __init__(self, cluster, db, capsys):
        self.cluster = cluster
        self.db = db
        self.users = db.table(USERS)
        self.said = ""
        self._capsys = capsys

    def fill(self):
        self.db.put_many({"a": "plain", "users:count": "4", "z": "plain"})
        self.users.put_many(User(name, n, f"{name}{n}@example.org", "Bern") for name in ("ann", "bob") for n in (1, 2))
        self.db.queue("mail").put_many([PAYLOAD, PAYLOAD])
        log = self.db.log("chat")
        first, *_ = map(log.append, "abc")
        log.trim(first)

    def __call__(self, *words):
        code = main([*map(str, words), "--router", self.cluster.address, "--keyspace", self.db.keyspace])
        self.said = "".join(self._capsys.readouterr())
        return code

    def rows(self, prefix=""):
        return dict(self.db.scan(prefix=prefix))

    def check(self):
        report = self.users.verify()
        assert report.ok, report.problems


@pytest.fixture
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Not the shared one, since these tests back up the whole cluster."""
    with cluster_world(tmp_path_factory.mktemp("owners"), "--nodes", "1", "--shards", "1") as world:
        yield world


@pytest.fixture
def empty(cluster, capsys):
    with cluster.client(keyspace=cluster.new_keyspace("hash", shards=2), timeout=60) as db:
        yield Shop(cluster, db, capsys)


@pytest.fixture
def shop(cluster, capsys):
    with cluster.client(keyspace=cluster.new_keyspace("hash", shards=2), timeout=60) as db:
        filled = Shop(cluster, db, capsys)
        filled.fill()
        yield filled


def write_rows(path, rows):
    lines = ({"key": key.decode(), "value_b64": base64.b64encode(value).decode()} for key, value in rows.items())
    Path(path).write_text("".join(f"{json.dumps(line)}\n" for line in lines))
    return path


def import_pipe(shop, path, monkeypatch):
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(Path(path).read_bytes())))
    return shop("import", "-")


def import_with_workers(shop, path, monkeypatch):
    try:
        with ThreadPoolExecutor(2) as pool:
            import_files(shop.db, [write_rows("other.jsonl", {b"b": b"new"}), path], map=pool.map)
    except InvalidArgument as error:
        shop.said = str(error)
        return 2
    return 0


IMPORTS = {
    "file": lambda shop, path, monkeypatch: shop("import", path),
    "files": lambda shop, path, monkeypatch: shop("import", write_rows("other.jsonl", {b"b": b"new"}), path),
    "resume": lambda shop, path, monkeypatch: shop("import", path, "--resume"),
    "pipe": import_pipe,
    "workers": import_with_workers,
}


def test_every_tool_refuses_to_break_a_layer(shop, monkeypatch):
    assert shop("backup", "create", "backups") == 0
    before = shop.rows()
    for kind, part in PART.items():
        path = write_rows("rows.jsonl", {b"a": b"changed"} | shop.rows(WHOLE[kind]))
        tools = [
            *(lambda how=how, path=path: how(shop, path, monkeypatch) for how in IMPORTS.values()),
            lambda part=part: shop("delete-range", "--prefix", part, "--yes"),
            lambda kind=kind: shop("delete-range", "--prefix", WHOLE[kind], "--limit", 2, "--yes"),
            lambda part=part: shop("delete-range", "a", f"{part}~", "--rate", 1000, "--yes"),
            lambda part=part: shop("drop-range", "--prefix", part, "--yes"),
            lambda part=part: shop("backup", "restore", "backups", "--prefix", part, "--yes"),
        ]
        for number, tool in enumerate(tools):
            assert tool() == 2 and f"the {kind} '" in shop.said, (number, shop.said)
            assert shop.rows() == before
    assert shop("import", "rows.jsonl", "--bulk") == 2 and shop.rows() == before
    assert shop("drop-range", "--prefix", "users:ann#", "--yes") == 2 and "Use `delete-range`" in shop.said
    assert shop("delete-range", "--prefix", WHOLE["queue"], "--limit", 2, "--yes") == 2 and "pass only" in shop.said


@pytest.mark.parametrize("delete", ["delete-range", pytest.param("drop-range", marks=LONG)])
def test_a_whole_layer_can_be_deleted_and_brought_back(shop, delete):
    assert shop("backup", "create", "backups") == 0
    before = shop.rows()
    for prefix in WHOLE.values():
        path = write_rows("rows.jsonl", shop.rows(prefix))
        for back in ["import", path], ["backup", "restore", "backups", "--prefix", prefix, "--yes"]:
            assert shop(delete, "--prefix", prefix, "--yes") == 0 and not shop.rows(prefix)
            assert shop(*back) == 0, shop.said
            assert shop.rows() == before
    assert not [*Path().glob("*progress")]


def test_keys_of_other_programs_are_not_refused(shop):
    rows = {b"users:total": b"1", b"search:C#": b"{}", b"queue:{mail}:note": b"", b"log.1:{other}:trimmed": b"0"}
    assert shop("import", write_rows("rows.jsonl", rows)) == 0, shop.said
    for prefix in "users:tot", "search:C", "queue:{mail}:no":
        assert shop("delete-range", "--prefix", prefix, "--yes") == 0 and "Deleted 1 key" in shop.said
    assert shop("drop-range", "--prefix", "users:cou", "--yes") == 0, shop.said


def test_deleted_records_take_their_index_entries_along(shop):
    assert shop("delete-range", "--prefix", "users:ann#", "--yes") == 0
    assert shop("delete-range", "--prefix", "users:bob#", "--limit", 1, "--yes") == 0
    shop.check()
    assert [user.email for user in shop.users.scan()] == ["bob2@example.org"]
    assert shop.users.index("city").count("Bern") == 1


@pytest.mark.parametrize(
    ("tenant", "other", "tag", "prefix"),
    [
        ("ann", "anna", False, "orders:ann#"),
        ("Ann Lee", "Ann", False, "orders:Ann%20Lee#"),
        (42, 420, False, "orders:b42#"),
        ("ann", "anna", True, "orders:{ann#}"),
    ],
)
def test_the_prefixes_in_the_manual_select_one_tenant(empty, tenant, other, tag, prefix):
    order = make_dataclass("Order", [("tenant", type(tenant)), ("number", int)])
    orders = empty.db.table(Table("orders", order, key=("tenant", "number"), tag=tag))
    orders.put_many([order(tenant, 1), order(other, 1)])
    assert empty("delete-range", "--prefix", prefix, "--yes") == 0
    assert [*orders.scan()] == [order(other, 1)]


def test_a_file_is_refused_before_its_first_row_and_a_pipe_before_the_first_of_the_layer(shop, monkeypatch):
    monkeypatch.setattr("shardkv.importing.parts.BATCH_ROWS", 2)
    before = shop.rows()
    plain = {b"new:%d" % number: b"" for number in range(4)}
    path = write_rows("rows.jsonl", plain | dict.fromkeys(shop.rows("users:ann#"), b"{}"))
    assert shop("import", path) == 2 and "line 5" in shop.said and shop.rows() == before
    assert shop.said.index("another --keyspace") < shop.said.index("delete-range"), "the safe way comes first"
    assert import_pipe(shop, path, monkeypatch) == 2 and shop.rows() == before | plain


@pytest.mark.parametrize("others", [[], ["--jobs", "1"], ["other.jsonl"]])
def test_a_layer_that_a_resumed_import_began_counts_as_new(shop, empty, monkeypatch, others):
    def store_and_fail(db, keys, *more, **options):
        stored = store_columns(db, keys, *more, **options)
        if any(key.startswith(b"queue:") for key in keys):
            raise KeyboardInterrupt
        return stored

    write_rows("other.jsonl", {b"a": b"plain"})
    words = "import", write_rows("rows.jsonl", shop.rows()), *others, "--last-wins"
    monkeypatch.setattr("shardkv.importing.parts.BATCH_ROWS", 2)
    with monkeypatch.context() as patch:
        patch.setattr(run, "store_columns", store_and_fail)
        assert empty(*words) == 130 and empty.rows("queue:") and not empty.rows("users:")
    assert empty(*words) == 2

    empty.users.put(User("eve", 1, "ann1@example.org", "Oslo"))  # the import has not begun this one
    assert empty(*words, "--resume") == 2 and "the table 'users'" in empty.said
    assert empty("delete-range", "--prefix", "users:", "--yes") == 0
    assert empty(*words, "--resume") == 0, empty.said
    assert empty.rows() == shop.rows() and not [*Path().glob("*progress")]


@pytest.mark.parametrize("how", ["file", "pipe", "workers", pytest.param("bulk", marks=LONG)])
def test_a_part_of_a_new_layer_is_repaired_or_named(shop, empty, monkeypatch, how):
    load = IMPORTS.get(how, lambda shop, path, _: shop("import", path, "--bulk", "--replace", "--yes"))
    rows = {key: value for key, value in shop.rows("users:").items() if b"!email:bob" not in key}
    del rows[b"users:ann#a1#"]
    entry = b"log.1:{chat}:entry:00000002" + b"f" * 20
    assert load(empty, write_rows("rows.jsonl", rows | {entry: b"late"}), monkeypatch) == 0, empty.said
    empty.check()
    empty.db.log("chat").append("later")
    assert [each.value for each in empty.db.log("chat").read()] == [b"late", b"later"]

    assert load(empty, write_rows("rows.jsonl", shop.rows("queue:{mail}:wait:")), monkeypatch) == 2
    assert empty.said.count("lacks its payload") == 2


@pytest.mark.parametrize("error", [ShardUnavailable, StorageError])
def test_the_repair_after_a_delete_outlasts_an_outage_or_says_how_to_finish(shop, monkeypatch, error):
    def fail_once(*arguments):
        monkeypatch.setattr(TableOwner, "repair", repair)
        raise error("It does not work now.")

    repair = TableOwner.repair
    monkeypatch.setattr(TableOwner, "repair", fail_once)
    code = shop("delete-range", "--prefix", "users:ann#", "--yes")
    assert (code == 0) == (error is ShardUnavailable), shop.said
    if code:
        assert "table verify users --repair" in shop.said and shop("table", "verify", "users", "--repair") == 0
    shop.check()


def test_undoing_one_tenant_repairs_the_indexes(shop):
    shop.users.put(User("cy", 1, "cy1@example.org", "Rome"))
    assert shop("backup", "create", "backups") == 0
    shop.users.delete("ann", 1)
    shop.users.put(User("ann", 2, "ann1@example.org", "Oslo"))
    shop.users.put(User("ann", 3, "ann2@example.org", "Rome"))
    shop.users.put(User("bob", 1, "bob1@example.org", "Oslo"))
    shop.users.put(User("cy", 1, "cy1@example.org", "Rome"), ttl=5000)
    assert shop("backup", "restore", "backups", "--prefix", "users:cy#", "--yes") == 0, shop.said
    assert shop("backup", "restore", "backups", "--prefix", "users:ann#", "--yes") == 0, shop.said
    shop.check()
    assert [user.email[:4] for user in shop.users.index("city").scan("Bern")] == ["ann1", "ann2", "bob2"]


@LONG
def test_a_tenant_does_not_come_back_from_before_a_migration(shop):
    def capitalize(user):
        return replace(user, city=user.city.upper())

    restore = "backup", "restore", "backups", "--yes", "--prefix"
    shop.users.migrate(lambda user: user, name="earlier")
    assert shop("backup", "create", "backups") == 0
    assert shop(*restore, "users:ann#") == 0, shop.said
    shop.users.migrate(capitalize, name="capitals")
    shop.users.delete("ann", 1)
    shop.users.put(User("eve", 1, "eve@example.org", "OSLO"))
    before = shop.rows()
    assert shop(*restore, "users:ann#") == 2 and "the migration capitals" in shop.said
    assert shop.rows() == before
    assert shop(*restore, "users:eve#") == 0 and shop.users.count("eve") == 0

    copy = f"{shop.db.keyspace}-old"
    assert shop(*restore, "users:", "--as", copy) == 0, shop.said
    with shop.cluster.client(keyspace=copy, timeout=60) as db:
        db.table(USERS).migrate(capitalize, name="capitals")
    Path("ann.jsonl").write_text(shop.cluster.run("table", "query", "users", "ann", "--keyspace", copy))
    assert shop("table", "import", "users", "ann.jsonl", "--replace") == 0, shop.said
    assert [user.city for user in shop.users.scan("ann")] == ["BERN", "BERN"]


@LONG
def test_a_restore_that_brings_back_a_duplicate_names_it_and_fails(shop):
    restore = "backup", "restore", "backups", "--prefix", "users:ann#", "--yes"
    assert shop("backup", "create", "backups") == 0
    shop.users.delete("ann", 1)
    shop.users.delete("ann", 2)
    shop.users.put(User("eve", 1, "ann1@example.org", "Oslo"))
    assert shop(*restore) != 0 and "('ann', 1) and ('eve', 1)" in shop.said
    assert [problem.kind for problem in shop.users.verify().problems] == ["duplicate"]
    shop.users.delete("eve", 1)
    assert shop(*restore) == 0
    shop.check()


def test_the_search_finds_every_owner_and_skips_the_keys_of_a_prefix(shop, monkeypatch):
    monkeypatch.setattr(key_owners, "PAGE_KEYS", 3)
    shop.db.put_many({f"{start}{number}": "" for start in ("a:", ":1:", "users:", "b ") for number in range(100)})
    shop.db.table(Table("queue", User, key="number")).put(User("ann", 1, "", ""))
    shop.db.put("other:!definition", "of another program")
    pages = [*key_owners.search(shop.db, ALL_KEYS)]
    assert sorted(str(owner) for page in pages for owner in page) == [
        "the log 'chat'",
        "the queue 'mail'",
        "the table 'queue'",
        "the table 'users'",
    ]
    assert len(pages) < 15


@LONG
@pytest.mark.skipif(not shutil.which("redis-server"), reason="needs redis-server")
def test_an_import_from_redis_stops_before_the_rows_of_a_layer(shop, empty, tmp_path):
    before = shop.rows()
    with redis_server(tmp_path) as port, redis.Redis("127.0.0.1", port) as source:
        for kind, prefix in WHOLE.items():
            source.flushall()
            source.mset(shop.rows(prefix))
            assert shop("import", f"redis://127.0.0.1:{port}") == 2 and f"the {kind} '" in shop.said
            assert empty("import", f"redis://127.0.0.1:{port}") == 0, empty.said
            assert empty.rows(prefix) == shop.rows(prefix)
    assert shop.rows() == before


@LONG
def test_a_restore_of_lost_keys_repairs_the_indexes(tmp_path):
    with backup_world.cluster(tmp_path / "cluster", 2) as world, world.client(timeout=60) as db:
        users = db.table(USERS)
        users.put_many(User("ann", number, f"old{number}", "Bern") for number in range(40))
        world.admin.create_backup("backups")
        users.put_many(User("ann", number, f"new{number}", "Oslo") for number in range(40))
        backup_world.lose(world, tmp_path / "cluster", "node-2")
        world.admin.restore_backup("backups", lost=True)
        assert {user.city for user in users.scan()} == {"Bern", "Oslo"}
        assert users.count() == 40 and users.verify().ok


@LONG
def test_lost_records_from_before_a_migration_are_named(tmp_path):
    def capitalize(user):
        return replace(user, city=user.city.upper())

    with backup_world.cluster(tmp_path / "cluster", 2) as world, world.client(timeout=60) as db:
        users, others = db.table(USERS), db.table(Table("others", User, key=("tenant", "number")))
        for table in users, others:
            table.put_many(User(f"t{number}", number, f"{number}", "Bern") for number in range(40))
        others.migrate(capitalize, name="earlier")
        world.admin.create_backup("backups")
        backup_world.lose(world, tmp_path / "cluster", "node-2")
        survivors = users.migrate(capitalize, name="capitals")
        with pytest.raises(InvalidRecord, match=f"capitals has run since {40 - survivors} records") as raised:
            world.admin.restore_backup("backups", lost=True)
        assert "others" not in str(raised.value)
        assert users.migrate(capitalize) == 40 - survivors
        assert [user.city for user in users.scan()] == ["BERN"] * 40 and users.verify().ok
