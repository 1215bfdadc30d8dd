"""Two clusters: a standby through faults, switches, rehearsals and the loss of its source."""

import shutil
import time
from contextlib import suppress
from itertools import count

from shardkv import InvalidArgument, OutcomeUnknown, ReadOnly, ShardKVError, TryAgain
from shardkv.backup import prune_backups
from shardkv.standby import source as standby_source
from shardkv.standby import steps as standby_steps
from shardkv.standby.positions import POSITIONS_ROW
from shardkv.standby.writer import SiteAccess, SoleWriter
from tests.simulation.sites import ACCOUNTS, Sites, check_sum, is_refused, new_keyspace, start_program
from tests.simulation.story import expect
from tests.simulation.world import network, scheduler, threads
from tests.simulation.world.cluster import SPARE
from tests.simulation.world.scheduler import rng


def _trouble(source):
    site = rng.choice([source, source.other])
    match rng.choice(["node", "node", "follow", "applier", "frozen applier", "drop", "split"]):
        case "node":
            kind = rng.choice(["kill", "pause", "power_loss", "kill_meta"])
            site.faults.strike(kind, rng.choice(site.cluster.nodes), rng.uniform(0.2, 2))
        case "follow":
            site.follower.kill()
            site.follow()
        case "applier":
            source.other.applier.kill()
            source.other.apply()
        case "frozen applier":
            source.other.applier.pause()
            scheduler.after(rng.uniform(5, 9), source.other.applier.resume)
            source.other.apply()
        case "drop":
            source.db.put_many({f"old:{number}": "before" for number in range(9)})
            job = source.admin.drop_range("default", prefix="old:")
            while not source.admin.job(job.id).ended:
                source.db.put(f"old:{next(scheduler.serial)}", "during")
                scheduler.run(0.05)
        case "split":
            with suppress(InvalidArgument):
                site.admin.split_shard(rng.choice(site.cluster.topology.keyspaces["default"].shards).id)
    scheduler.run(rng.uniform(0.5, 2.5))


def standby_lives_through_faults_and_switches():
    s = Sites(is_large=True)
    s.prepare_switch()
    for source in (s.east, s.west):
        s.keep_transferring()
        s.keep_checking(source.other)
        for _ in range(3):
            _trouble(source)
        source.other.admin.switch_standby(source.admin)
        before = len(s.acknowledged)
        s.wait(lambda before=before: len(s.acknowledged) > before + 3)
        s.stop_programs()
        s.expect_receipts(source.other)
        s.expect_equal(source)
    copies = [text for site in (s.east, s.west) for text in site.reports if text.startswith("Copying")]
    expect(len(copies) == 1 and s.snapshots, f"It has {s.snapshots} snapshots, and these copies: {copies}")
    s.wait_current(s.west)
    safe = [*s.acknowledged]
    s.keep_transferring()
    scheduler.run(rng.uniform(0.5, 1.5))
    s.east.lose()
    s.west.admin.promote_standby()
    s.acknowledged = [*safe]
    s.wait(lambda: len(s.acknowledged) > len(safe) + 3)
    s.stop_programs()
    s.expect_receipts(s.west)
    return s


def standby_misses_changes_that_are_pruned_and_a_restore():
    s = Sites()
    s.west.applier.kill()
    for _ in range(2):
        s.transfer(s.east.db)
        scheduler.run(1.2)
    backup = s.east.admin.create_backup(s.east.location)
    scheduler.run(1.2)
    prune_backups(s.east.location, keep=1)
    s.west.apply()
    s.expect_equal(s.west)
    s.transfer(s.east.db)
    s.wait_current(s.west)
    s.east.admin.restore_backup(s.east.location, backup.id, replace=True)
    s.expect_equal(s.west)
    return s


def standby_catches_up_on_more_than_fits_into_memory():
    s = Sites()
    standby_source.KEPT_BYTES_MAX = 3000
    standby_steps.STEP_BYTES = 5 * standby_steps.OBJECT_COST_BYTES
    s.west.applier.kill()
    s.keep_transferring(0.2)
    scheduler.run(12)
    s.keep_checking(s.west)
    s.west.apply()
    s.wait_current(s.west)
    s.stop_programs()
    s.expect_equal(s.west)
    expect(sum(text.startswith("Copying") for text in s.west.reports) == 1, "It has copied a keyspace again.")
    return s


def standby_loses_a_disk():
    s = Sites()
    node = s.west.cluster.topology.keyspaces["default"].shards[rng.randrange(3)].node
    s.west.cluster.take_down(node)
    scheduler.run(6)
    s.west.admin.wait_job(s.west.admin.remove_node(node, accept_data_loss=node).id)
    s.expect_equal(s.west)
    return s


