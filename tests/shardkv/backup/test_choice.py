"""Which backup or moment a restore takes when it is not told, from manifests alone."""

from types import SimpleNamespace

import msgspec
import pytest

from shardkv.backup.location import format
from shardkv.backup.location.format import Manifest, SavedFile, SavedKeyspace, SavedShard
from shardkv.backup.location.objects import Directory
from shardkv.backup.restoring.choice import choose_backup, choose_default, choose_latest, saved_states
from shardkv.backup.restoring.lost_keys import choose_before, narrow_to_losses, pending_losses
from shardkv.backup.transfer import ignore
from shardkv.control.recovery.terms import FOREIGN_TERM_GAP
from shardkv.errors import InvalidArgument
from shardkv.topology.documents import ClusterDocument, KeyspaceDocument, Loss, ShardDocument, encode_document
from shardkv.topology.view import Topology

LOSS = Loss(0, None, 1000)


class Backups:
    def __init__(self, location):
        self.location = location
        self._count = 0

    def add(self, cluster, names=("default",), *, term=1, empty=False, omitted=(), **saved):
        self._count += 1
        id = f"{self._count:06d}-20270131T000000Z"
        dump = None if empty else SavedFile(format.name_in(id, "1.dump"), 1, "")
        shards = [SavedShard(0, None, msgspec.msgpack.encode([b"", 1, b"", 0, []]), [], dump)]
        keyspaces = [SavedKeyspace(name, "hash", 1, 1, shards, **saved) for name in names]
        manifest = Manifest(id, cluster, 1000 * self._count, term, keyspaces, {}, 0, 0.0, omitted=[*omitted])
        Directory(str(self.location)).write(format.name_in(id, format.MANIFEST), [format.encode_manifest(manifest)])

    def latest(self, into, id=None):
        return choose_latest(into, self.location, id, None)

    def newest(self, into, *, replaces=True):
        return choose_default(into, self.location, None, lambda names: replaces)

    def before_losses(self, into, *, whole=False):
        topology, saved = into.topology(), saved_states(into, self.location)
        return choose_before(saved, topology, pending_losses(topology, None), whole=whole)


@pytest.fixture
def backups(tmp_path):
    return Backups(tmp_path)


def cluster(id, *losses):
    documents = {
        "cluster": ClusterDocument(id, 1, "hash", 1, []),
        "keyspaces/default": KeyspaceDocument("default", "hash", first_id=7),
        "shards/7": ShardDocument(7, "default", 0, None, 1, "node-1", losses=[*losses]),
    }
    topology = Topology().with_entries(1, [(key, encode_document(each)) for key, each in documents.items()])
    return SimpleNamespace(topology=lambda: topology, on_progress=ignore)


def numbers(choice):
    return {state.keyspace: format.number_of(state.backup.id) for state in choice.states}


def test_latest_skips_the_empty_cluster_that_replaces_the_lost_one(backups):
    backups.add("lost")
    backups.add("new", empty=True)
    assert numbers(backups.latest(cluster("new"))) == numbers(backups.latest(cluster("third"))) == {"default": 1}


def test_latest_asks_if_programs_have_already_written_to_the_new_cluster(backups):
    backups.add("lost")
    backups.add("new")
    with pytest.raises(InvalidArgument, match=r"(?s)--at latest --id 000001\S+ +cluster lost.*this cluster"):
        backups.latest(cluster("new"))
    assert numbers(backups.latest(cluster("new"), "1")) == {"default": 1}
    assert "earlier cluster lost" in backups.newest(cluster("new")).warnings[0]


def test_latest_takes_the_successor_once_it_has_all_keyspaces(backups):
    backups.add("first", ["default", "shop"])
    backups.add("second", ["default"], term=1 + FOREIGN_TERM_GAP)
    with pytest.raises(InvalidArgument, match="2 clusters"):
        backups.latest(cluster("second"))
    backups.add("second", ["default", "shop"], term=1 + FOREIGN_TERM_GAP)
    for into in ("second", "third"):
        assert numbers(backups.latest(cluster(into))) == {"default": 3, "shop": 3}
    assert not backups.newest(cluster("second")).warnings


