"""Secured, replicated clusters of the last release are upgraded in place, under load.

With UPGRADE_MB=2000, the first test upgrades that much data at the default sizes.
"""

import json
import os
import random
import re
import shutil
import signal
import time
from contextlib import ExitStack, closing, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from urllib.parse import quote, urlencode

import pytest
import redis

from shardkv import Admin, AuthError, Client, LockHeld, ReadOnly, UnknownKeyspace, __version__
from tests.releases import upgrade_load
from tests.releases.launched_cluster import LaunchedCluster, old_cluster, scrape
from tests.releases.running_load import CELERY_SETTINGS, ended, finish, running_load
from tests.shardkv.contrib.celery_world import CeleryWorld
from tests.worlds.ports import free_port
from tests.worlds.releases import LAST, LAST_VERSION, ROOT, release
from tests.worlds.waiting import until
from tests.worlds.web import total

MEGABYTES = int(os.environ.get("UPGRADE_MB", "0"))
SCRIPT = """
local keys = redis.call('KEYS', 'lua:*')
for _, key in ipairs(keys) do redis.call('INCRBY', KEYS[1], redis.call('GET', key)) end
return keys
"""
PASSWORD = "a-password-for-the-test"
INTERRUPTED_START = re.compile(r'Traceback .*\n(  .*\n)*  File .*/compaction/worker.py", .*<module>\n(  .*\n)*.*')
"""A storage worker that starts during the installation sees files of both releases. Its node starts another."""
SHOP_PREFIXES = ("orders:", "queue:", "celery", "runs:", "notes")
"""The grants that the manual names for a table, queues and Celery, and those for the keys of the tasks."""

pytestmark = [pytest.mark.long, pytest.mark.timeout(900 + MEGABYTES)]


def check_logs(directory):
    for log in (directory / "shardkv-data/logs").iterdir():
        text = INTERRUPTED_START.sub("", log.read_text())
        assert not re.findall(".*(?:Traceback|ImportError|ModuleNotFound).*", text), log


def stored_moment(follower, db, name):
    """Write `name` as the value of `moment`. Return the time of a stored moment that has it, and its fewest rows."""
    db.put("moment", name)
    rows = db.count(prefix="row")
    written_ms = time.time() * 1000
    stored_ms = next(ms for line in follower.stdout if (ms := json.loads(line)["stored_ms"]) > written_ms + 100)
    return datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=stored_ms), rows


def megabyte(number):
    data = random.Random(number).randbytes(1_000_000)
    return {b"%05d:%06d" % (number, at): data[at : at + 4000] for at in range(0, len(data), 4000)}


def use_old_processes(cluster, admin, login, web_port):
    """Make the old processes load modules and start programs, which now come from the new files."""
    cluster.run("user add ann --password-stdin", input=PASSWORD)
    cluster.run("user grant ann admin")
    tls = {"ssl": True, "ssl_ca_certs": login["ca_file"]}
    with redis.Redis("127.0.0.1", cluster.port, username="ann", password=PASSWORD, **tls) as db:
        db.mset({"lua:a": 1, "lua:b": 2})
        assert db.eval(SCRIPT, 1, "total") == [b"lua:a", b"lua:b"]
        assert db.get("total") == b"3"
    assert "shardkv_" in scrape(web_port, {"user": "ann", "password": PASSWORD})
    before = {shard.id for shard in admin.shards()}
    assert admin.wait_job(admin.split_shard(1).id).state == "done"
    halves = [shard.id for shard in admin.shards() if shard.id not in before]
    assert admin.wait_job(admin.merge_shards(*halves).id).state == "done"
    cluster.run("cluster compact")
    assert cluster.versions() == {LAST_VERSION}


def use_old_launcher(cluster, admin):
    """It starts nodes of the new release."""
    cluster.run("cluster add-node --no-rebalance")
    os.kill(cluster.record_of("node-2")["pid"], signal.SIGKILL)
    expected = {"node-1": LAST_VERSION, "node-2": __version__, "node-3": LAST_VERSION, "node-4": __version__}
    until(lambda: {node.name: node.version for node in admin.nodes()} == expected, timeout_s=60)
    cluster.run("cluster wait")