def range_is_written_while_its_drop_waits_for_a_shard():
    s = Sites()
    s.east.admin.change_settings(changes_per_node=1)
    s.east.db.put_many({f"old:{number}": "before" for number in range(20)})
    with network.without_slow_messages():
        job = s.east.admin.drop_range("default", prefix="old:")
        s.wait(lambda: s.east.cluster.topology.shards.changing)
        s.east.admin.pause_job(job.id)
    scheduler.run(1)
    s.east.db.put_many({f"old:{number}": "during" for number in range(10, 30)})
    s.wait_current(s.west)
    s.east.admin.wait_job(s.east.admin.resume_job(job.id).id)
    s.expect_equal(s.west)
    return s


def programs_try_to_change_a_standby():
    s = Sites()
    expect(is_refused(ReadOnly, s.west.db.put, "key", "value"), "A program has changed the standby.")
    expect(is_refused(ReadOnly, s.west.admin.drop_keyspace, "default"), "A program has changed the standby.")
    return s


def frozen_applier_wakes_after_its_successor():
    s = Sites()
    s.stop_within_a_moment(1)
    frozen = s.west.applier
    frozen.pause()
    s.west.apply()
    s.east.db.put_many(dict.fromkeys(ACCOUNTS, "0"))
    s.wait_current(s.west)
    frozen.resume()
    scheduler.run(0.1)
    frozen.kill()  # before it could repair what it has overwritten
    s.expect_equal(s.west)
    return s


def _wake_an_applier_after(s, take_over):
    s.stop_within_a_moment(1)
    frozen = s.west.applier
    frozen.pause()
    take_over()
    s.west.db.put_many(dict.fromkeys(ACCOUNTS, "0"))
    before = s.west.contents()
    frozen.resume()
    scheduler.run(2)
    expect(s.west.contents() == before, "An old applier has changed the writable cluster.")
    return s


def frozen_applier_wakes_after_a_promotion():
    s = Sites()
    return _wake_an_applier_after(s, lambda: s.west.admin.promote_standby(rehearsal=rng.random() < 0.3))


def frozen_applier_wakes_after_a_switch():
    s = Sites()
    s.prepare_switch()
    return _wake_an_applier_after(s, lambda: s.west.admin.switch_standby(s.east.admin))


def _delay_next_call(owner, name, is_due=lambda *_: True):
    """Let an applier sleep before it, so that it can be frozen there. Returns a function that tells whether it does."""
    method, sleeps = getattr(owner, name), []

    def late(*arguments):
        if is_due(*arguments):
            setattr(owner, name, method)
            sleeps.append(True)
            time.sleep(1)
        return method(*arguments)

    setattr(owner, name, late)
    return lambda: sleeps


def frozen_applier_wakes_before_it_stores_its_position():
    s = Sites()
    sleeps = _delay_next_call(SoleWriter, "write_positions", lambda _, rows: POSITIONS_ROW in rows)
    s.transfer(s.east.db)
    s.wait(sleeps)
    s.west.applier.pause()
    s.west.admin.promote_standby()
    scheduler.run(3)
    s.west.applier.resume()
    scheduler.run(15)
    expect(not any("keyspace create" in text for text in s.west.reports), "It advises to create its positions.")
    return s


def frozen_applier_wakes_in_a_snapshot_that_never_was_a_standby():
    s = Sites()
    scheduler.run(1)
    snapshot = s.east.snapshot()
    s.prepare_switch()
    s.west.admin.switch_standby(s.east.admin)
    s.wait_current(s.east)
    sleeps = _delay_next_call(SoleWriter, "write")
    s.west.db.put("key", "of west")
    s.wait(sleeps)
    s.east.applier.pause()
    s.east.follower.kill()
    s.east.put_back(snapshot)
    s.east.db.put("key", "of east")
    s.east.applier.resume()
    scheduler.run(3)
    expect(s.east.client().get("key") == b"of east", "An old applier has changed the writable cluster.")
    return s


def frozen_applier_wakes_before_it_adds_replicas():
    s = Sites(nodes=3, replicas=3)
    sleeps = _delay_next_call(SoleWriter, "set_replicas")
    absent = rng.choice(s.west.cluster.nodes)
    s.west.cluster.take_down(absent)
    scheduler.run(8)
    new_keyspace(s.east, "late").put("key", "value")
    s.wait(sleeps, 90)
    s.west.applier.pause()
    s.west.cluster.bring_up(absent)
    scheduler.run(8)
    s.west.admin.promote_standby()
    s.wait(lambda: all(job.ended for job in s.west.admin.jobs()), 60)
    s.west.admin.wait_job(s.west.admin.set_replicas("late", 1).id)
    s.west.applier.resume()
    scheduler.run(10)
    replicas = s.west.cluster.topology.keyspace_documents["late"].replicas
    expect(replicas == 1, "An old applier has changed the writable cluster.")
    return s


