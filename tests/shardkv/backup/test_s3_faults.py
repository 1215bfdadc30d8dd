"""Outages, slow links, leases, signals and settings, with a mock of S3."""

import itertools
import json
import os
import signal
import ssl
import subprocess
import sys
import threading
import time

import pytest

from shardkv.backup import cluster as cluster_module
from shardkv.backup import list_backups, prune_backups, verify_backups
from shardkv.backup.location import s3 as s3_module
from shardkv.backup.location import s3_lease, s3_requests
from shardkv.backup.location.repository import open_objects
from shardkv.errors import InvalidArgument, StorageError, StoreLocked
from shardkv.transport.security.certificates import create_authority, issue
from tests.cases import long_only
from tests.shardkv.backup.world import GOLDEN, cluster, contents, fill, states
from tests.worlds.following import following, restored
from tests.worlds.s3_mock import HANG_UP, LOCATION, mock_s3
from tests.worlds.waiting import until

ELSEWHERE = {"host": "other", "pid": 7, "pid_space": "other", "token": "t"}
NO_KEYS = {"AWS_ACCESS_KEY_ID": None, "AWS_SECRET_ACCESS_KEY": None}


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr(s3_requests, "PAUSE_MIN_S", 0.001)
    monkeypatch.setattr(s3_lease, "POLL_INTERVAL_S", 0.001)


def set_variables(monkeypatch, variables):
    for name, value in variables.items():
        monkeypatch.delenv(name) if value is None else monkeypatch.setenv(name, value)


@pytest.mark.parametrize("status", [503, HANG_UP, *long_only(429)])
def test_each_request_outlasts_a_failure(s3, status):
    s3.load(GOLDEN)
    requests = itertools.count()
    s3.fault = lambda method, key: status if next(requests) % 3 == 0 else None
    assert verify_backups(LOCATION).ok
    assert len(prune_backups(LOCATION, keep=1).removed) == 1
    assert "kv/lock" not in s3.objects


def test_a_put_of_the_lock_that_meets_another_request_is_repeated(s3):
    s3.load(GOLDEN)
    puts = itertools.count()
    s3.fault = lambda method, key: 409 if (method, key) == ("PUT", "kv/lock") and not next(puts) else None
    s3.code = "ConditionalRequestConflict"
    assert len(prune_backups(LOCATION, keep=1).removed) == 1 and next(puts) > 1


@pytest.mark.parametrize(("status", "cause"), [(501, "conditional puts"), (507, "Free some space"), (405, "its log")])
def test_a_refusal_that_is_not_about_the_keys_does_not_blame_them(s3, status, cause):
    s3.load(GOLDEN)
    s3.fault = lambda method, key: status if method == "PUT" else None
    with pytest.raises(StorageError, match=cause) as refusal:
        prune_backups(LOCATION, keep=1)
    assert "KEY" not in str(refusal.value)


def test_a_lasting_outage_or_a_refusal_is_not_damage(s3, monkeypatch):
    s3.load(GOLDEN)
    monkeypatch.setattr(s3_requests, "OUTAGE_S", 0.01)
    s3.fault = lambda method, key: 503 if key.endswith("manifest") else None
    with pytest.raises(StorageError, match="503"):
        list_backups(LOCATION)
    s3.fault, s3.code = lambda method, key: 403 if method == "GET" and ".sst" in key else None, "InvalidObjectState"
    backup = verify_backups(LOCATION).backups[0]
    assert (backup.state, "archive" in backup.problems[0]) == ("unreadable", True)


@pytest.mark.long
def test_keys_that_cannot_write_can_restore(world, s3):
    s3.load(GOLDEN)
    s3.fault = lambda method, key: 403 if method in ("PUT", "DELETE") else None
    assert world.admin.restore_backup(LOCATION, keyspace="ranged").keyspaces


def test_a_lock_expires_by_the_clock_of_the_server_unless_it_is_renewed(s3):
    def renew(step):
        s3.put("kv/lock", json.dumps(ELSEWHERE | {"lease_s": 180, "renewals": 1}).encode())

    s3.load(GOLDEN)
    s3.ahead_s = -100_000
    s3.put("kv/lock", json.dumps(ELSEWHERE | {"lease_s": 180}).encode())
    with pytest.raises(StoreLocked, match="process 7 on other"):
        prune_backups(LOCATION, on_progress=renew)
    s3.ahead_s += 182
    assert prune_backups(LOCATION).kept
    s3.put("kv/lock", json.dumps(ELSEWHERE).encode())  # as version 0.2.0 wrote it
    s3.ahead_s += 3600
    with pytest.raises(StoreLocked):
        prune_backups(LOCATION)
    s3.ahead_s += 86_400
    assert prune_backups(LOCATION).kept


def test_a_command_waits_for_a_lock_to_expire(s3):
    s3.put("kv/lock", json.dumps(ELSEWHERE | {"lease_s": 0.05}).encode())
    with open_objects(LOCATION).locked() as check:
        check()


