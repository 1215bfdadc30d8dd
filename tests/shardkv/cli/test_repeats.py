"""Every command that changes a cluster can be repeated. A new command must join one of the lists."""

import json
import os
import random
import shlex
import subprocess
import time
from types import SimpleNamespace

import msgspec
import pytest

from shardkv import Admin, AuthError, Client, InvalidArgument
from shardkv.servers.metadata import removals
from shardkv.wire.messages import MetaTxn
from tests.shardkv.cli.command_tree import commands
from tests.worlds.cluster import cluster_world, shardkv
from tests.worlds.commands import forked_command
from tests.worlds.waiting import until

SCRIPT = """
    keyspace create shop --partition range --split-at m --max-size 1G; keyspace set shop --max-size 2G;
    keyspace create shop --partition range --split-at m --shards 2; keyspace drop shop --yes;
    user add ann; user grant ann read; user revoke ann read; user rotate ann --finish; user remove ann
"""
LONG_SCRIPT = """
    keyspace set default --replicas 1; cluster set-replicas 1; cluster settings auto_split=false;
    keyspace set default --partition range --rate 50; keyspace set default --partition hash;
    cluster forget-loss default --yes; cluster free-history --all --yes; backup unfollow --yes;
    cluster recover node-1 --accept-data-loss --yes; drop-range --prefix a --yes;
    standby stop-writes; standby resume-writes; standby dismiss; standby cancel;
    cluster add-node --name spare; cluster rebalance; cluster compact; cluster remove-node spare --yes;
    cluster resize 3 --yes; cluster resize 2 --yes
"""
IN_OTHER_TESTS = {
    "here": """
        shard move; shard split; shard merge; job pause; job resume; job cancel; cluster forget; cluster up;
        cluster down
    """,
    "tests/shardkv/standby": "standby create; standby promote; standby switch",
    "tests/deployment": "host up; host uninstall; host service; host close-old-access; host rebuild-metadata",
}
EXCEPTIONS = {
    "It does its work again, which is what it is for.": """
        cluster restart; host restart; host upgrade; cluster renew-certificate; host renew-certificates; meta rebuild;
        host secret new; host secret add; host secret drop-old
    """,
    "An id ends by itself, so one that is gone looks like one that is misspelled.": "cluster disconnect",
    "Without an ADDRESS: the machine has no record of its cluster afterward.": "host remove",
    "It cannot tell its own data from later writes, so a second run needs --replace.": "backup restore",
}
"""Also some forms of the others: `user rotate` and `add-node` without a password or name, and `free-history ID`."""
CHANGE_NO_CLUSTER = """
    put; get; delete; pop; incr; batch; exists; ttl; expire; persist; scan; range; count; delete-range; watch; lock;
    table; queue; import; export; ping; shell; bench; completion; store; web; node run; router run; meta run;
    cluster clients; cluster history; cluster hot; cluster logs; cluster slow; cluster status; cluster verify;
    cluster wait; shard list; keyspace list; job list; job show; job watch; user list; standby check; standby run;
    backup create; backup follow; backup list; backup new-key; backup prune; backup unlock; backup verify;
    host check; host kubernetes-secret
"""
"""They read, change only keys or files, or run until they are stopped."""


def lines(*lists):
    return [line.strip() for each in lists for line in each.split(";")]


def test_every_command_is_repeated_or_has_a_reason():
    listed = lines(SCRIPT, LONG_SCRIPT, *IN_OTHER_TESTS.values(), *EXCEPTIONS.values())
    unchanging = lines(CHANGE_NO_CLUSTER)
    for name, _ in commands():
        is_listed = any(f"{line} ".startswith(f"{name} ") for line in listed)
        assert is_listed != (name in unchanging or name.split()[0] in unchanging), name


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    with (
        cluster_world(tmp_path_factory.mktemp("repeats"), "--nodes", "2", "--shards", "2") as world,
        Admin(world.address) as world.admin,
    ):
        world.admin.change_settings(auto_balance=False, auto_merge=False)
        yield world


@pytest.fixture
def kv(run, world, monkeypatch):
    """Run a line with --json, check its exit code, and return what it printed."""
    monkeypatch.setenv("SHARDKV_ROUTER", world.address)

    def run_line(line, code=0, **options):
        done = run(*shlex.split(line), "--json", **options)
        assert done.code == code, (line, done.err)
        return json.loads(done.out)

    return run_line