def standby_without_syncs_loses_power():
    s = Sites(durability="os")
    s.east.db.put_many({f"key:{number}": "x" for number in range(20)})
    s.wait_current(s.west)
    topology = s.west.cluster.topology
    for node in sorted({*s.west.cluster.nodes} - {*topology.keyspaces[topology.role.keyspace].nodes}):
        s.west.faults.kill(node, 1)
        s.west.cluster.machines[node].disk.settle(keep=0)
    s.expect_equal(s.west)
    return s


def standby_is_read_within_a_moment():
    s = Sites()
    s.stop_within_a_moment(2)
    with suppress(ReadOnly):
        check_sum(s.west.db.transact(lambda tx: list(tx.scan())), "A transaction")
    s.check_snapshot(s.west.db)
    s.stop_within_a_moment(2)
    s.west.admin.create_backup(SPARE / "of-standby")
    s.east.admin.restore_backup(SPARE / "of-standby", as_name="saved")
    check_sum(s.east.contents()["saved"].items(), "A backup")
    return s


def step_of_a_standby_starts_during_a_snapshot():
    s = Sites()
    topology = s.west.cluster.topology
    [node] = topology.keyspaces[topology.role.keyspace].nodes
    s.west.db.ping()
    network.delays_s[node, "router-11"] = 0.3  # the summary is outdated when it arrives
    s.keep_checking(s.west)
    for _ in range(8):
        s.stop_within_a_moment(0.6)
        scheduler.run(rng.uniform(0.7, 1.2))
    del network.delays_s[node, "router-11"]
    s.stop_programs()
    return s


def source_and_applier_are_lost_within_a_moment():
    s = Sites()
    s.stop_within_a_moment(1)
    s.west.applier.kill()
    s.east.lose()
    if is_refused(InvalidArgument, s.west.admin.promote_standby, without_location=True):
        s.west.admin.promote_standby()
    s.expect_receipts(s.west)
    return s


def standby_is_promoted_before_its_first_copy():
    s = Sites(applies=False)
    was_refused = is_refused(InvalidArgument, s.west.admin.promote_standby, without_location=True)
    expect(was_refused, "An empty standby was promoted.")
    return s


def appliers_start_around_a_promotion():
    s = Sites()
    s.west.applier.kill()
    set_role = SiteAccess.set_role

    def overtaken(site, role):
        SiteAccess.set_role = followed
        set_role(site, role)  # as by an applier that has just started
        return set_role(site, role)

    def followed(site, role):
        SiteAccess.set_role = set_role
        role = set_role(site, role)
        s.west.apply()  # it finds no lease yet
        scheduler.run(2)
        return role

    scheduler.run(7)
    SiteAccess.set_role = overtaken
    expect(not is_refused(ShardKVError, s.west.admin.promote_standby), "An applier has prevented a promotion.")
    return s


def source_returns_after_a_promotion():
    s = Sites()
    s.east.db.put("expiring", "x", ttl=1000)
    s.wait_current(s.west)
    s.east.lose()
    s.west.admin.promote_standby()
    expect(0 < (s.west.db.ttl("expiring") or 0) < 1000, "A key has lost its expiry.")
    s.east.come_back()
    s.east.follow()
    scheduler.run(2)
    expect(s.east.state == "superseded" and is_refused(ReadOnly, s.east.db.put, "k", "v"), "Both sites take writes.")
    expect(s.west.state == "writable", "The applier has undone the promotion.")
    if s.east.state == "superseded":
        expect(any(s.west.id in text for text in s.east.admin.status().advice), "The status names no successor.")
        s.east.admin.promote_standby(accept_two_writable_sites=True)
        scheduler.run(2)
        expect(s.east.state == "writable", "An old record has stopped the source.")
    return s


