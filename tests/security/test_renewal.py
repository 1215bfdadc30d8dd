"""The secret and the certificates are replaced while the cluster serves."""

import itertools
import os
import re
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from shardkv import Admin, Client
from shardkv.base.data_directory import write_private
from shardkv.base.secret_file import SecretFile
from shardkv.control.status.secret_change import secret_warnings
from shardkv.errors import AuthError
from shardkv.transport.security.certificates import KeyPair, covers, create_authority, issue, renewed
from shardkv.wire.hello import Identity, answer_challenge, prove
from tests.worlds.cluster import cluster_world
from tests.worlds.documents import ROOT
from tests.worlds.secure import secure_cluster
from tests.worlds.waiting import until

OLD, NEW = b"o" * 32, b"n" * 32


def write(path, *secrets):
    write_private(path, "".join(f"{each.hex()}\n" for each in secrets).encode())
    return path


def advice(admin):
    return " ".join(admin.status().advice)


def test_peers_use_the_newest_secret_that_both_have(tmp_path):
    for ours, theirs in itertools.product([[OLD], [OLD, NEW], [NEW]], repeat=2):
        client = Identity("node", "a", secret=SecretFile(write(tmp_path / "a", *ours)))
        server = Identity("node", "b", secret=SecretFile(write(tmp_path / "b", *theirs)))
        answer, expected = answer_challenge(server, client.hello(challenge=bytes(16)), b"s" * 16)
        if shared := [each for each in ours if each in theirs]:
            assert prove(client, answer, bytes(16)).proof == expected[shared[-1]]
        else:
            with pytest.raises(AuthError):
                prove(client, answer, bytes(16))


@pytest.mark.parametrize("text", ["", "ab" * 64, f"{NEW.hex()}\n" * 3, f"{NEW.hex()}\nab"])
def test_an_invalid_or_missing_file_changes_nothing(tmp_path, text):
    path = write(tmp_path / "secret", OLD)
    file = SecretFile(path)
    path.write_text(text)
    assert file.current() == (OLD,) and "does not hold" in file.problem
    path.unlink()
    assert file.current() == (OLD,)
    write(path, OLD, NEW)
    assert file.current() == (OLD, NEW) and not file.problem


def test_a_replaced_file_keeps_the_secret_that_other_machines_still_use(tmp_path):
    path = write(tmp_path / "secret", OLD)
    file = SecretFile(path)
    for secret in (b"a" * 32, NEW, NEW):
        write(path, secret)
        assert file.current() == (OLD, secret) and "Restart" in file.problem
    (warning,) = secret_warnings({"a": ["old", "new"]}, {"a": file.problem}, by_host_up=True)
    assert file.problem in warning
    write(path, OLD)  # it was a mistake
    assert file.current() == (OLD,) and not file.problem


def test_a_pipe_is_read_only_once():
    reader, writer = os.pipe()
    with open(reader, "rb"):
        with open(writer, "w") as pipe:
            pipe.write(OLD.hex())
        file = SecretFile(f"/dev/fd/{reader}")
        assert file.current() == (OLD,) and not file.problem


def test_the_old_secret_is_to_be_dropped_only_when_all_have_the_new_one():
    def warnings(other):
        return " ".join(secret_warnings({"a": ["old", "new"], "b": other}, {}, by_host_up=True))

    assert "has not reached b." in warnings(["old"]) == warnings([])
    assert "drop-old" not in warnings(["old", "another"])
    assert "still opens a. Run `shardkv host secret drop-old`" in warnings(["new"])


def test_only_its_own_ca_renews_a_certificate():
    authority, names = create_authority(), ["fd00::1", "db.example.com"]
    expired = issue(authority, names, days=-400).certificate
    assert covers(renewed(authority, expired).certificate, names, ca=authority.certificate, days=3000)
    assert renewed(create_authority(), expired) is renewed(authority, "damaged") is None


@pytest.mark.long
def test_no_call_fails_and_the_old_secret_loses_its_open_connections(tmp_path):
    with secure_cluster(tmp_path, nodes=3, config="[cluster]\nreplicas = 3\n") as world, world.admin() as admin:
        old = bytes.fromhex(world.pki.secret.read_text())
        copy = write(tmp_path / "copy", old)
        with (
            Admin(world.addresses, ca_file=world.ca_file, secret_file=copy) as former,
            Client(world.addresses, **world.new_user("write"), timeout=30) as db,
        ):
            counts = itertools.count(1)

            def is_refused():
                assert db.incr("count") == next(counts)
                try:
                    former.users()
                except AuthError:
                    return True
                return False

            write(world.pki.secret, old, NEW)
            until(lambda: "All processes have the new secret" in advice(admin))
            assert not is_refused()
            write(world.pki.secret, NEW)
            until(is_refused)
            until(lambda: is_refused() and "secret" not in advice(admin))
            admin.wait_ready()


@pytest.mark.long
def test_a_backup_and_its_follower_outlast_the_old_secret(tmp_path, monkeypatch):
    monkeypatch.setattr("shardkv.backup.following.follow.REPORT_INTERVAL_S", 0)
    with secure_cluster(tmp_path) as world, world.admin() as admin, ThreadPoolExecutor() as pool:
        old, stop = bytes.fromhex(world.pki.secret.read_text()), threading.Event()

        def closed_connections():
            return [(tmp_path / f"{name}.out").read_text().count("old_secret_closed") for name in world.nodes]

        def change_secret(progress):
            if progress.phase == "copying" and not any(closed_connections()):
                write(world.pki.secret, old, NEW)
                until(lambda: "All processes have the new secret" in advice(admin))
                write(world.pki.secret, NEW)
                until(lambda: all(closed_connections()))

        def stored_until_ms():
            assert not following.done(), following.result()
            followed = admin.status().followed
            return followed.taken_ms if followed else 0

        with world.client(timeout=30) as db:
            db.put_many({f"key-{number}": os.urandom(10_000) for number in range(100)})
        following = pool.submit(admin.follow_backup, tmp_path / "followed", every=1, stop=stop)
        try:
            until(stored_until_ms)
            admin.create_backup(tmp_path / "backups", rate_bytes_s=500_000, on_progress=change_secret)
            assert all(closed_connections())
            changed_ms = time.time() * 1000
            until(lambda: stored_until_ms() > changed_ms, timeout_s=90)
        finally:
            stop.set()


@pytest.mark.long
def test_the_steps_for_a_cluster_on_one_machine(tmp_path):
    with cluster_world(tmp_path, "--secure", "--nodes", "1") as world, Admin(world.address) as admin:
        guide = (ROOT / "docs/security.md").read_text().replace("shardkv-data", str(world.data_dir))
        before = admin.status().secret_ids["router-1"]
        subprocess.run(re.search("openssl rand[^`]*", guide)[0], shell=True, check=True)
        world.run("cluster", "restart", "--rolling", "--data-dir", str(world.data_dir))

        tls = world.data_dir / "tls"
        authority = KeyPair.read(tls / "ca.pem", tls / "ca.key")
        issue(authority, ["shardkv", "127.0.0.1"], days=20).write(tls / "cert.pem", tls / "key.pem")
        until(lambda: "`shardkv cluster renew-certificate`" in advice(admin))
        world.run("cluster", "renew-certificate", "--data-dir", str(world.data_dir))
        until(lambda: not advice(admin))
        assert before[0] not in admin.status().secret_ids["router-1"]
        assert min(admin.status().certificates.values()) > time.time() + 3000 * 86400