def state_of(admin):
    return (
        [(each.name, each.state, each.shards, each.replicas, each.max_bytes) for each in admin.keyspaces()],
        [(each.name, each.wish) for each in admin.nodes()],
        [(each.id, each.node) for each in admin.shards()],
        admin.users(),
        admin.settings(),
    )


@pytest.mark.parametrize("script", [SCRIPT, pytest.param(LONG_SCRIPT, marks=pytest.mark.long)], ids=["short", "long"])
def test_a_second_run_succeeds_and_changes_nothing(kv, world, script):
    for line in lines(script):
        kv(line)
        before = state_of(world.admin)
        kv(line)
        assert state_of(world.admin) == before or line.startswith("drop-range"), line  # a drop replaces shards


def test_a_misspelled_name_fails(kv):
    kv("user add bob"), kv("user grant bob read --prefix a"), kv("user revoke bob read --prefix a")
    for line in lines("""
        keyspace drop shpo --yes; keyspace set shpo --replicas 1; user remove anne; user revoke bob read --prefix b;
        user revoke bbo read --prefix a; user remove default; cluster forget router-8; cluster remove-node ndoe-1;
        shard move 999 node-1; shard split 999; shard merge 998 999; job pause 999; job resume 999; job cancel 999
    """):
        assert kv(line, 2)["error"]["code"] != "usage", line


@pytest.mark.parametrize(
    ("options", "difference"),
    [
        ("--partition range --cache --max-size 1G", "is partitioned by hash"),
        ("--shards 2 --cache --max-size 1G", "has 1 shard"),
        ("--replicas 3 --cache --max-size 1G", "has 1 replica"),
        ("--cache --max-size 2G", "has a maximum size"),
        ("--max-size 1G --when-full evict", "is a cache"),
        ("", "is a cache"),
    ],
)
def test_another_keyspace_under_the_same_name_fails(kv, options, difference):
    kv("keyspace create pages --shards 1 --cache --max-size 1G")
    assert f"already exists, but {difference}" in kv(f"keyspace create pages {options}", 2)["error"]["message"]
    assert kv(f"keyspace create pages {options} --if-not-exists")["cache"]


def test_a_number_of_shards_that_the_keys_contradict_is_refused(kv):
    assert "gives 2 shards" in kv("keyspace create k --partition range --split-at m --shards 5", 2)["error"]["message"]


def logs_in(world, user, password):
    try:
        with Client(world.address, user=user, password=password) as db:
            db.ping()
    except AuthError:
        return False
    return True


def test_a_user_that_exists_gets_no_token_that_does_not_work(kv, run, world):
    token = kv("user add app")["token"]
    assert kv("user add app") == {"name": "app", "token": None} and not run("user", "add", "app").out
    assert logs_in(world, "app", token)


@pytest.mark.long
def test_a_password_is_compared(kv, world):
    for _ in range(2):
        kv("user add analyst --password-stdin", stdin=b"first")
    kv("user add analyst --password-stdin", 2, stdin=b"another"), kv("user add analyst", 2)
    for _ in range(2):
        kv("user rotate analyst --password-stdin", stdin=b"second")
    assert logs_in(world, "analyst", "first") and logs_in(world, "analyst", "second")


@pytest.mark.long
def test_a_second_run_follows_the_job_of_the_first(kv, world):
    with world.client(keyspace=(name := world.new_keyspace(shards=1))) as db:
        db.put_many({b"%03d" % number: random.randbytes(2000) for number in range(200)})
    [shard] = world.admin.shards(name)
    target = next(each.name for each in world.admin.nodes() if each.state == "serving" and each.name != shard.node)
    move = f"shard move {shard.id} {target} --from {shard.node}"
    first = kv(f"{move} --rate 1K --no-wait")["job"]["id"]
    assert kv(f"{move} --timeout 0.3", 3)["error"]["detail"]["job"] == first
    for verb, states in (
        ("pause", {"paused"}),
        ("resume", {"planned", "running"}),
        ("cancel", {"cancelling", "cancelled"}),
    ):
        assert {kv(f"job {verb} {first}")["state"] for _ in range(2)} <= states
    world.admin.wait_job(first)
    kv(f"job resume {first}", 2), kv(f"job pause {first}", 2)
    second = kv(f"{move} --rate 1K --no-wait")["job"]["id"]
    followed = kv(f"{move} --rate 100")["job"]
    assert (followed["id"], followed["state"], followed["rate_bytes_s"]) == (second, "done", 100_000_000)
    assert kv(move)["job"] is kv(f"shard move {shard.id} {target}")["job"] is None
    kv(f"shard move {shard.id} {target} --from ndoe-1", 2), kv(f"job cancel {second}", 2)

    split = kv(f"shard split {shard.id} --at 8000000000000000")["job"]
    assert kv(f"shard split {shard.id} --at 8000000000000000")["job"] == kv(f"shard split {shard.id}")["job"] == split
    kv(f"shard split {shard.id} --at 4000000000000000", 2)
    left, right = split["done"]
    assert kv(f"shard merge {left} {right}")["job"] == kv(f"shard merge {right} {left}")["job"]


