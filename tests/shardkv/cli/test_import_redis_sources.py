"""`shardkv import redis://...` takes the URLs of redis-py, resumes, and knows when it has seen only a part."""

import random
from urllib.parse import quote, quote_plus

import pytest
import redis
from click.testing import CliRunner

from shardkv.cli.data.importing.command import import_command
from shardkv.errors import InvalidArgument, ShardKVError
from shardkv.importing.redis import source as redis_source
from shardkv.importing.redis.server import RedisServerInfo, parse_hello, parse_info
from shardkv.importing.redis.url import parse_url
from shardkv.importing.storing import store_columns
from tests.router.protocols.peers import needs
from tests.shardkv.cli.redis_source import redis_server
from tests.worlds.ports import free_port
from tests.worlds.waiting import until


def random_url(rng):
    def word():
        return "".join(rng.choices("ab1 é@:/?#&=+%", k=rng.randrange(4)))

    def maybe(text):
        return rng.choice(["", text])

    scheme = rng.choice(["redis", "rediss", "unix", "REDIS"])
    user, password = quote(word(), safe=""), quote(word(), safe=maybe("@:&=+"))
    login = maybe(f"{user}{maybe(f':{password}')}@")
    place = rng.choice(["", "a.b", "x_1", "[::1]", "10.0.0.1"]) + rng.choice(["", ":", ":7000"])
    place += rng.choice(["", "/", "/3", "/3/", "//12", "/%31", "/cache"])
    options = [f"{name}={quote_plus(word(), safe=maybe('@:/?='))}" for name in ("password", "username", "client_name")]
    options += ["db=2", "db=4", "db=", "socket_timeout=0.5", "protocol=3", "decode_responses=True", "retry_on_timeout"]
    options += ["health_check_interval=30", "max_connections=5", "socket_connect_timeout=1", "encoding=latin-1"]
    if scheme == "unix":
        place = rng.choice(["/run/redis.sock", "/run/redis@1.sock", "/a%20b", "/7", "localhost/r.sock"])
    else:
        options += ["host=other", "port=7001", "socket_keepalive=yes"]
    if scheme == "rediss":
        options += ["ssl_cert_reqs=none", "ssl_ca_certs=/a+b/c%2Bd@e.pem", "ssl_password=%2520"]
    return f"{scheme}://{login}{place}{maybe('?' + '&'.join(rng.choices(options, k=rng.randrange(5))))}{maybe('#x')}"


def test_random_urls_mean_what_they_mean_to_redis_py():
    rng = random.Random(0)
    for _ in range(500):
        text = random_url(rng)
        ours, theirs = parse_url(text), redis.connection.parse_url(text)
        assert ours.database == theirs.get("db", 0), text
        kept = ("connection_class", "host", "port", "path", "username", "password", "ssl_")
        assert ours.options == {name: value for name, value in theirs.items() if name.startswith(kept)}, text


@pytest.mark.parametrize(
    "text",
    [
        "redis://a?db=s3cr",
        "redis://a?s3cr=1",
        "redis://a?ssl_password=s3cr",
        "unix://:s3cr@",
        "unix://:s3/cr@/a",
        "redis://s3:12/cr@a",
    ],
)
def test_bad_urls_are_refused_without_repeating_them(text):
    with pytest.raises(InvalidArgument) as raised:
        parse_url(text)
    assert "s3" not in str(raised.value)


@pytest.mark.parametrize(
    ("info", "hello", "nodes", "doubt"),
    [
        ("role:master", "", "", ""),
        ("", "role master mode standalone", "", ""),
        ("", "", "", "did not say whether it is a replica"),
        ("", "role replica mode standalone", "", "did not say whether it is in sync"),
        ("role:slave master_link_status:up master_last_io_seconds_ago:9", "", "", ""),
        ("role:slave master_link_status:up master_last_io_seconds_ago:45", "", "", "stopped sending"),
        ("role:slave master_link_status:down master_sync_in_progress:1", "", "", "still loading"),
        ("", "role master mode cluster", "", "only a part"),
        ("role:master cluster_enabled:1", "", "a :1 myself,master - 0 0 1 connected 0-9 10 11-16383", ""),
        ("role:master cluster_enabled:1", "", "a :1 myself,master - 0 0 1 connected 0-16383 [7->-b]", "only a part"),
    ],
)
def test_doubts_about_a_server(info, hello, nodes, doubt):
    fields = parse_info(info.replace(" ", "\r\n").encode())
    doubts = RedisServerInfo(info=fields, hello=parse_hello(hello.encode().split()), cluster_nodes=nodes).doubts()
    assert [doubt in each for each in doubts] == ([True] if doubt else [])