def turn_on_leases(cluster, db, login, web_port):
    def leased_reads():
        for account in upgrade_load.ACCOUNTS:
            db.get(account)
        return total(scrape(web_port, login), "leased_reads_total")

    assert not leased_reads()
    cluster.run("cluster settings read_leases=true")
    until(leased_reads, timeout_s=120)


@contextmanager
def running_standby(source, login):
    """Start a standby on the location that the old `follow` began. Yield it, and a client with the source's login."""
    directory = source.directory / "west"
    directory.mkdir()
    standby = LaunchedCluster(LAST, directory)
    standby.installation.upgrade()
    standby.up("--nodes 1 --secure", config="")
    try:
        standby.run("standby create ../backups")
        with ended(standby.start("standby run ../backups --quiet")):
            until(lambda: "It has the data of" in standby.run("cluster status"), timeout_s=120 + MEGABYTES)
            login = login | {"ca_file": str(directory / "shardkv-data/tls/ca.pem")}
            with Client(standby.address, timeout=60, **login) as copy:
                yield standby, copy
    finally:
        standby.run("cluster down")
    check_logs(directory)


def check_standby(db, copy):
    """It gets a row that the load has yet to write, and shows no half of a transfer."""
    rows = db.count(prefix="row")
    until(lambda: copy.count(prefix="row") > rows, timeout_s=120)
    with copy.snapshot() as snapshot:
        upgrade_load.check_state(snapshot)


def check_promotion(db, standby, copy):
    """The load must have ended, and `follow` must have stored its last write."""
    standby.run("standby promote")
    assert dict(copy.scan()) == dict(db.scan())
    copy.put("moment", "promoted")


def test_nothing_is_lost_or_missed_and_moments_from_both_sides_restore(tmp_path):
    web_port = free_port()
    with ExitStack() as stack:
        options = f"--replicas 3 --secure --lua --web-port {web_port}"
        sizes = {"config": ""} if MEGABYTES else {}
        cluster = stack.enter_context(old_cluster(LAST, tmp_path, options, **sizes))
        login = cluster.add_user("admin")
        db = stack.enter_context(Client(cluster.address, timeout=60, **login))
        admin = stack.enter_context(Admin(cluster.address, timeout=120, **login))
        admin.create_keyspace("archive", shards=4, replicas=3)
        archive = stack.enter_context(Client(cluster.address, keyspace="archive", timeout=120, **login))
        for number in range(MEGABYTES):
            archive.put_many(megabyte(number))
        load = stack.enter_context(running_load(release(LAST).python, cluster.address, json.dumps(login), "0.1"))
        holder = stack.enter_context(ended(cluster.start("lock --ttl 40 nightly -- cat")))
        until(lambda: db.exists("nightly"), timeout_s=60)

        follow = "backup follow backups --every 1 --json"
        with ended(cluster.start(follow)) as follower:
            moments = {"before": stored_moment(follower, db, "before")}
            cluster.installation.upgrade()
            use_old_processes(cluster, admin, login, web_port)
            use_old_launcher(cluster, admin)
            cluster.restart_as_documented()
            moments["restarted"] = stored_moment(follower, db, "restarted")
        with ended(cluster.start(follow)) as follower:
            stored_moment(follower, db, "first-of-the-new-follower")
            moments["after"] = stored_moment(follower, db, "after")
            turn_on_leases(cluster, db, login, web_port)
            standby, copy = stack.enter_context(running_standby(cluster, login))
            check_standby(db, copy)

            with pytest.raises(LockHeld):
                db.lock("nightly", ttl=1, wait=0).acquire()
            for process in (holder, load):
                process.stdin.close()
                assert process.wait() == 0
            stored_moment(follower, db, "last")
        for number in range(MEGABYTES):
            assert dict(archive.scan(prefix=f"{number:05}:")) == megabyte(number)
        cluster.run("cluster verify")
        cluster.run("backup verify backups")
        for name, (at, fewest_rows) in moments.items():
            admin.restore_backup(tmp_path / "backups", at=at, keyspace="default", as_name=name, replicas=1)
            with Client(cluster.address, keyspace=name, timeout=60, **login) as restored:
                assert restored.get("moment") == name.encode()
                assert upgrade_load.check_state(restored) >= fewest_rows
        assert moments["before"][1] < moments["restarted"][1] < moments["after"][1], "the load has paused"
        check_promotion(db, standby, copy)
    check_logs(tmp_path)