def standby_rehearses_and_is_promoted_from_a_copy():
    s = Sites()
    s.west.admin.promote_standby(rehearsal=True)
    s.west.db.put("test", "x")
    scheduler.run(1.5)
    expect(s.east.state == "writable", "A rehearsal has stopped the source.")
    s.east.lose()
    expect(is_refused(ShardKVError, s.client(timeout=2).put, "k", "v"), "A program has used a rehearsal.")
    s.east.come_back()
    s.east.follow()
    s.west.admin.create_standby(s.east.location, replace=True)
    s.expect_equal(s.west)
    s.east.follower.kill()
    s.east.location = shutil.copytree(s.east.location, SPARE / "copy")
    s.west.admin.promote_standby(s.east.location)
    s.east.follow()
    scheduler.run(2)
    expect(s.east.state == "superseded", "Both sites take writes.")
    return s


def sites_switch_there_and_back():
    s = Sites()
    s.prepare_switch()
    for source in (s.east, s.west):
        version = source.db.put("fence", "x")
        s.keep_transferring(0.005)
        source.other.admin.switch_standby(source.admin)
        s.stop_programs()
        s.expect_receipts(source.other)
        expect(source.other.db.put("fence", "x") > version, "A version has fallen.")
    return s


def node_of_the_source_misses_the_freeze():
    s = Sites()
    s.prepare_switch()
    set_role, node = SiteAccess.set_role, s.east.cluster.topology.keyspaces["default"].shard_for(b"key").node

    def cutting(site, role):
        if role.state == "frozen":
            SiteAccess.set_role = set_role
            s.east.faults.cut_links([(node, "meta"), ("meta", node)], 8)
        return set_role(site, role)

    SiteAccess.set_role = cutting
    s.west.admin.switch_standby(s.east.admin)
    expect(is_refused(ReadOnly, s.east.db.put, "key", "x"), "Both sites take writes.")
    return s


def switch_is_killed_after_each_of_its_steps():
    s = Sites()
    s.prepare_switch()
    s.keep_transferring()
    set_role, source = SiteAccess.set_role, s.east
    for steps in range(1, 9):
        changes, killed = count(1), []

        def killing(site, role, changes=changes, killed=killed, steps=steps):
            role = set_role(site, role)
            expect({s.east.state, s.west.state} != {"writable"}, "Both sites take writes.")
            if getattr(scheduler.current(), "name", "").startswith("switch") and next(changes) == steps:
                killed.append(scheduler.current())
                threads.sleep(1000)
            return role

        SiteAccess.set_role = killing
        start_program("switch", lambda source=source: source.other.new_admin().switch_standby(source.new_admin()))
        s.wait(lambda killed=killed: killed)
        killed[0].kill()
        scheduler.run(rng.choice([0, 0, 8]))
        if {s.east.state, s.west.state} == {"standby"}:
            scheduler.run(9)
            expect(source.other.admin.status().site.role == "frozen", "The status hides that no site takes writes.")
        source.other.admin.switch_standby(source.admin)
        source = source.other
    s.stop_programs()
    s.expect_receipts(source)
    s.expect_equal(source.other)
    return s


def follow_dies_during_a_switch():
    s = Sites()
    s.prepare_switch()
    s.east.cluster.observers.append(lambda _, after: after.role.state == "frozen" and s.west.follower.kill())
    assert is_refused(TryAgain, s.west.admin.switch_standby, s.east.admin)
    expect(not is_refused(ReadOnly, s.transfer, s.east.db), "No site takes writes.")
    s.expect_equal(s.west)
    return s


def applier_stops_unnoticed():
    s = Sites()
    s.west.applier.kill()
    s.east.lose()
    expect(not s.west.admin.status().advice, "A current standby has advice.")
    scheduler.run(62)
    expect(any("standby run" in text for text in s.west.admin.status().advice), "The status hides the lag.")
    return s


def client_loses_its_site_before_an_answer():
    s = Sites()
    done = []

    def program():
        with s.client(timeout=30, direct=False) as db:
            db.ping()
            network.cut([(router, scheduler.current().name) for router in ("router-1", "router-2")])
            with suppress(OutcomeUnknown):
                db.incr("counter")
            done.append(db.get("counter"))

    start_program("program", program)
    scheduler.run(0.5)
    s.wait_current(s.west)
    s.east.lose()
    s.west.admin.promote_standby()
    s.wait(lambda: done)
    expect(done == [b"1"], "A write was applied twice.")
    return s


def client_meets_its_old_site_again():
    s = Sites()
    s.prepare_switch()
    s.west.admin.switch_standby(s.east.admin)
    db = s.client(timeout=3)
    db.put("key", "west")
    s.west.lose()
    s.east.admin.promote_standby()
    db.put("key", "east")
    s.east.lose()
    s.west.come_back()  # without its `follow`, it takes writes
    expect(is_refused(ShardKVError, db.get, "key"), "A client has returned to its old site.")
    return s
