"""Each waiver excuses a wrong result inside it, and none just outside it. The guarantees state each."""

from collections import Counter
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from shardkv.admin.admin_connection import AdminConnection
from shardkv.control.shards import replicas
from shardkv.errors import AuthError, InvalidArgument, ShardUnavailable
from shardkv.topology import documents
from shardkv.topology.documents import JobDocument, KeyspaceDocument, Loss, NodeDocument, ShardDocument
from shardkv.topology.view import Topology
from tests.simulation.checks import progress, waivers
from tests.simulation.checks.copies import Copies
from tests.simulation.checks.extents import Extent
from tests.simulation.checks.history import Action, History
from tests.simulation.world import scheduler, tiny_limits
from tests.simulation.world.cluster import Cluster
from tests.worlds.bank import Bank, check_book

GUARANTEES = Path(__file__).parents[2] / "docs/guarantees.md"
NODES = {name: NodeDocument(name, f"store-{name}", 1, "", 0) for name in "ABCD"}
CASES = {}
"""By name: a waiver, and a function that plants a wrong result inside it or outside."""


class World:
    """The checks of a range keyspace, without processes. `holders` have the keys below "m", and D the others."""

    suffer, end_promises = Cluster.suffer, Cluster.end_promises

    def __init__(self, holders="ABC"):
        self.now, self._values = 1000.0, count()
        self.machines = {name: SimpleNamespace(process=None, disk=SimpleNamespace(blocks_until=0)) for name in NODES}
        self.conditions = SimpleNamespace(start=lambda: None, last_contact=lambda *pair: 0, synced_until=lambda _: 0)
        self.history, self.copies, self.progress = History(), Copies(self), progress.Progress(self)
        self.was_outdated, self.is_strict, self.progress.is_checked = False, False, True
        self._suffered = {"directory": set(), "metadata": set()}
        self.topology = Topology()
        self.shard = replicas.placed(ShardDocument(1, "default", b"", b"m", 1, ""), [NODES[name] for name in holders])
        other = replicas.placed(ShardDocument(2, "default", b"m", None, 1, ""), [NODES["D"]])
        self._first = {f"nodes/{name}": node for name, node in NODES.items()} | {"shards/2": other}

    def start(self):
        self.store(self._first | {"keyspaces/default": KeyspaceDocument("default", "range"), "shards/1": self.shard})

    def tick(self):
        self.now += 0.001
        return self.now

    def store(self, changes):
        before = self.topology
        entries = [(key, each and documents.encode_document(each)) for key, each in changes.items()]
        self.topology = before.with_entries(before.revision + 1, entries)
        self.copies.excuse_unwitnessed(before, self.topology)
        self.copies.observe(self.topology), self.history.observe(self.topology)

    def put(self, key):
        value = b"%d" % next(self._values)
        self.history.add(key, Action("put", "default", value), None, self.tick())
        return value

    def see(self, key, value=None):
        self.history.add(key, Action("get", "default"), value, self.tick())

    def drop_range(self, prefix, state="done"):
        self.history.add_range_drop("default", prefix)
        job = JobDocument(1, "split", args={"drop": "default", "start": prefix})
        self.store({"jobs/1": job})
        self.store({"jobs/1": replace(job, state=state, ended_ms=1)})

    def replace_keyspace(self, waiver):
        action = Action("put", "default") if waiver == "new_keyspace" else Action("copy", "default", other="backup")
        self.history.add_event(action, self.tick(), waiver, is_known=True)

    def accept_loss(self):
        self.copies.accept_losses()
        self.store({"shards/1": replace(self.shard, losses=[Loss(b"", b"m", 1)])})


def case(waiver, holders="ABC"):
    def register(function):
        CASES[function.__name__] = waiver, holders, function

    return register


@case("no_promise")
def both_sides_suffer_and_one_is_rolled_back(world, is_inside):
    world.put(b"a")
    world.suffer("directory", "lost"), world.suffer("metadata", "put back" if is_inside else "lost")
    world.see(b"a")


def _continue_without_witnesses(world, *, after_s):
    world.copies.lose("A", whole_disk=False)
    world.now += after_s
    world.store({"shards/1": replicas.with_isr(world.shard, "A")})


@case("no_witness")
def the_witnesses_are_silent_for_long_enough(world, is_inside):
    world.put(b"a")
    _continue_without_witnesses(world, after_s=600 if is_inside else 540)
    world.see(b"a")


@case("no_witness")
def no_fault_lets_a_witness_answer_in_between(world, is_inside):
    world.put(b"a")
    world.conditions.last_contact = lambda *pair: 0 if is_inside else world.now - 300
    _continue_without_witnesses(world, after_s=600)
    world.see(b"a")