def add_shop_user(cluster, ca_file):
    """Return the URL of a user who has only the rights that the shops need."""
    token = cluster.run("user add shop").strip()
    for prefix in SHOP_PREFIXES:
        cluster.run(f"user grant shop write --prefix {prefix}")
    return f"shardkvs://shop:{quote(token, safe='')}@{cluster.address}/default?ca_file={ca_file}"


def wait_for_shop(db, shop):
    """Wait until a shop has placed more orders and sent more tasks, and these are done."""
    orders = upgrade_load.orders_in(db)
    number = orders.count(shop) + 2
    tasks = db.count(prefix=f"runs:{shop}:") + 2
    until(lambda: getattr(orders.get(shop, number), "state", None) == "shipped", timeout_s=120)
    until(lambda: db.exists(f"runs:{shop}:{tasks}"), timeout_s=120)


def test_no_order_job_or_task_is_lost_or_doubled(tmp_path):
    """The workers and the new shop share the installation of the cluster. The old shop has its own."""
    shutil.copy(ROOT / "tests/shardkv/contrib/celery_app.py", tmp_path)
    with ExitStack() as stack:
        cluster = stack.enter_context(old_cluster(LAST, tmp_path, "--replicas 3 --secure"))
        python = cluster.installation.python
        login = cluster.add_user("admin")
        url = add_shop_user(cluster, login["ca_file"])
        db = stack.enter_context(Client(cluster.address, timeout=60, **login))
        workers = stack.enter_context(closing(CeleryWorld(url, tmp_path, **CELERY_SETTINGS)))
        workers.start("old", app="celery_app", cwd=tmp_path, python=python)
        old_shop = stack.enter_context(running_load(release(LAST).python, url, "--shop", "old"))
        assert cluster.versions() == {LAST_VERSION}

        cluster.run("backup create backups")
        cluster.installation.upgrade()
        cluster.restart_as_documented()
        wait_for_shop(db, "old")

        workers.start("new", app="celery_app", cwd=tmp_path, python=python)
        new_shop = stack.enter_context(running_load(python, url, "--shop", "new"))
        until(lambda: " succeeded in " in workers.log("new"), timeout_s=120)
        assert workers.shut_down("old").wait(120) == 0
        wait_for_shop(db, "old")
        reports = {"old": json.loads(finish(old_shop))}

        wait_for_shop(db, "new")
        reports["new"] = json.loads(finish(new_shop))
        assert workers.shut_down("new").wait(120) == 0

        print(reports)
        assert [report["version"] for report in reports.values()] == [LAST_VERSION, __version__]
        upgrade_load.check_shops(db, reports)
        assert workers.counts() == {}
        for name in ("old", "new"):
            assert not re.findall(".*(?:Traceback|ERROR|task_may_run_again).*", workers.log(name))
        cluster.run("cluster verify")
    check_logs(tmp_path)


class Site:
    """An earlier cluster with read leases, and with the two commands that docs/standby.md runs at each site."""

    def __init__(self, stack, directory, other):
        directory.mkdir()
        self.web_port = free_port()
        options = f"--replicas 3 --secure --web-port {self.web_port}"
        self.cluster = stack.enter_context(old_cluster(LAST, directory, options))
        self.cluster.run("cluster settings read_leases=true")
        self.data = directory / "shardkv-data"
        self._location = directory.with_name(f"from-{directory.name}")
        self._other = other
        self._commands = {}
        self._stack = stack

    def start_follow(self):
        self._start(f"backup follow {self._location} --every 1 --quiet")
        until((self._location / "ends/all").exists, timeout_s=120)

    def start_run(self):
        self._start(f"standby run ../from-{self._other} --quiet")

    def _start(self, line):
        self._commands[line] = self._stack.enter_context(ended(self.cluster.start(line)))

    def upgrade(self):
        self.cluster.installation.upgrade()
        self.cluster.restart_as_documented()
        self.check_commands()
        for line, command in self._commands.items():
            command.terminate()
            command.wait()
            self._start(line)

    def check_commands(self):
        assert [line for line, command in self._commands.items() if command.poll() is not None] == []

    def wait_for_leased_reads(self, db, login):
        def leased_reads():
            db.get_many(upgrade_load.ACCOUNTS)
            return total(scrape(self.web_port, login), "leased_reads_total")

        until(leased_reads, timeout_s=120)