@needs("redis-server")
@pytest.mark.long
def test_sockets_and_all_forms_of_a_login_work(target, tmp_path):
    (import_, db), path = target, tmp_path / "r.sock"
    with redis_server(tmp_path, "--unixsocket", str(path), "--requirepass", "s3cret") as port:
        with redis.Redis("127.0.0.1", port, 1, "s3cret") as theirs:
            theirs.set("a", 1)
            theirs.execute_command("ACL SETUSER ann on nopass ~* +@all")
        for url in (
            f"unix://:s3cret@{path}?db=1",
            f"redis://127.0.0.1:{port}?db=1&password=s3cret&socket_timeout=5",
            f"redis://default:s3cret@127.0.0.1:{port}/1",
            f"redis://ann@127.0.0.1:{port}/1",
            f"redis://ann:@127.0.0.1:{port}/1",
        ):
            assert import_(url)[0] == 0, url
            assert db.pop("a") == b"1"


@needs("redis-server")
def test_a_limited_user_copies_its_keys_and_reports_the_others(source, target):
    (_, theirs), (import_, db) = source, target
    theirs.mset({"app:1": 1, "other:1": 1, "other:2": 1})
    theirs.execute_command("ACL SETUSER app on >s3cret ~app:* +@all -@dangerous -dbsize")
    url = f"redis://app:s3cret@127.0.0.1:{theirs.get_connection_kwargs()['port']}/3"
    code, output = import_(url)
    assert (code, dict(db.scan())) == (2, {b"app:1": b"1"})
    assert "may not read 2 keys" in output
    code, output = import_(url, "--allow-partial", "--json")
    assert code == 0 and '"incomplete"' in output
    theirs.execute_command("ACL SETUSER app allkeys")
    assert import_(url)[0] == 0
    theirs.execute_command("ACL SETUSER app -strlen")
    assert "needs the rights" in import_(url, "--allow-partial")[1]


@needs("redis-server")
def test_a_replica_without_a_link_is_refused(target, tmp_path):
    import_, db = target
    with redis_server(tmp_path) as port, redis.Redis("127.0.0.1", port) as theirs:
        theirs.set("a", "old")
        theirs.replicaof("127.0.0.1", free_port())
        code, output = import_(f"redis://127.0.0.1:{port}")
        assert (code, db.get("a")) == (2, None) and "no link to its primary" in output
        code, output = import_(f"redis://127.0.0.1:{port}", "--allow-partial")
        assert (code, db.get("a")) == (0, b"old") and "no link to its primary" in output


@needs("redis-server")
@pytest.mark.long
def test_a_replica_in_a_redis_cluster_is_read_and_a_part_is_reported(target, tmp_path):
    (import_, db), bus = target, str(free_port())
    options = ["--cluster-enabled", "yes", "--cluster-require-full-coverage", "no", "--repl-diskless-sync-delay", "0"]
    (tmp_path / "replica").mkdir()
    with (
        redis_server(tmp_path, *options, "--cluster-port", bus) as first,
        redis_server(tmp_path / "replica", *options, "--cluster-port", str(free_port())) as second,
        redis.Redis("127.0.0.1", first) as primary,
        redis.Redis("127.0.0.1", second) as replica,
    ):
        primary.execute_command("CLUSTER", "ADDSLOTS", *range(16384))
        replica.execute_command("CLUSTER", "MEET", "127.0.0.1", first, bus)
        until(lambda: all(each.cluster("INFO")["cluster_state"] == "ok" for each in (primary, replica)))
        primary.set("a", 1)
        replica.execute_command("CLUSTER", "REPLICATE", primary.execute_command("CLUSTER", "MYID"))
        until(lambda: replica.info().get("master_link_status") == "up")
        code, output = import_(f"redis://127.0.0.1:{second}")
        assert (code, db.get("a")) == (0, b"1"), output
        replica.execute_command("ACL SETUSER default -readonly")
        code, output = import_(f"redis://127.0.0.1:{second}")
        assert code == 2 and "reads of 1 key to another" in output
        primary.execute_command("CLUSTER", "DELSLOTS", 0)
        code, output = import_(f"redis://127.0.0.1:{first}")
        assert code == 2 and "only a part" in output


@needs("redis-server")
def test_an_interrupted_import_resumes(source, shared_cluster, tmp_path, monkeypatch):
    (url, theirs), keyspace = source, shared_cluster.new_keyspace(shards=2)
    theirs.mset({f"key{number}": 1 for number in range(100)})
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(redis_source, "SCAN_COUNT", 10)
    batches = []

    def fail_once(db, rows, *more, **options):
        batches.append(rows)
        if len(batches) == 4:
            raise ShardKVError("Failed.")
        return store_columns(db, rows, *more, **options)

    def run(*more):
        return CliRunner().invoke(import_command, ["--router", shared_cluster.address, "--keyspace", keyspace, *more])

    monkeypatch.setattr("shardkv.importing.run.store_columns", fail_once)
    assert "--resume" in run(url).exception.hint
    (path,) = tmp_path.glob("*.shardkv-progress")
    saved = path.read_text()
    path.write_text(saved.replace(theirs.info()["run_id"], "another"))
    assert "Redis has restarted" in str(run(url, "--resume").exception)
    path.write_text(saved)
    assert "Imported 100 rows." in run(url, "--resume").output
    assert sum(map(len, batches[4:])) == 100 - sum(map(len, batches[:3]))
    assert not path.exists()
    with shared_cluster.client(keyspace=keyspace) as db:
        assert db.count() == 100
