"""`shardkv import redis://...`, against a real redis-server."""

import contextlib
import io
import json
import random
import subprocess
import tracemalloc
from urllib.parse import quote

import pytest
import redis

from shardkv.errors import InvalidArgument
from shardkv.importing.reader import ImportReader, ReadOptions
from shardkv.importing.redis import source as redis_source
from shardkv.importing.redis.replies import ErrorReply, Skipped, read_reply
from shardkv.importing.redis.url import is_url, parse_url
from shardkv.limits import MIB
from tests.router.protocols.peers import needs
from tests.shardkv.cli.redis_source import PASSWORD, redis_server
from tests.worlds.damage import damaged
from tests.worlds.ports import free_port


@needs("redis-server")
def test_strings_are_copied_with_their_ttls_and_other_types_are_counted(source, target):
    (url, theirs), (import_, db) = source, target
    strings = {b"key%d" % number: b"%d" % number for number in range(2500)} | {b"\xff\r\n": b"\0\r\n", b"empty": b""}
    theirs.mset(strings)
    theirs.expire("key7", 5000)
    (
        theirs.hset("h1", "a", 1),
        theirs.hset("h2", "a", 1),
        theirs.rpush("list", 1),
        theirs.set("x", 1),
        theirs.move("x", 5),
    )
    code, output = import_(url)
    assert code == 2 and "lacks 3 keys" in output and "--strings-only" in output
    assert import_(url, "--allow-partial")[0] == 0
    code, output = import_(url, "--json", "--strings-only")
    assert code == 0, output
    counts = json.loads(next(line for line in output.splitlines() if line.startswith("{")))
    assert counts == {"imported": 2502, "expired": 0, "past_limits": 0, "skipped": {"hash": 2, "list": 1}}
    assert dict(db.scan()) == strings
    assert 4000 < db.ttl("key7") <= 5000
    assert theirs.ttl("key8") == -1
    assert db.ttl("key8") == db.ttl("empty") != db.ttl("key7")


@needs("redis-server")
@pytest.mark.long
def test_strings_past_a_limit_are_named_after_the_others_were_copied(source, target, monkeypatch):
    (url, theirs), (import_, db) = source, target
    theirs.mset({"large": bytes(16 * MIB + 1), "k" * 70_000: 1, "fits": bytes(16 * MIB)})
    theirs.sadd("set", 1), theirs.set("x", 1), theirs.move("x", 5)
    monkeypatch.setenv("REDISCLI_AUTH", PASSWORD)
    code, output = import_(url.replace(f":{PASSWORD}@", ""), "--prefix", "old:")
    assert code != 0
    for text in ("Imported 1 row.", "2 strings", "'large': its value has 16,777,217", "for: 1 set.", "keys too: 5."):
        assert text in output
    assert [key for key, _ in db.scan()] == [b"old:fits"]


@needs("redis-server")
@pytest.mark.long
def test_memory_does_not_grow_with_the_values(source):
    url, theirs = source
    for number in range(100):
        theirs.setrange(number, MIB - 1, "x")
    tracemalloc.start()
    try:
        with redis_source.RedisSource(parse_url(url), b"") as opened:
            assert sum(len(value) for page in opened.pages() for rows in page for value in rows.values) == 100 * MIB
        assert tracemalloc.get_traced_memory()[1] < 16 * MIB
    finally:
        tracemalloc.stop()


@needs("redis-server")
@pytest.mark.long
def test_errors_name_their_cause_and_never_the_password(source, target, tmp_path):
    (url, theirs), (import_, _) = source, target
    theirs.execute_command("ACL SETUSER blind on >s3cret ~* +@all -scan")
    (tmp_path / "open").mkdir()
    with redis_server(tmp_path / "open", "--rename-command", "AUTH", "") as echoing:
        for words, cause in [
            ([url.replace("s3cr", "s3cr!")], "refused the login"),
            ([f"redis://:s3cret@127.0.0.1:{echoing}"], "refused the login"),
            ([url.replace(f":{PASSWORD}@", "")], "needs a password"),
            ([url.replace(f":{PASSWORD}@", "blind:s3cret@")], "refused SCAN"),
            ([url + "9"], "DB index is out of range"),
            ([f"redis://:s3cret@127.0.0.1:{free_port()}"], "Connection refused"),
            ([url.replace("://", ":/")], "neither a file nor"),
            ([url, url], "one file or URL"),
            ([url, "--skip-spaces"], "--skip-spaces applies only to files"),
        ]:
            code, output = import_(*words)
            assert code != 0
            assert cause in output


