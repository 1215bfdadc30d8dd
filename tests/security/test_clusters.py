"""Whole clusters: `--secure`, conversion by rolling restarts, old clients, etcd, and the model under TLS."""

import asyncio
import contextlib
import itertools
import re
import shutil
import signal
import ssl
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace

import pytest

from shardkv import Client
from shardkv.base.data_directory import read_secret
from shardkv.errors import AuthError, ShardKVError
from shardkv.launcher.secure import check_last_config, with_last_security
from shardkv.launcher.state import ClusterPaths, ProcessesFile, read_state
from shardkv.servers.config import MetadataSection, load_config
from shardkv.servers.metadata.store import open_store, parse_store
from shardkv.servers.web.process import WebProcess
from shardkv.wire.hello import Identity
from shardkv.wire.messages import MetaPut, Op
from tests.model.faults import FAULTS
from tests.model.replicas import REPLICA_FAULTS, replicated_setup
from tests.model.run import model_run
from tests.security.peers import Peer, call, http_get
from tests.worlds.cluster import cluster_world
from tests.worlds.etcd import etcd_world
from tests.worlds.ports import free_port
from tests.worlds.releases import LAST, release
from tests.worlds.secure import Pki, SecureCluster, secure_cluster
from tests.worlds.waiting import until
from tests.worlds.wired_cluster import Wires


@pytest.mark.long
def test_cluster_up_secure_stays_secure_and_keeps_its_users_through_a_rebuild(tmp_path, run):
    page = free_port()
    with (
        cluster_world(tmp_path, "--nodes", "1", "--secure", "--web-port", str(page)) as world,
        contextlib.closing(Wires()) as wires,
    ):
        remote, ca_file = wires.add(world.port), world.data_dir / "tls" / "ca.pem"
        until(lambda: str(ca_file) in world.output)
        owner = partial(run, "--router", world.address)
        login = {"user": "app", "password": owner("user", "add", "app").text.strip()}
        assert [http_get(f"127.0.0.1:{page}", "/", each)[0] for each in (None, login)] == [401, 401]
        steps = re.findall(r"(user \w+ viewer[\w ]*)", world.output)  # how the summary says to log in to the page
        added, _ = (owner(*step.split()) for step in steps)
        viewer = {"user": "viewer", "password": added.text.strip()}
        until(lambda: http_get(f"127.0.0.1:{page}", "/", viewer)[0] == 200)
        assert owner("cluster", "status").code == owner("user", "grant", "app", "write", "--prefix", "k").code == 0
        world.stop()
        shutil.rmtree(world.data_dir / "meta")
        assert run("meta", "rebuild", str(world.data_dir)).code == 0
        later = load_config(None, {"cluster.data_dir": str(world.data_dir)})
        assert with_last_security(later).cluster.secure
        shutil.rmtree(world.data_dir / "run")
        world._options = ["--nodes", "1"]
        world.start()
        for address in (f"localhost:{remote.port}", world.address):
            with Client(address, ca_file=ca_file, **login) as db:
                for _ in range(50):
                    db.put("k", bytes(1000))
                with pytest.raises(AuthError):
                    db.get("other")
        assert remote.bytes_passed > 50_000
        for options, cause in [({}, "requires TLS"), ({"ca_file": ca_file}, "requires authentication")]:
            with Client(remote.address, **options) as db, pytest.raises(AuthError, match=cause):
                db.get("k")
        with Peer(SimpleNamespace(proxies={"router-1": remote}), tls=False) as peer:
            hello = Identity("client", "local").hello(end="{} {}".format(*peer.sock.getsockname()))
            assert not peer.denies(call(Op.HELLO, hello)), "a local peer may ask for the socket"
            assert peer.denies(call(Op.AUTH, ["app", login["password"].encode()])) and peer.denies(call(Op.STATUS))


def test_a_start_that_forgets_the_file_that_requires_users_is_refused(tmp_path, run):
    with cluster_world(tmp_path, "--nodes", "1", config="[auth]\nrequired = true\n") as world:
        world.stop()
        try:
            refused = run("cluster", "up", "--forget", "config", "--detach", "--data-dir", str(world.data_dir))
        finally:
            run("cluster", "down", "--data-dir", str(world.data_dir))
        assert refused.code and "requires a login" in refused.err
        before = read_state(ClusterPaths(world.data_dir).processes_file, ProcessesFile)
        check_last_config(load_config(None, {"auth.required": False}), before)


@contextlib.contextmanager
def counting(db):
    """Increment a key throughout the block. No call may fail or count twice."""
    stop = threading.Event()

    def count():
        for expected in itertools.count(db.incr("n") + 1):
            assert db.incr("n") == expected
            if stop.wait(0.02):
                return

    with db, ThreadPoolExecutor(1) as threads:
        work = threads.submit(count)
        try:
            yield
        finally:
            stop.set()
            work.result()


OLD_CLIENT = """
import sys, shardkv
with shardkv.Client(sys.argv[1], timeout=30) as db:
    assert all(db.get("n") for _ in range(50))
    try:
        db.put("n", "0")
    except shardkv.errors.AuthError:
        print("denied")
"""