def test_a_holder_renews_its_lock_and_notices_its_loss(s3, monkeypatch):
    monkeypatch.setattr(s3_lease, "RENEW_INTERVAL_S", 0.005)
    with open_objects(LOCATION).locked() as check:
        until(lambda: json.loads(s3.objects["kv/lock"][0])["renewals"] > 2)
        with s3.lock:
            s3.put("kv/lock", json.dumps(ELSEWHERE).encode())
        with pytest.raises(StoreLocked):
            check()
    assert json.loads(s3.objects["kv/lock"][0]) == ELSEWHERE


@pytest.mark.long
def test_a_follow_yields_to_another_machine_and_takes_over_when_that_is_lost(world, s3):
    def hold_lock(lease_s):
        with s3.lock:
            s3.put("kv/follow.lock", json.dumps(ELSEWHERE | {"lease_s": lease_s}).encode())

    with world.client(timeout=60) as db, following(world, LOCATION, wait_for_lock=True) as moment:
        hold_lock(180)
        until(lambda: any("Waiting to take over" in each.notice for each in moment.reports), timeout_s=60)
        db.put("meanwhile", "x")
        assert json.loads(s3.objects["kv/follow.lock"][0])["host"] == "other"
        hold_lock(0.5)
        at = moment()
    assert len(list_backups(LOCATION)) == 1
    assert restored(world, LOCATION, at) == contents(world, "default")
    assert verify_backups(LOCATION).ok


def test_a_reader_is_spared_until_its_lease_expires(s3):
    s3.load(GOLDEN)
    oldest = list_backups(LOCATION)[0].id
    with open_objects(LOCATION).reading(oldest):
        assert prune_backups(LOCATION, keep=1).spared == [oldest]
        s3.ahead_s += 182
        assert prune_backups(LOCATION, keep=1).removed == [oldest]


@pytest.mark.long
def test_a_lock_that_cannot_be_freed_is_reported(world, s3):
    s3.fault = lambda method, key: 403 if method == "DELETE" else None
    assert any("lock was not released" in each for each in world.admin.create_backup(LOCATION).warnings)


@pytest.mark.parametrize(
    ("variables", "named"),
    [
        ({"AWS_ENDPOINT_URL": "127.0.0.1:1"}, "AWS_ENDPOINT_URL"),
        ({"AWS_ENDPOINT_URL_S3": "http://127.0.0.1:1\n"}, "AWS_ENDPOINT_URL_S3"),
        ({"AWS_ENDPOINT_URL": "http://127.0.0.1:port"}, "AWS_ENDPOINT_URL"),
        ({"AWS_SECRET_ACCESS_KEY": "hush\n"}, "AWS_SECRET_ACCESS_KEY"),
        ({"AWS_SECRET_ACCESS_KEY": None}, "AWS_SECRET_ACCESS_KEY"),
        ({"AWS_REGION": "eu west"}, "AWS_REGION"),
        ({"AWS_TIMEOUT": "soon"}, "AWS_TIMEOUT"),
        ({"AWS_CHECKSUM_ALGORITHM": "md4"}, "AWS_CHECKSUM_ALGORITHM"),
        ({"AWS_CA_BUNDLE": __file__}, "AWS_CA_BUNDLE"),
        (NO_KEYS | {"AWS_PROFILE": "backup"}, "AWS_PROFILE"),
        (NO_KEYS | {"AWS_ROLE_ARN": "arn"}, "AWS_WEB_IDENTITY_TOKEN_FILE"),
        (NO_KEYS | {"AWS_EC2_METADATA_DISABLED": "true"}, "AWS_ACCESS_KEY_ID"),
    ],
)
def test_unusable_variables_are_refused_by_name(monkeypatch, variables, named):
    with mock_s3(), monkeypatch.context() as patch, pytest.raises(InvalidArgument, match=named) as refusal:
        set_variables(patch, variables)
        open_objects(LOCATION)
    assert "hush" not in str(refusal.value)


def test_variables_reach_the_library():
    with mock_s3() as s3:
        os.environ.update(AWS_USER_AGENT="mine", AWS_CHECKSUM_ALGORITHM="sha256")
        open_objects(LOCATION).write("file", [b"x"])
        assert (s3.last_headers["User-Agent"], "x-amz-checksum-sha256" in s3.last_headers) == ("mine", True)
        for name in NO_KEYS:
            del os.environ[name]
        s3.fault = lambda method, key: 403  # it also stands in for the instance metadata service
        with pytest.raises(StorageError, match="there are no keys"):
            list_backups(LOCATION)


def test_a_private_ca_needs_its_bundle(tmp_path):
    authority = create_authority()
    server = issue(authority, ["127.0.0.1"])
    (tmp_path / "ca.pem").write_text(authority.certificate)
    (tmp_path / "server.pem").write_text(server.certificate + server.key)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "server.pem")
    with mock_s3(tls):
        with pytest.raises(StorageError, match=r"certificate is not trusted.*AWS_CA_BUNDLE"):
            list_backups(LOCATION)
        os.environ["AWS_CA_BUNDLE"] = str(tmp_path / "ca.pem")
        assert list_backups(LOCATION) == []


