"""A client keeps to its cluster."""

import json
import pickle
import random
import shutil
from contextlib import suppress

import pytest

from shardkv import Admin, Client, ClusterMismatch, InvalidArgument, RouterUnavailable, UnavailableError
from shardkv.client.blocking.client_cache import client_at
from shardkv.client.core.cluster_bond import ClusterBond
from shardkv.wire.hello import Identity
from tests.shardkv.cli.kept_cluster import keep_cluster
from tests.shardkv.client.dict_router import DictRouter
from tests.shardkv.client.faces import FACES, open_face
from tests.worlds.waiting import until

both_clients = pytest.mark.parametrize("face", FACES)


@pytest.fixture
def ours():
    with DictRouter(cluster_id="ours") as router:
        yield router


@pytest.fixture
def other():
    with DictRouter(cluster_id="other") as router:
        yield router


def become(router, cluster_id):
    router.stop()
    router.cluster_id = cluster_id
    router.requests.clear()
    router.listen()


def keep_node(data_dir, cluster_id):
    (data_dir / "node-1").mkdir(exist_ok=True)
    (data_dir / "node-1/node.json").write_text(json.dumps({"cluster_id": cluster_id}))


@both_clients
def test_a_wrong_address_is_skipped_until_all_lead_there(face, ours, other, caplog):
    def has_skipped():
        with pytest.raises(RouterUnavailable):
            db.get("a", timeout=0.2)
        return f"{other.address} leads to cluster other" in caplog.text

    other.stop()
    with open_face(face, [ours.address, other.address], timeout=30) as db:
        db.put("a", "1")
        other.listen()
        ours.stop()
        until(has_skipped)
        ours.listen()
        assert db.get("a") == b"1"
        assert not other.requests
        assert caplog.text.count("address_skipped") == 1

        become(ours, "other")
        db.get("a")
        assert "before=ours now=other" in caplog.text


@both_clients
@pytest.mark.parametrize("way", ["argument", "url", "variable"])
def test_an_id_refuses_all_other_clusters(face, way, ours, other, monkeypatch):
    monkeypatch.setenv("SHARDKV_CLUSTER_ID", "ours" if way == "variable" else "other")
    url = f"shardkv://{other.address},{ours.address}" + ("?cluster_id=ours" if way == "url" else "")
    options = {"cluster_id": "ours"} if way == "argument" else {}
    with open_face(face, url, timeout=30, **options) as db:
        db.put("a", "1")
        become(ours, "other")
        with pytest.raises(ClusterMismatch, match="leads to cluster other, not to ours"):
            db.get("a")
    with Admin(url, **options) as admin, pytest.raises(ClusterMismatch):
        admin.drop_keyspace("shop")
    assert ours.requests == other.requests == []


@pytest.mark.parametrize("cluster_id", ["", 7])
def test_an_id_that_is_missing_does_not_turn_the_check_off(cluster_id, ours):
    with pytest.raises(InvalidArgument, match="cluster_id must be"):
        Client(ours.address, cluster_id=cluster_id)


@both_clients
@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_program_follows_its_folder_and_nothing_else(face, is_deleted, ours, tmp_path, monkeypatch):
    data_dir = tmp_path / "shardkv-data"
    keep_cluster(data_dir, bind="127.0.0.1", port=ours.port)
    keep_node(data_dir, "ours")
    monkeypatch.delenv("SHARDKV_ROUTER", raising=False)
    monkeypatch.chdir(tmp_path)
    with open_face(face, None, timeout=30) as db:
        monkeypatch.chdir("/")
        db.put("a", "1")
        keep_node(data_dir, "new")
        become(ours, "new")
        db.get("a")
        if is_deleted:  # as after an adoption
            shutil.rmtree(data_dir)
            become(ours, "new")
            db.get("a")
        become(ours, "other")
        with pytest.raises(ClusterMismatch, match=f"{data_dir} is stopped"):
            db.get("a")
    assert not ours.requests


@both_clients
@pytest.mark.parametrize("is_port_taken", [False, True])
def test_a_program_follows_its_folder_to_another_port(face, is_port_taken, ours, other, tmp_path, monkeypatch):
    data_dir = tmp_path / "shardkv-data"
    keep_cluster(data_dir, bind="127.0.0.1", port=ours.port)
    keep_node(data_dir, "ours")
    monkeypatch.delenv("SHARDKV_ROUTER", raising=False)
    monkeypatch.chdir(tmp_path)
    with open_face(face, None, timeout=10) as db:
        db.put("a", "1")
        shutil.rmtree(data_dir)
        keep_cluster(data_dir, bind="127.0.0.1", port=other.port)
        keep_node(data_dir, "other")
        become(ours, "third") if is_port_taken else ours.stop()
        assert db.get("a") is None
    assert other.requests


def test_a_worker_keeps_to_the_cluster_of_its_client(ours):
    with Client(ours.address, cluster_id="ours") as db:
        locator = pickle.loads(pickle.dumps(db._locator))
    become(ours, "other")
    with pytest.raises(ClusterMismatch):
        client_at(locator).put("a", "1")


def test_overlapping_logins_end_in_one_cluster():
    rng = random.Random(1)
    for _ in range(200):
        hellos = {("host", port): Identity("router", "r", rng.choice("abc")).hello() for port in range(4)}
        bond = ClusterBond()
        answers = dict.fromkeys(hellos)
        for address, hello in hellos.items():
            bond.check(address, hello, answers)
        assert bond.cluster_id is None, "the login may still fail"
        entered = []
        order = rng.sample([*hellos], 4)
        for address in order:
            with suppress(UnavailableError):
                bond.enter(address, hellos[address], answers)
                entered.append(address)
        assert entered == [address for address in order if hellos[address] == hellos[order[0]]]