@pytest.mark.long
def test_a_second_run_follows_a_change_of_replicas(run, tmp_path):
    with cluster_world(tmp_path, "--nodes", "3", "--shards", "1") as world, Admin(world.address) as admin:
        admin.pause_job(job := admin.set_replicas("default", 3).id)
        words = "keyspace", "set", "default", "--no-wait", "--json", "--router", world.address, "--replicas"
        assert json.loads(run(*words, "3").out)["job"]["id"] == job
        assert run(*words, "1").code == 2


@pytest.mark.long
def test_a_cluster_is_started_and_stopped_twice(tmp_path):
    (config := tmp_path / "config.toml").write_text("[cluster]\nshards = 1\n")
    where = "--data-dir", str(tmp_path / "data")
    up = "cluster", "up", "--detach", "--port", "0", "--nodes", "1", "--config", str(config), *where
    try:
        assert forked_command(*up, "--routers", "2")[0] == 0
        code, printed = forked_command(*up, "--routers", "2", "--read-leases")
        assert code == 0 and "already up" in printed, printed
        assert "read_leases = true" in forked_command("cluster", "settings", *where)[1]
        for other in (["--routers", "1"], ["--nodes", "2"], ["--insecure"], ["--forget", "routers"]):
            assert forked_command(*up, *other)[0] == 3, other
        assert [forked_command("cluster", "down", *where)[0] for _ in range(2)] == [0, 0]
        assert forked_command(*up, "--lua")[0] == forked_command(*up, "--lua")[0] == 0
        assert forked_command(*up)[0] == 3  # it is weaker than this start asks for
        os.utime(config, (time.time() + 5,) * 2)
        assert forked_command(*up, "--lua")[0] == 3
    finally:
        forked_command("cluster", "down", *where)


@pytest.mark.long
def test_a_process_is_forgotten_twice(kv, world):
    meta = world.status()["meta_address"]
    with subprocess.Popen(shardkv("router", "run", "--name", "router-9", "--meta", meta, "--port", "0")) as router:
        try:
            until(lambda: any(each.name == "router-9" for each in world.admin.status().processes))
        finally:
            router.kill()
    until(lambda: all(each.state != "serving" for each in world.admin.status().processes if each.name == "router-9"))
    assert kv("cluster forget router-9") == kv("cluster forget router-9") == {"forgotten": "router-9"}


def test_the_latest_removals_are_remembered_in_a_fixed_format():
    stored, existing = {}, set()

    def command(cluster, arguments, wall_ms):
        if arguments["name"] not in existing:
            raise InvalidArgument("There is none.", detail={"missing": True})
        existing.remove(arguments["name"])
        return MetaTxn([], []), {}

    def remove(name):
        view = SimpleNamespace(entries=lambda prefix: [SimpleNamespace(key=key) for key in stored])
        try:
            txn, _ = removals.remembered(view, "drop_keyspace", command)(None, {"name": name}, 0)
        except InvalidArgument as error:
            return error.detail["was_removed"]
        for put in txn.puts:
            stored.pop(put.key, None)
            stored.update({put.key: put.value} if put.value else {})
        return None

    existing.update(names := ["shop", *map(str, range(removals.KEPT))])
    remove("shop")
    assert stored == {"removals/31e1175b22557bca": msgspec.msgpack.encode({"format": 1})}
    assert [remove(name) for name in names] == [True, *[None] * removals.KEPT]
    assert len(stored) == removals.KEPT and [remove(name) for name in names[:2]] == [False, True]