@pytest.mark.long
def test_a_link_too_slow_for_the_timeouts_of_uploads_and_nodes_finishes(tmp_path, s3, monkeypatch):
    monkeypatch.setattr(s3_module, "UPLOAD_TIMEOUT_S", 2.0)
    monkeypatch.setattr(s3_requests, "OUTAGE_S", 1.0)
    monkeypatch.setattr(cluster_module, "KEEP_ALIVE_S", 0.2)
    with cluster(tmp_path, 1, "[limits]\nidle_timeout_ms = 2000\noutput_timeout_ms = 2000\n") as world:
        world.admin.drop_keyspace("default")
        world.admin.create_keyspace("default", shards=1)
        fill(world, "default", rows=20, size=1_000_000)
        s3.fault = lambda method, key: time.sleep(4 * (method in ("PUT", "GET") and key.endswith(".sst")))
        world.admin.create_backup(LOCATION)
        world.admin.restore_backup(LOCATION, as_name="copy")
        assert contents(world, "copy") == contents(world, "default")


@pytest.mark.long
def test_an_outage_of_a_minute_during_an_upload_only_delays(world, s3):
    def fault(method, key):
        if key.endswith(".sst") and not began:
            began.append(time.monotonic())
        return HANG_UP if began and time.monotonic() < began[0] + 60 else None

    fill(world, "default", rows=4, size=6_000_000)
    began, s3.fault = [], fault
    world.admin.create_backup(LOCATION)
    assert verify_backups(LOCATION).ok


@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP, signal.SIGINT, signal.SIGUSR1])
def test_a_signal_frees_the_lock_although_an_upload_hangs(world, s3, number):
    def fault(method, key):
        if key.endswith(".sst"):
            uploading.set()
            ended.wait(60)

    fill(world, "default")
    uploading, ended, s3.fault = threading.Event(), threading.Event(), fault
    command = [sys.executable, "-m", "shardkv", "--router", world.addresses[0], "backup", "create", LOCATION]
    with subprocess.Popen(command, preexec_fn=lambda: signal.signal(number, signal.SIG_DFL)) as process:
        try:
            assert uploading.wait(60)
            process.send_signal(number)
            assert process.wait(30) == (130 if number == signal.SIGINT else -number)
        finally:
            process.kill()
            ended.set()
    assert "kv/lock" not in s3.objects
    assert states(LOCATION) == ["incomplete"]


@pytest.mark.parametrize("status", [501, 405])
def test_a_server_without_bulk_deletes_gets_single_ones(s3, status):
    s3.load(GOLDEN)
    s3.fault = lambda method, key: status if method == "DELETE" and not key else None
    assert len(prune_backups(LOCATION, keep=1).removed) == 1
    assert states(LOCATION) == ["complete"]
    assert "kv/lock" not in s3.objects


def bare(e_tag):
    return e_tag.strip('"')


@pytest.mark.parametrize(
    ("shown", "matched"),
    [(str, bare), (str, str), (bare, str), ("W/{}".format, str)],
    ids=["bare", "quoted", "added", "weak"],
)
def test_a_lock_is_taken_over_and_renewed_whichever_form_of_etag_the_server_wants(s3, monkeypatch, shown, matched):
    monkeypatch.setattr(s3_lease, "RENEW_INTERVAL_S", 0.005)
    s3.shown_e_tag, s3.matched_e_tag, methods = shown, matched, []
    s3.put("kv/lock", json.dumps(ELSEWHERE | {"lease_s": 0}).encode())
    s3.fault = lambda method, key: methods.append(method) if key == "kv/lock" else None
    with open_objects(LOCATION).locked() as check:
        until(lambda: json.loads(s3.objects["kv/lock"][0])["renewals"] > 5)
        check()
        assert methods.count("PUT") <= json.loads(s3.objects["kv/lock"][0])["renewals"] + 3


def test_a_holder_that_cannot_renew_its_lock_says_why_before_it_stops(s3, monkeypatch):
    monkeypatch.setattr(s3_lease, "RENEW_INTERVAL_S", 0.005)
    s3.matched_e_tag, reports = lambda quoted: "none", []
    with open_objects(LOCATION, reports.append).locked() as check:
        until(lambda: check() or reports)
        check()
        assert ["with and without quotes" in each.warning for each in reports] == [True]
        monkeypatch.setattr(s3_lease, "LEASE_S", 0)
        with pytest.raises(StorageError, match=r"412.*If-Match"):
            check()


@pytest.mark.long
def test_follow_lists_the_backups_only_when_there_may_be_a_new_one(world, s3):
    requests = []
    with world.client(timeout=60) as db, following(world, LOCATION, every=0.1) as moment:
        until(lambda: world.admin.status().followed)
        moment()
        s3.fault = lambda method, key: requests.append((method, key))
        until(lambda: requests.count(("PUT", "kv/ends/all")) >= 20)
        assert [method for method, _ in requests].count("LIST") < 10
        world.admin.create_backup(LOCATION)
        prune_backups(LOCATION, keep=1)
        db.put("key", "x")
        at = moment()
    assert [*restored(world, LOCATION, at)] == [b"key"]
