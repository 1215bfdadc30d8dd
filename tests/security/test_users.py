"""Users through the clients, `Admin` and the command line, on a cluster with TLS."""

import asyncio
import json
import random
import signal
import time
from dataclasses import make_dataclass
from urllib.parse import quote

import msgspec
import pytest

from shardkv import Admin, AsyncClient, Client, Table, WriteBatch
from shardkv.admin import Grant
from shardkv.client.core.connection_settings import to_target
from shardkv.errors import AuthError, DeadlineExceeded, InvalidArgument, ShardKVError, UnavailableError
from shardkv.transport.security.access import Rights
from shardkv.wire.frames import decode_reply
from shardkv.wire.messages import Op
from tests.cases import long_only
from tests.security.peers import Peer, call
from tests.shardkv.client.faces import FACES, open_face
from tests.worlds.waiting import until

KEYS = [f"k{number}" for number in range(40)]


def go_direct(world, db):
    def is_direct():
        before = world.routed_rows()
        for _ in range(12):
            db.get_many(KEYS)
        return world.routed_rows() == before

    until(is_direct)


@pytest.mark.parametrize("face", ["async direct", *long_only("sync", "async", "sync direct")])
def test_changes_of_rights_reach_open_connections(world, face):
    login = world.new_user("read", "write", prefix="k")
    with open_face(face, world.addresses, timeout=30, **login) as db, world.admin() as admin:
        if "direct" in face:
            go_direct(world, db)
        large = random.randbytes(3_000_000)
        db.put("k-large", large)
        assert db.pop("k-large") == large
        db.put_many(dict.fromkeys(KEYS, "kept"))
        with pytest.raises(AuthError, match="only keys that start with 'k'"):
            db.put_many(dict.fromkeys([*KEYS, "outside"], "denied"))
        assert len(list(db.scan(prefix="k1", reverse=True))) == db.count(prefix="k1") == 11
        admin.revoke(login["user"], "write", prefix="k")
        with pytest.raises(AuthError, match="may not write"):
            db.put_many(dict.fromkeys(KEYS, "revoked"))
        assert {value for _, value in db.scan(prefix="k1")} == {b"kept"}
        admin.remove_user(login["user"])
        with pytest.raises(AuthError):
            db.get_many(KEYS)


@pytest.mark.long
@pytest.mark.parametrize("atomic", [True, False])
@pytest.mark.parametrize("face", ["sync direct", "async direct"])
def test_a_batch_after_a_revocation_reports_the_allowed_keys_that_it_wrote(world, face, atomic):
    login = world.new_user("read", "write")
    value = login["user"].encode()
    batch = WriteBatch()
    for key in [*KEYS, "revoked"]:
        batch.put(key, value)
    with open_face(face, world.addresses, timeout=30, **login) as db, world.admin() as admin:
        go_direct(world, db)
        admin.grant(login["user"], "write", prefix="k")
        admin.revoke(login["user"], "write")
        with pytest.raises(AuthError) as denied:
            db.write(batch, atomic=atomic)
        assert db.get("revoked") is None
        written = [*db.get_many(KEYS).values()].count(value)
        assert written == (0 if atomic else denied.value.detail["applied"])


@pytest.mark.long
def test_a_large_denied_write_reports_the_allowed_keys_that_it_wrote(world):
    keys = [f"large/{number}" for number in range(120_000)]
    with open_face("sync", world.addresses, timeout=60, **world.new_user("read", "write", prefix="large/")) as db:
        with pytest.raises(AuthError) as denied:
            db.put_many(dict.fromkeys([*keys, "outside"], "v"))
        assert 0 < db.count(prefix="large/") == denied.value.detail["applied"]
        db.delete_many(keys)


@pytest.mark.parametrize("face", ["sync direct", *long_only("async direct")])
def test_a_node_checks_the_rights_of_scans_and_counts(world, face):
    def routed():
        with Client(world.reach(world.addresses[0])) as owner:
            counts = owner.status()["router"]["requests"]
        return counts["scan"] + counts["count"]

    with open_face(face, world.addresses, timeout=30, **world.new_user("write", prefix="k")) as db:
        db.put("k{tag}1", "v")
        go_direct(world, db)
        before = routed()
        assert list(db.scan(prefix="k{tag}")) == [(b"k{tag}1", b"v")]
        assert db.count(prefix="k{tag}") == 1
        for denied in (lambda: list(db.scan(prefix="j{tag}")), lambda: db.count(prefix="j{tag}")):
            with pytest.raises(AuthError, match="only keys that start with 'k'"):
                denied()
        assert routed() == before


