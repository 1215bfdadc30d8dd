"""`shardkv import redis://...`, against a real redis-server."""

import json
import random
import socketserver
import subprocess
import threading
import tracemalloc
from urllib.parse import quote

import pytest
import redis

from shardkv.base import extras
from shardkv.errors import InvalidArgument, ShardKVError
from shardkv.importing.reader import ImportReader, ReadOptions
from shardkv.importing.redis import source as redis_source
from shardkv.importing.redis.url import is_url, parse_url
from shardkv.limits import DEFAULT_LIMITS, MIB
from tests.router.protocols.peers import needs
from tests.shardkv.cli.redis_source import PASSWORD, redis_server, run
from tests.worlds.cluster import cluster_world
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
def test_the_higher_limits_of_a_cluster_apply(source, tmp_path):
    url, theirs = source
    theirs.mset({"large": bytes(17 * MIB), "k" * 70_000: b"1", "too large": bytes(20 * MIB + 1)})
    config = '[limits]\nvalue_bytes_max = "20M"\nkey_bytes_max = "128K"\n'
    with cluster_world(tmp_path, "--nodes", "1", "--shards", "1", config=config) as world, world.client() as db:
        _, output = run("--router", world.address, "import", url, "--timeout=60")
        assert "Imported 2 rows." in output and "the limit is 20,971,520" in output
        assert [len(key) for key in db.scan(keys_only=True)] == [70_000, len("large")]


@needs("redis-server")
@pytest.mark.long
def test_memory_does_not_grow_with_the_values(source):
    url, theirs = source
    for number in range(100):
        theirs.setrange(number, MIB - 1, "x")
    tracemalloc.start()
    try:
        with redis_source.RedisSource(parse_url(url), b"", DEFAULT_LIMITS) as opened:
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
        refusal = import_(url)[1]
        assert "certificate verify failed" in refusal and "ssl_cert_reqs" not in refusal
        assert "write rediss://" in import_(url.replace("rediss", "redis"))[1]
        login, by_name = f"ssl_certfile={cert}&ssl_keyfile={key}", f"rediss://localhost:{port}"
        assert import_(f"{url}?ssl_ca_certs={cert}&{login}")[0] == 0
        assert import_(f"{url}?ssl_cert_reqs=none&ssl_min_version=771&{login}")[0] == 0
        assert "mismatch" in import_(f"{by_name}?ssl_ca_certs={cert}&{login}")[1]
        assert import_(f"{by_name}?ssl_ca_certs={cert}&ssl_check_hostname=False&{login}")[0] == 0
        for option in ("ssl_cert_reqs=s3cr", "ssl_validate_ocsp=1", "ssl_min_version=1"):
            assert option.partition("=")[0] in import_(f"{url}?{option}&{login}")[1]
        assert "No cipher" in import_(f"{url}?ssl_ciphers=s3cr&{login}")[1]
        assert "No such file" in import_(f"{url}?ssl_ca_certs={cert}.missing")[1]
    assert db.get("a") == b"1"


@needs("redis-server")
@needs("openssl")
def test_a_ca_needs_no_key_usage(target, tmp_path):
    import_, port = target[0], free_port()
    create = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    signed = "-CA ca.pem -CAkey ca.key -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
    for name, more in {"ca": "", "other": "", "redis": signed}.items():
        command = f"{create} -subj /CN={name} -keyout {name}.key -out {name}.pem {more}"
        subprocess.run(command.split(), cwd=tmp_path, check=True, capture_output=True)
    tls = f"--tls-port {port} --tls-cert-file {tmp_path}/redis.pem --tls-key-file {tmp_path}/redis.key"
    with redis_server(tmp_path, *tls.split(), "--tls-auth-clients", "no"):
        url = f"rediss://127.0.0.1:{port}?ssl_ca_certs={tmp_path}"
        assert import_(f"{url}/ca.pem")[0] == 0
        for refused in (f"{url}/other.pem", f"{url}/ca.pem&ssl_include_verify_flags=VERIFY_X509_STRICT"):
            assert "certificate verify failed" in import_(refused)[1]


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


@needs("redis-server")
def test_a_value_that_grows_past_the_limit_during_the_import_is_counted(source):
    url, theirs = source
    theirs.set("a", 1)
    with redis_source.RedisSource(parse_url(url), b"", DEFAULT_LIMITS) as opened:
        theirs.setrange("a", 16 * MIB, "x")
        assert (opened._read([b"a"]).keys, opened.tally.unfit) == ([], 1)


@pytest.mark.parametrize(
    ("answer", "cause"),
    [(b"HTTP/1.1 400 Bad Request\r\n", "does not answer as a Redis"), (b"$9\r\nab", "Cannot read from redis://")],
)
def test_another_kind_of_server_is_named(answer, cause):
    class Handler(socketserver.BaseRequestHandler):
        def handle(self):
            self.request.recv(1000)
            self.request.sendall(answer)

    with socketserver.TCPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.handle_request).start()
        url = parse_url(f"redis://127.0.0.1:{server.server_address[1]}")
        with pytest.raises(ShardKVError, match=cause), redis_source.RedisSource(url, b"", DEFAULT_LIMITS) as opened:
            opened.size()


def test_the_missing_extra_is_named(monkeypatch):
    monkeypatch.setitem(extras.EXTRAS, "redis", ["not_installed"])
    with pytest.raises(InvalidArgument, match=r"install .*\[redis\]"):
        parse_url("redis://127.0.0.1")


def test_random_urls_are_parsed_and_show_no_password():
    rng = random.Random(0)
    for _ in range(500):
        password = "".join(rng.choices(["s3cr", "12", *"@:/?#[]&= é"], k=rng.randrange(1, 6)))
        user, host, port = rng.choice(["", "ann"]), rng.choice(["a.b", "[::1]"]), rng.randrange(1, 65536)
        written = rng.choice([password, quote(password, safe="")])
        text = f"redis://{user}:{written}@{host}:{port}/7"
        try:
            url = parse_url(text)
        except InvalidArgument as error:
            assert set(written) & set("/?#[]") and "write / as %2F" in error.hint
        else:
            assert (url.options.get("username", ""), url.options["password"]) == (user, password), text
            assert str(url) == f"redis://{host}:{port}/7"
        at = rng.choice([at for at, character in enumerate(text) if character != "@"])
        typo = text[:at] + rng.choice(["", *"/:?x "]) + text[at + 1 :]
        assert is_url(typo)
        try:
            shown = f"{parse_url(typo)} {parse_url(typo)!r}"
        except InvalidArgument as error:
            shown = str(error)
        assert "s3cr" not in shown, typo