@pytest.mark.long
@pytest.mark.timeout(300)
def test_rolling_restarts_convert_a_cluster(tmp_path):
    def roll(mode, users=False):
        (tmp_path / "config.toml").write_text(world.pki.config(mode, users))
        for name in ("router-1", "meta", "node-1"):
            world.signal(name, signal.SIGTERM)
            until(lambda name=name: not world.runs(name))
            world.restart(name)
            world.wait_serving()

    with contextlib.closing(SecureCluster(tmp_path, nodes=1)) as world:
        (tmp_path / "config.toml").write_text(world.pki.config(None, users=False))
        world.ca_file = None
        world.start()
        with counting(Client(world.addresses, timeout=60)):
            roll("accept")
            roll("prefer")
        world.ca_file = world.pki.ca
        with counting(Client(world.addresses, timeout=60, **world.new_user("write"))), world.admin() as admin:
            roll("prefer", users=True)
            admin.grant("anonymous", "read")
            assert release(LAST).run(OLD_CLIENT, world.addresses[0]).strip() == "denied"
            roll("require", users=True)
            world.pki.renew(days=3)
            until(lambda: "meta, node-1, router-1 expires within 3 days" in "".join(admin.status().advice))


@pytest.mark.long
@pytest.mark.timeout(900)
def test_every_operation_is_exact_with_tls_a_user_and_replicas(tmp_path):
    setup = replicated_setup(1, brief=True)

    @contextlib.contextmanager
    def cluster(directory, config):
        with secure_cluster(directory, config=config, nodes=4, routers=2) as world, world.admin() as admin:
            setup.admin_options = world.new_user("admin")
            setup.client_options = world.new_user("write", keyspace="hash")
            admin.grant(setup.client_options["user"], "write", keyspace="range")
            yield world

    setup.cluster = cluster
    with model_run(tmp_path, setup) as run:
        for fault in (REPLICA_FAULTS["frozen_primary"], REPLICA_FAULTS["wiped_node"], *FAULTS.values()):
            run.round(fault, shared=True)


async def test_the_page_uses_https_beyond_loopback_and_reloads_its_certificate(world, tmp_path, monkeypatch):
    monkeypatch.setattr("shardkv.servers.web.process.is_loopback", lambda host: False)
    monkeypatch.setattr("shardkv.transport.tls.RELOAD_INTERVAL_S", -1)
    own, login, stop = Pki(tmp_path), world.new_user("monitor"), asyncio.Event()
    options = {"cluster.web_port": 0, "tls.cert_file": str(own.cert), "tls.key_file": str(own.key)}
    config = load_config(world.directory / "config.toml", options)
    web = WebProcess(world.addresses[0], "127.0.0.1", config, secret=read_secret(world.pki.secret), insecure=False)
    serving, context = asyncio.create_task(web.run(stop)), ssl.create_default_context(cafile=world.ca_file)
    get = partial(asyncio.to_thread, http_get, web.url.removeprefix("https://"), "/", context=context)
    with pytest.raises(ssl.SSLCertVerificationError):
        await get()
    own.authority = world.pki.authority
    own.renew()
    assert [(await get(each))[0] for each in (None, login)] == [401, 200]
    stop.set()
    await serving


async def read_etcd(store, **files):
    section = MetadataSection(**{name: str(path) for name, path in files.items()})
    async with open_store(parse_store(store, section), None) as etcd:
        await etcd.read("")
        await etcd.txn([], [MetaPut("k", b"v")])
        return (await etcd.get("k")).value, [member.state for member in await etcd.members()]


@pytest.mark.long
@pytest.mark.skipif(not shutil.which("etcd"), reason="etcd is not installed")
def test_etcd_with_client_certificates(pki, tmp_path):
    address, peer = f"127.0.0.1:{free_port()}", f"http://127.0.0.1:{free_port()}"
    command = ["etcd", "--listen-client-urls", f"https://{address}", "--advertise-client-urls", f"https://{address}"]
    command += ["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer, f"--initial-cluster=default={peer}"]
    command += ["--cert-file", pki.cert, "--key-file", pki.key, "--trusted-ca-file", pki.ca, "--client-cert-auth"]

    def outcome(scheme, **files):
        try:
            return asyncio.run(read_etcd(f"{scheme}://{address}", **files))
        except ShardKVError as error:
            return str(error)

    with subprocess.Popen(command, cwd=tmp_path, stderr=subprocess.DEVNULL) as etcd:
        try:
            until(lambda: outcome("etcds", ca_file=pki.ca, cert_file=pki.cert, key_file=pki.key) == (b"v", ["serving"]))
            assert "etcds://" in outcome("etcd")
            assert "trusted CA" in outcome("etcds")
            assert "certificate" in outcome("etcds", ca_file=pki.ca)
        finally:
            etcd.kill()


@pytest.mark.long
def test_an_etcd_with_passwords_is_named_as_the_cause(tmp_path):
    with etcd_world(tmp_path) as etcd:
        etcd._post("/v3/auth/user/add", {"name": "root", "password": "example"})
        etcd._post("/v3/auth/user/grant", {"user": "root", "role": "root"})
        etcd._post("/v3/auth/enable", {})
        with pytest.raises(ShardKVError, match="does not support etcd's passwords"):
            asyncio.run(read_etcd(f"etcd://{etcd.endpoints}"))