@needs("redis-server")
@needs("openssl")
@pytest.mark.long
def test_tls_verifies_the_server_and_presents_a_certificate(target, tmp_path):
    (import_, db), cert, key, port = target, str(tmp_path / "cert.pem"), str(tmp_path / "key.pem"), free_port()
    create = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=test -addext subjectAltName=IP:127.0.0.1"
    subprocess.run([*create.split(), "-out", cert, "-keyout", key], check=True, capture_output=True)
    tls = ["--tls-port", str(port), "--tls-cert-file", cert, "--tls-key-file", key, "--tls-ca-cert-file", cert]
    with redis_server(tmp_path, *tls) as plain, redis.Redis("127.0.0.1", plain) as theirs:
        theirs.set("a", 1)
        url = f"rediss://127.0.0.1:{port}"
        assert "certificate verify failed" in import_(url)[1]
        assert "write rediss://" in import_(url.replace("rediss", "redis"))[1]
        login, by_name = f"ssl_certfile={cert}&ssl_keyfile={key}", f"rediss://localhost:{port}"
        assert import_(f"{url}?ssl_ca_certs={cert}&{login}")[0] == 0
        assert import_(f"{url}?ssl_cert_reqs=none&ssl_min_version=771&{login}")[0] == 0
        assert "mismatch" in import_(f"{by_name}?ssl_ca_certs={cert}&{login}")[1]
        assert import_(f"{by_name}?ssl_ca_certs={cert}&ssl_check_hostname=False&{login}")[0] == 0
        for option in ("ssl_cert_reqs=s3cr", "ssl_validate_ocsp=1", "ssl_ciphers=s3cr", "ssl_min_version=s3cr"):
            assert option.partition("=")[0] in import_(f"{url}?{option}&{login}")[1]
    assert db.get("a") == b"1"


@needs("redis-server")
@pytest.mark.parametrize("options", [["--appendonly", "yes"], ["--dbfilename", "old.rdb"]], ids=["aof", "rdb"])
def test_the_files_of_redis_are_recognized_and_the_advice_works(tmp_path, options):
    with redis_server(tmp_path, *options) as port, redis.Redis("127.0.0.1", port) as theirs:
        theirs.set("city", "Lyon")
        assert "--appendonly" in options or theirs.save()
    files = [path for path in tmp_path.rglob("*") if path.suffix in (".rdb", ".aof", ".manifest")]
    assert files
    for path in files:
        with path.open("rb") as file, pytest.raises(InvalidArgument, match=r"an (RDB|AOF) file of Redis") as error:
            list(ImportReader(file, path.name, ReadOptions()))
        assert "shardkv import redis://" in error.value.hint
        assert options[0] in error.value.hint
    with redis_server(tmp_path, *options) as port, redis.Redis("127.0.0.1", port) as theirs:
        assert theirs.get("city") == b"Lyon"


def random_reply(rng, depth=0):
    """Return a reply and its encoding."""
    match rng.randrange(6 if depth < 2 else 5):
        case 0:
            return (data := bytes(rng.choices(b"\r\n$*1", k=rng.randrange(6)))), b"$%d\r\n%b\r\n" % (len(data), data)
        case 1:
            return (number := rng.randrange(-(2**63), 2**63)), b":%d\r\n" % number
        case 2:
            return None, rng.choice([b"$-1\r\n", b"*-1\r\n"])
        case 3:
            return "OK", b"+OK\r\n"
        case 4:
            return ErrorReply("ERR no"), b"-ERR no\r\n"
    items = [random_reply(rng, depth + 1) for _ in range(rng.randrange(4))]
    return [item for item, _ in items], b"*%d\r\n" % len(items) + b"".join(data for _, data in items)


def test_random_replies_are_read_back_and_damaged_ones_raise_only_what_is_promised():
    rng = random.Random(0)
    for _ in range(2000):
        reply, data = random_reply(rng)
        assert read_reply(stream := io.BytesIO(data + b"rest")) == reply
        assert stream.read() == b"rest"
        with pytest.raises(EOFError):
            read_reply(io.BytesIO(data[: rng.randrange(len(data))]))
        with contextlib.suppress(EOFError, ValueError):
            read_reply(io.BytesIO(damaged(rng, data)))
    size = 16 * MIB + 1
    assert read_reply(io.BytesIO(b"*2\r\n$%d\r\n%b\r\n:1\r\n" % (size, bytes(size)))) == [Skipped(size), 1]


def test_random_urls_are_parsed_and_show_no_password():
    rng = random.Random(0)
    for _ in range(2000):
        password = "".join(rng.choices(["s3cr", *"@:/?#[]&= é"], k=rng.randrange(1, 6)))
        user, host, port = rng.choice(["", "ann"]), rng.choice(["a.b", "[::1]"]), rng.randrange(1, 65536)
        text = f"redis://{user}:{rng.choice([password, quote(password)])}@{host}:{port}/7"
        url = parse_url(text)
        assert (url.user, url.password, str(url)) == (user.encode(), password.encode(), f"redis://{host}:{port}/7")
        at = rng.choice([at for at, character in enumerate(text) if character != "@"])
        typo = text[:at] + rng.choice(["", *"/:?x "]) + text[at + 1 :]
        assert is_url(typo)
        try:
            shown = f"{parse_url(typo)} {parse_url(typo)!r}"
        except InvalidArgument as error:
            shown = str(error)
        assert "s3cr" not in shown, typo