def test_clusters_that_share_a_location_get_their_own_state(backups):
    for owner in "abab":
        backups.add(owner)
    assert numbers(backups.latest(cluster("a"))) == {"default": 3}
    with pytest.raises(InvalidArgument, match="2 clusters"):
        backups.latest(cluster("c"))


def test_latest_has_omitted_keyspaces_but_no_dropped_ones(backups):
    backups.add("a", ["default", "dropped", "shop"])
    backups.add("a", ["default"], omitted=["shop", "unsaved"])
    choice = backups.latest(cluster("a"))
    assert numbers(choice) == {"default": 2, "shop": 1} and "unsaved is in no backup" in choice.warnings[0]
    assert choice.still_lost == ["unsaved"]
    assert "--id 000001-20270131T000000Z --keyspace shop" in backups.newest(cluster("a")).warnings[0]


def test_a_restore_that_replaces_nothing_takes_the_newest_state_of_each_keyspace(backups):
    backups.add("lost", ["default", "shop"])
    backups.add("lost", ["default"], omitted=["shop"])
    backups.add("new", empty=True)
    assert numbers(backups.newest(cluster("new"), replaces=False)) == {"default": 2, "shop": 1}
    backups.add("lost", term=LOSS.term, losses=[LOSS])
    with pytest.raises(InvalidArgument, match="only bring back that loss"):
        backups.newest(cluster("new"), replaces=False)


def test_a_backup_of_a_loss_is_refused_in_any_cluster_while_an_earlier_one_exists(backups):
    backups.add("b", term=LOSS.term, losses=[LOSS])
    assert numbers(backups.newest(cluster("b", LOSS))) == {"default": 1}
    backups.add("b")
    backups.add("b", term=LOSS.term, losses=[LOSS])
    for choose in (backups.newest, backups.latest):
        with pytest.raises(InvalidArgument, match=r"(?s)only bring back that loss.*--lost.*--id 000002.*--id 000003"):
            choose(cluster("b", LOSS))
    with pytest.raises(InvalidArgument, match=r"Choose one:\n  --id 000002"):
        backups.newest(cluster("new"))
    assert "only in `--id 000002" in backups.latest(cluster("new"), "3").warnings[0]


def test_each_loss_gets_the_last_backup_before_it(backups):
    second = Loss(0, 50, 2000)
    backups.add("a"), backups.add("a")
    backups.add("a", term=LOSS.term, losses=[LOSS])
    backups.add("a", term=second.term)
    rounds = backups.before_losses(cluster("a", LOSS, second))
    assert [numbers(each) for each in rounds] == [{"default": 3}, {"default": 2}]
    assert [*map(numbers, backups.before_losses(cluster("a", LOSS, second), whole=True))] == [{"default": 2}]
    rounds = backups.before_losses(cluster("a", second))  # the first loss was put back after backup 3
    assert [each.losses["default"] for each in rounds] == [[second], [Loss(0, 50, LOSS.term)]]


def test_lost_keys_come_neither_from_a_replaced_keyspace_nor_from_after_the_loss(backups):
    backups.add("a", first_id=1)
    backups.add("a", first_id=7, term=LOSS.term)
    into = cluster("a", LOSS)
    with pytest.raises(InvalidArgument, match=r"no backup of default.*add --id or --at"):
        backups.before_losses(into)

    def named(id):
        choice = choose_backup(into, backups.location, id, None)
        return narrow_to_losses(choice, into.topology(), {"default": [LOSS]}, whole=False)

    assert named("1").losses == {"default": [LOSS]}
    with pytest.raises(InvalidArgument, match="had already lost its data"):
        named("2")
    with pytest.raises(InvalidArgument, match="no lost keys"):
        backups.before_losses(cluster("a"))