@case("no_witness")
def the_key_is_in_the_unwitnessed_shard(world, is_inside):
    world.put(key := b"l" if is_inside else b"m")
    _continue_without_witnesses(world, after_s=600)
    world.see(key)


@case("accepted_loss", "A")
def the_operator_accepts_the_loss(world, is_inside):
    world.put(b"a")
    world.copies.lose("A", whole_disk=True)
    world.accept_loss() if is_inside else world.store({"shards/1": replicas.placed(world.shard, [NODES["B"]])})
    world.see(b"a")


@case("accepted_loss")
def all_replicas_are_really_lost(world, is_inside):
    world.put(b"a")
    for name in "ABC" if is_inside else "AB":
        world.copies.lose(name, whole_disk=True)
    world.accept_loss()
    world.see(b"a")


@case("accepted_loss", "A")
def a_workload_has_keys_in_the_lost_shard(world, is_inside):
    since = world.tick()
    world.copies.lose("A", whole_disk=True), world.accept_loss()
    world.history.suspect("Wrong.", since=since, prefixes=[b"l" if is_inside else b"m"])


@case("power_loss", "A")
def the_write_is_after_the_promised_sync(world, is_inside):
    before, _, after = world.tick(), world.put(b"a"), world.tick()
    world.conditions.synced_until = lambda name: before if is_inside else after
    world.copies.lose_unsynced("A")
    world.see(b"a")


@case("power_loss", "A")
def a_workload_has_written_after_the_promised_sync(world, is_inside):
    before, synced, after = world.tick(), world.tick(), world.tick()
    world.conditions.synced_until = lambda name: synced
    world.copies.lose_unsynced("A")
    world.history.suspect("Wrong.", since=before, keys=[b"a"], written_until=after if is_inside else before)


@case("power_loss")
def the_shard_has_one_copy(world, is_inside):
    world.put(key := b"m" if is_inside else b"a")
    world.copies.lose_unsynced("A"), world.copies.lose_unsynced("D")
    world.see(key)


@case("power_loss", "A")
def no_backup_has_the_write(world, is_inside):
    first, _ = world.put(b"a"), is_inside or world.put(b"a")
    world.history.add_copy("backup", "default", world.tick(), world.tick())
    world.put(b"a")
    world.copies.lose_unsynced("A")
    world.see(b"a", first)


@case("power_loss", "A")
def a_crowd_of_increments_gets_a_number_twice(world, is_inside):
    call, increment = world.tick(), Action("incr", "default")
    world.see(b"a")
    for number in 1, 2:
        world.history.add(b"a", increment, number, call)
    world.copies.lose_unsynced("A")
    for number in range(2, 30 if is_inside else 5):
        world.history.add(b"a", increment, number, call)
    world.see(b"a", 29 if is_inside else 1)


def _apply_twice(world, event):
    """The first increment is read, and then applied again by its retry."""
    call = world.tick()
    world.see(b"a", 1), event()
    world.history.add(b"a", Action("incr", "default"), 1, call)
    world.see(b"a", 1)


@case("replaced_keyspace")
def a_restore_replaces_the_keyspace_of_a_retry(world, is_inside):
    _apply_twice(world, lambda: world.replace_keyspace("replaced_keyspace") if is_inside else world.drop_range(b"a"))


def _refuse(world, since, *, is_command=True, error=InvalidArgument):
    def send(*_):
        raise error("There is no keyspace.")

    with pytest.raises(error) as raised:
        AdminConnection.change(SimpleNamespace(_send=send), "drop_keyspace", {}, None, dict) if is_command else send()
    if not world.progress.excuses_refusal(raised.value, since):
        scheduler.found("An unexpected error.")


@case("forgotten_token")
def the_rebuild_is_during_the_call(world, is_inside):
    before, _, after = world.tick(), world.progress.on_rebuild(), world.tick()
    _refuse(world, before if is_inside else after)


@case("forgotten_token")
def the_refused_call_is_an_admin_command(world, is_inside):
    since, _ = world.tick(), world.progress.on_rebuild()
    _refuse(world, since, is_command=is_inside)


@case("forgotten_token")
def the_error_is_a_refusal(world, is_inside):
    since, _ = world.tick(), world.progress.on_rebuild()
    _refuse(world, since, error=InvalidArgument if is_inside else AuthError)


@case("changed_range")
def the_key_is_in_the_dropped_range(world, is_inside):
    since = world.tick()
    world.drop_range(b"ab")
    world.history.suspect("Wrong.", since=since, keys=[b"abc" if is_inside else b"a"])


