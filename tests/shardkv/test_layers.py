"""Tables, queues and locks run on a program's own subclasses, wrappers and mocks of the clients and the engine."""

from dataclasses import dataclass
from unittest.mock import Mock, patch

import pytest

from shardkv import Client, ClientClosed, Lock, LockHeld, StoreClosed, Table
from shardkv_node.engine import Engine
from tests.worlds.waiting import until


@dataclass
class Note:
    id: int


NOTES = Table("notes", Note, key="id")


@pytest.fixture(params=[Engine, Client])
def base(request):
    return request.param


@pytest.fixture
def open_with_codec(request, tmp_path):
    def open_(kind):
        if issubclass(kind, Engine):
            return kind.open(tmp_path, workers=0, durability="os", codec="msgpack")
        cluster = request.getfixturevalue("shared_cluster")
        return kind(cluster.address, keyspace=cluster.new_keyspace(shards=1), timeout=60, codec="msgpack")

    return open_


def test_a_subclass_sees_the_calls_of_a_layer_with_its_current_attributes(base, open_with_codec):
    seen = []

    class Traced(base):
        __slots__ = ("tenant",)
        label = "none"

        def get(self, key, *arguments, **options):
            seen.append((self.label, self.tenant, key))
            return super().get(key, *arguments, **options)

        def __del__(self):
            self.close()

    with open_with_codec(Traced) as db:
        db.tenant = "ann"
        notes = db.table(NOTES)
        notes.put(Note(1))
        db.label = "later"
        db.tenant = "bob"
        assert notes.get(1) == Note(1) and seen[-1] == ("later", "bob", b"notes:a1#")
    with pytest.raises((ClientClosed, StoreClosed)):
        notes.get(1)


def test_patched_methods_do_not_bring_the_codec_into_a_layer(base, open_with_codec):
    with open_with_codec(base) as db:
        notes = db.table(NOTES)
        with patch.object(db, "get", wraps=db.get), patch.object(db, "transaction", wraps=db.transaction):
            notes.put(Note(1))
            db.queue("mail").put("hello")
            assert notes.get(1) == Note(1) and db.queue("mail").take().payload == "hello"


def test_a_lock_does_not_take_an_engine_with_a_watch_for_a_client(open_with_codec):
    class Watched(Engine):
        watch = Mock(side_effect=AssertionError)

    with open_with_codec(Watched) as db, db.lock("l", ttl=1, auto_extend=True) as lock:
        with pytest.raises(LockHeld):
            Lock(Forwarding(db), "l", ttl=1, wait=0.1).acquire()
        until(lambda: db.get("l", with_version=True)[1] > lock.fence)


class Forwarding:
    def __init__(self, db):
        self._db = db

    def __getattr__(self, name):
        return getattr(self._db, name)


@pytest.mark.parametrize("spec", [None, Client, ["put", "delete", "ttl"]])
def test_a_lock_runs_on_a_mock(spec):
    store = Mock(spec=spec)
    store.put.return_value = 7
    with Lock(store, "l", ttl=60, wait=None) as lock:
        assert lock.fence == 7
    store.delete.assert_called_once_with("l", if_version=7)