async def test_a_denied_row_fails_alone_in_a_joined_frame(world):
    async with AsyncClient(world.addresses, timeout=30, **world.new_user("write", prefix="k")) as db:
        await db.ping()
        results = await asyncio.gather(*(db.put(key, "v") for key in ("ka", "a", "kb")), return_exceptions=True)
    assert list(map(type, results)) == [int, AuthError, int]


@pytest.mark.parametrize("face", FACES)
def test_wrong_logins_are_told_apart_from_missing_ones_only(world, face):
    login = world.new_user("write")
    for change, message in [
        ({"password": "skv_" + "0" * 64}, "name or the password is wrong"),
        ({"user": "nobody"}, "name or the password is wrong"),
        ({"user": None, "password": None}, "requires authentication"),
        ({"ca_file": None}, "requires TLS"),
    ]:
        with (
            open_face(face, world.addresses, timeout=30, **login | change) as db,
            pytest.raises(AuthError, match=message),
        ):
            db.put("k", bytes(100_000))


def test_text_protocols_name_the_missing_tls(world):
    for line, answer in [(b"PING", b"requires TLS"), (b"{}", b"requires TLS"), (b"GET /ready HTTP/1.1", b"200 OK")]:
        with Peer(world, tls=False) as peer:
            assert answer in peer.line(line)


def test_a_peer_without_a_login_cannot_send_much(world):
    with Peer(world).greet() as peer:
        assert peer.denies(call(Op.PING, bytes(5000)))
        assert peer.file.read() == b""
    for start in (b"*2\r\n$3\r\nGET\r\n$900000\r\n", b'{"key": "'):
        with Peer(world) as peer:
            peer.sock.sendall(start + b"x" * 5000)
            assert b"requires authentication" in peer.file.read()


def test_rotation_allows_two_credentials_until_it_is_finished(world):
    login = world.new_user("read")
    with world.admin() as admin, Client(world.addresses, **login) as old:
        with Client(world.addresses, **login | {"password": admin.rotate_user(login["user"])}) as new:
            assert old.get("absent") is new.get("absent") is None
            admin.finish_rotation(login["user"])
            assert new.get("absent") is None
        with pytest.raises(AuthError, match="no longer valid"):
            old.get("absent")


@pytest.mark.long
def test_an_open_client_survives_a_rotation_to_the_same_password(world):
    login = world.new_user("read", password="same")
    with world.admin() as admin, Client(world.addresses, timeout=30, direct=False, **login) as db:
        db.ping()
        admin.rotate_user(login["user"], password="same")
        admin.finish_rotation(login["user"])
        assert db.get("absent") is None
        admin.rotate_user(login["user"], password="another")
        admin.finish_rotation(login["user"])
        with pytest.raises(AuthError):
            db.get("absent")


def test_clients_without_a_login_have_the_rights_of_anonymous(world):
    with world.admin() as admin, Client(world.addresses, ca_file=world.ca_file) as db:
        admin.grant("anonymous", "read")
        try:
            assert db.get("absent") is None
            with pytest.raises(AuthError):
                db.put("absent", "v")
        finally:
            admin.revoke("anonymous", "read")
        with pytest.raises(AuthError):
            db.get("absent")


def test_the_commands_manage_users_and_show_no_secret(world, run, monkeypatch):
    boss, password = world.new_user("admin"), "p@ss/wörd,:?"
    monkeypatch.setenv("SHARDKV_CA_FILE", str(world.ca_file))
    monkeypatch.setenv("SHARDKV_ROUTER", "shardkvs://{user}:{password}@".format(**boss) + world.addresses[0])
    token = json.loads(run("user", "add", "app", "--json").text)["token"]
    again = run("user", "add", "app")
    assert (again.code, again.text, run("user", "revoke", "app", "read").code) == (0, "", 2)
    assert run("user", "grant", "app", "write", "--keyspace", "other", "--prefix", "a:").code == 0
    assert run("user", "grant", "app", "read").text == "Granted to app: read on default.\n"
    assert run("user", "rotate", "app", "--password-stdin", stdin=f"{password}\r\n".encode()).code == 0
    url = f"shardkvs://app:{quote(password)}@{world.addresses[0]}/other"
    assert run("put", "a:1", "v", "--router", url, "--timeout", "60").code == 0
    with Client(url) as db, Client(url, keyspace="default") as default, Admin(url) as admin:
        assert (db.get("a:1"), default.get("a:1")) == (b"v", None)
        shown = [repr(db), repr(vars(admin)), repr(to_target(url).me), run("put", "b", "v", "--router", url).err]
    assert "write on other with prefix a:" in run("user", "list").text
    shown += [run("user", "list", "--json").text, run("cluster", "status", "--json").text, run("cluster", "logs").err]
    assert all(shown)
    shown += [path.read_text() for path in world.directory.glob("*.out")]
    for secret in (token, password, quote(password), boss["password"], world.pki.secret.read_text().strip()):
        assert secret not in "".join(shown)
    with Peer(world).greet(boss) as peer:
        answer = decode_reply(peer.frame(call(Op.META_ADMIN, {"verb": "topology"})))
        assert "users" not in msgspec.msgpack.decode(answer.payload)
    assert run("user", "remove", "app").code == 0