def url_of(login, *sites, **options):
    addresses = ",".join(site.cluster.address for site in sites)
    query = urlencode({"ca_file": login["ca_file"], **options})
    return f"shardkvs://{login['user']}:{quote(login['password'], safe='')}@{addresses}/default?{query}"


def wait_for_copy(db, copy):
    """Wait until a standby has a write that its source gets now. It may not even know the user yet."""

    def has_arrived():
        with suppress(AuthError, UnknownKeyspace):
            return copy.get("probe") == str(probe).encode()

    probe = db.incr("probe")
    until(has_arrived, timeout_s=120)


@pytest.mark.parametrize("first", ["standby", "source"])
def test_two_sites_are_upgraded_one_after_the_other_and_then_switch(tmp_path, first):
    """All loads are clients of the earlier release."""
    python = release(LAST).python
    with ExitStack() as stack:
        east, west = Site(stack, tmp_path / "east", "west"), Site(stack, tmp_path / "west", "east")
        (tmp_path / "cas.pem").write_text("".join((site.data / "tls/ca.pem").read_text() for site in (east, west)))
        login = east.cluster.add_user("admin") | {"ca_file": str(tmp_path / "cas.pem")}
        east_id = json.loads((east.data / "node-1/node.json").read_text())["cluster_id"]
        both = url_of(login, east, west, cluster_id=east_id)
        db, copy = (stack.enter_context(Client(url_of(login, site), timeout=60)) for site in (east, west))
        east.start_run()  # first: it shows no progress, and must have loaded its modules before the installation
        east.start_follow()
        west.cluster.run("standby create ../from-east")
        west.start_run()
        load = stack.enter_context(running_load(python, both, "{}", "0.1"))
        shop = stack.enter_context(running_load(python, both, "--orders", "east"))
        log = stack.enter_context(running_load(python, both, "--log", "sales"))
        wait_for_copy(db, copy)
        west.start_follow()
        reader = stack.enter_context(running_load(python, url_of(login, west), "--standby"))
        east.wait_for_leased_reads(db, login)

        for site in (west, east) if first == "standby" else (east, west):
            site.upgrade()
            check_standby(db, copy)
        east.wait_for_leased_reads(db, login)
        finish(reader), finish(load)
        reports = {"east": json.loads(finish(shop))}
        entries = int(finish(log))
        db.append(upgrade_load.log_prefix("sales"), str(entries))
        db.queue("mail").put("waits through the switch")
        expected = dict(db.scan())

        west.cluster.run(
            f"standby switch --from {east.cluster.address} --timeout 120"
            f" --from-secret-file {east.data}/run/secret --from-ca-file {east.data}/tls/ca.pem"
        )
        assert dict(copy.scan()) == expected
        with pytest.raises(ReadOnly):
            db.put("probe", "0")
        copy.append(upgrade_load.log_prefix("sales"), str(entries + 1))
        assert [int(value) for _, value in copy.scan(prefix=upgrade_load.log_prefix("sales"))] == [*range(entries + 2)]
        assert [int(entry.value) for entry in copy.log("sales").read()] == [*range(entries)]
        with copy.queue("mail").take() as job:
            assert job.payload == "waits through the switch"
        with running_load(python, both, "--orders", "west") as shop:
            reports["west"] = json.loads(finish(shop))
        print(reports)
        upgrade_load.check_orders(copy, reports)
        until(lambda: dict(db.scan()) == dict(copy.scan()), timeout_s=120)
        west.wait_for_leased_reads(copy, login)
        for site in (east, west):
            site.check_commands()
            site.cluster.run("cluster verify")
    for site in (east, west):
        check_logs(site.cluster.directory)