@case("changed_range")
def a_cancelled_drop_has_not_ended_before(world, is_inside):
    before = world.tick()
    world.drop_range(b"a", "cancelled")
    world.history.suspect("Wrong.", since=before if is_inside else world.tick(), keys=[b"a"])


@case("new_keyspace")
def versions_fall_in_a_new_keyspace(world, is_inside):
    world.history.add_number("default", b"a", 2, world.tick())
    world.drop_range(b"a"), world.replace_keyspace("new_keyspace" if is_inside else "replaced_keyspace")
    world.history.add_number("default", b"a", 1, world.tick())


@case("revival")
def no_node_has_seen_the_drop(world, is_inside):
    value = world.put(b"a")
    world.store({"keyspaces/default": None, "shards/1": None, "shards/2": None}), world.replace_keyspace("new_keyspace")
    world.history.allow_revivals(world.topology.revision - is_inside)
    world.see(b"a", value)


def _fail_a_call(world, keyspace="default", text=""):
    world.progress.on_failure("a call", world.tick(), ShardUnavailable(text), keyspace)


@case("fault")
def a_call_fails_just_after_a_fault(world, is_inside):
    world.progress.on_trouble(1)
    world.now += 1 + progress.SETTLE_S + (-0.1 if is_inside else 0.1)
    _fail_a_call(world)


@case("fault")
def a_call_of_another_keyspace_fails_during_a_fault(world, is_inside):
    shard = replace(world.shard, id=3, keyspace="other", stop=None)
    world.store({"keyspaces/other": KeyspaceDocument("other", "range"), "shards/3": shard})
    if is_inside:
        world.progress.on_trouble(1)
    _fail_a_call(world, "other")


@case("failed_sync")
def a_storage_error_follows_a_failed_sync(world, is_inside):
    failed_at = world.tick()
    world.now += progress.IO_ERROR_S + (-0.1 if is_inside else 0.1)
    if not world.progress.excuses_io_error(failed_at, world.tick()):
        scheduler.found("An unexpected error.")


@case("stalled_queue")
def a_tiny_queue_sheds_a_write_during_a_change(world, is_inside):
    if is_inside:
        world.progress.on_shard_change()
    _fail_a_call(world, text="2 writes are waiting for the disk")


@pytest.fixture
def plant(monkeypatch):
    def plant(name, *, is_inside):
        _, holders, function = CASES[name]
        world = World(holders)
        monkeypatch.setattr(scheduler, "findings", [])
        monkeypatch.setattr(scheduler, "peek", world.tick)
        monkeypatch.setattr(waivers, "applied", Counter())
        monkeypatch.setattr(tiny_limits, "stalled_queues_keep_one_write", lambda: True)
        world.start()
        function(world, is_inside)
        world.history.check()

    return plant


@pytest.mark.parametrize("name", CASES)
def test_a_wrong_result_inside_a_waiver_is_excused_and_counted(plant, name):
    plant(name, is_inside=True)
    assert not scheduler.findings
    assert waivers.parse_reports(waivers.report()) == [{CASES[name][0]: 1}]


@pytest.mark.parametrize("name", CASES)
def test_a_wrong_result_just_outside_a_waiver_is_found(plant, name):
    plant(name, is_inside=False)
    assert scheduler.findings


def test_a_wrong_clock_excuses_only_the_key_with_a_ttl():
    bank = Bank(count().__next__, None)
    [book] = bank.books
    bank._record(book, {book.lease: b"never written"}, {}, bank.clock())
    check_book(book, trusts_clocks=False)
    bank._record(book, {book.visits: b"never written"}, {}, bank.clock())
    with pytest.raises(AssertionError):
        check_book(book, trusts_clocks=False)


def test_each_waiver_has_a_test_and_is_in_the_guarantees():
    assert {waiver for waiver, _, _ in CASES.values()} | {"wrong_clock"} == waivers.WAIVERS.keys()
    text = " ".join(GUARANTEES.read_text().split())
    assert [words for words in waivers.WAIVERS.values() if words not in text] == []


def test_a_tag_keeps_a_prefix_out_of_the_other_shards_of_a_hash_keyspace():
    halves = [Extent(partition="hash", start=0, stop=2**63), Extent(partition="hash", start=2**63)]
    assert [each.overlaps_prefix(b"a{tag}") for each in halves] == [each.covers(b"{tag}") for each in halves]
    assert all(each.overlaps_prefix(b"a{ta") for each in halves)