@pytest.mark.parametrize("face", FACES)
def test_a_deadline_holds_while_the_router_is_frozen(world, face):
    with open_face(face, world.addresses, timeout=30, **world.new_user("read")) as db:
        db.ping()
        world.signal("router-1", signal.SIGSTOP)
        try:
            started = time.monotonic()
            with pytest.raises((DeadlineExceeded, UnavailableError)):
                db.get("k", timeout=0.2)
            assert time.monotonic() - started < 10
        finally:
            world.signal("router-1", signal.SIGCONT)


def test_a_backup_user_saves_users_and_an_admin_restores_them(world, tmp_path):
    login = world.new_user("read", keyspace="copy")
    with Admin(world.addresses, **world.new_user("backup")) as saver:
        saver.create_backup(tmp_path / "backups")
    with Admin(world.addresses, **world.new_user("admin")) as admin:
        admin.remove_user(login["user"])
        admin.restore_backup(tmp_path / "backups", keyspace="other", as_name="copy", users=True)
    with Client(world.addresses, keyspace="copy", **login) as db:
        assert db.get("absent") is None


def test_a_backup_user_finds_the_table_in_a_cache(world, tmp_path):
    with Admin(world.addresses, **(login := world.new_user("admin"))) as admin:
        admin.create_keyspace("pages", shards=1, max_bytes="1M", cache=True)
        with Client(world.addresses, keyspace="pages", **login) as db:
            db.table(Table("visits", make_dataclass("Visit", [("id", int)]), key="id")).migrate()
        with Admin(world.addresses, **world.new_user("backup")) as saver:
            assert saver.create_backup(tmp_path, keyspaces=["pages"]).keyspaces == ["pages"]
        admin.drop_keyspace("pages")


def test_urls_keep_any_password_and_errors_never_show_it():
    rng = random.Random(1)
    for _ in range(1000):
        password = "SECRET" + "".join(rng.choices("@:/?,%#[] é&=", k=3))
        url = f"shardkv://u:{quote(password, safe='')}@a,[::1]:2/space"
        target = to_target(rng.choice([url, [url]]))
        assert (target, target.keyspace, target.me.login.password) == ("a:7400,[::1]:2", "space", password.encode())
        at = rng.randrange(len(url))
        try:
            to_target(url[:at] + rng.choice(["", *"@:/?[]"]) + url[at + 1 :])
        except ShardKVError as error:
            assert "SECRET" not in str(error)
    with pytest.raises(InvalidArgument, match="both a user and a password"):
        Client("127.0.0.1:1", user="u")


def test_a_range_may_span_grants_that_touch():
    rights = Rights("u", [Grant("read", "default", prefix) for prefix in (b"t2", b"t1", b"t1x", b"t4")])
    rights.check_transaction("default", [], [], [(b"t1", b"t3"), (b"t1y", b"t2a"), (b"t4", b"t5")])
    for start, stop in [(b"t1", b"t3\0"), (b"t1", b"t5"), (b"t0", b"t2"), (b"t2", None)]:
        with pytest.raises(AuthError):
            rights.check_range("read", "default", start, stop)


def test_an_allowed_range_has_only_keys_with_the_prefix():
    keys = [b"", b"a", b"a\0", b"a\xff", b"a\xff\xff", b"b", b"b\0", b"\xff", b"\xff\xff"]
    for prefix in keys:
        rights = Rights("u", [Grant("read", "default", prefix)])
        for start, stop in [(start, stop) for start in keys for stop in [*keys, None]]:
            if not all(key.startswith(prefix) for key in keys if start <= key and (stop is None or key < stop)):
                with pytest.raises(AuthError):
                    rights.check_range("read", "default", start, stop)
