"""`Rights`: each call and each command is denied exactly if its right is lacking, and then has no effect."""

from contextlib import suppress
from functools import partial

from shardkv import Admin, AuthError, Client, errors
from tests.simulation.effects.audit import Audit
from tests.simulation.effects.callers import Callers
from tests.simulation.effects.calls import READS, WRITES
from tests.simulation.workloads.ledger import TIMEOUT_S
from tests.simulation.workloads.solo import equal, refused
from tests.simulation.world.cluster import ROUTERS, SPARE
from tests.simulation.world.scheduler import rng

USER = "audited"
WRITABLE, READABLE, FOREIGN = b"l", b"m", b"n"
"""Adjacent prefixes. The user has rights to the last one only in another keyspace."""
UNKNOWN, UNKNOWN_ID = "unknown", 99_999


def _commands(admin):
    """Return them by the right that they need. Those that would change the cluster name something unknown."""
    by_name = [admin.remove_node, admin.forget, admin.accept_clock, admin.drop_keyspace, admin.forget_loss]
    by_name += [admin.remove_user, admin.rotate_user, admin.finish_rotation]
    by_id = [admin.split_shard, admin.pause_job, admin.resume_job, admin.cancel_job]
    return {
        "monitor": [admin.status, admin.nodes, admin.shards, admin.keyspaces, admin.jobs, admin.slow_requests],
        "backup": [partial(admin.create_backup, SPARE / USER, keyspaces=[Rights.keyspace])],
        "admin": [
            *(partial(command, UNKNOWN) for command in by_name),
            *(partial(command, UNKNOWN_ID) for command in by_id),
            admin.users,
            admin.history,
            partial(admin.add_user, USER),
            partial(admin.grant, UNKNOWN, "admin"),
            partial(admin.revoke, UNKNOWN, "admin"),
            partial(admin.add_node, "node-1"),
            partial(admin.create_keyspace, "default"),
            partial(admin.set_size, UNKNOWN, "1G"),
            partial(admin.set_replicas, UNKNOWN, 3),
            partial(admin.drop_range, UNKNOWN, prefix="a"),
            partial(admin.move_shard, UNKNOWN_ID, UNKNOWN),
            partial(admin.merge_shards, UNKNOWN_ID, UNKNOWN_ID + 1),
            partial(admin.set_job_rate, UNKNOWN_ID, 0),
            partial(admin.compact, [UNKNOWN]),
            partial(admin.recover, [UNKNOWN]),
            partial(admin.change_settings, changes_per_node=0),
        ],
    }


def _state_with_an_effect(write):
    return "absent" if write.needs == "absent" else "expiring"


class Rights(Audit):
    keyspace = "6"

    def run(self):
        self.create_keyspace(may_replicate=False)
        self._login = {"user": USER, "password": self.admin.add_user(USER)}
        self.admin.grant(USER, "write", keyspace=self.keyspace, prefix=WRITABLE)
        self.admin.grant(USER, "read", keyspace=self.keyspace, prefix=READABLE)
        self.admin.grant(USER, "write", keyspace="default", prefix=FOREIGN)
        self._user = Callers(self.keyspace, **self._login)
        self._use(WRITABLE, 30)
        self._use(READABLE, len(WRITES), on_write=AuthError)
        self._use(FOREIGN, len(READS), on_write=AuthError, on_read=AuthError)
        self._cross_prefixes()
        self._operate()
        self._revoke()
        self.compare("After denied writes")

    def _use(self, prefix, number, *, on_write=None, on_read=None):
        writes = self.prepare(rng.sample([*WRITES], number), prefix=prefix, state_for=_state_with_an_effect)
        self.read([*writes], callers=self._user, refusal=on_read)
        self.write(writes, callers=self._user, refusal_of=lambda *_: on_write)

    def _cross_prefixes(self):
        """A call needs its right for each key and each range, not only for the first."""
        own, readable, foreign = keys = [self.new_key(prefix) for prefix in (WRITABLE, READABLE, FOREIGN)]
        self.put(dict.fromkeys(keys, b"1"))
        call = self._user.call(own)

        async def write_both(tx):
            tx.put(own, "2")
            tx.add(readable)

        denied = [
            partial(call.db.get_many, [own, foreign, readable]),
            partial(call.db.count, WRITABLE, FOREIGN + b"\0"),
            partial(call.db.count, WRITABLE),
            partial(call.db.count, b"k\xff", READABLE),
            partial(call.db.scan_many, [own, foreign]),
            partial(call.db.delete_range, WRITABLE, READABLE + b"\0"),
            partial(call.db.transact, write_both),
            partial(call.redis, [["MSET", own, 2, readable, 2]]),
            partial(call.redis, [["DEL", own, readable]]),
            partial(call.redis, [["RENAME", readable, own]]),
            partial(call.redis, [["RENAME", own, readable]]),
            partial(call.redis, [["COPY", foreign, own, "REPLACE"]]),
            partial(call.redis, [["SCANRANGE", FOREIGN, foreign]]),
            partial(call.redis, [["FLUSHDB"]]),
        ]
        allowed = [partial(call.db.count, WRITABLE, FOREIGN), partial(call.db.scan_many, [own, readable])]
        for each, result in zip(denied + allowed, self._user.run(denied + allowed), strict=True):
            equal(isinstance(result, AuthError), each in denied, f"Whether a call with {each.args} is denied")

    def _operate(self):
        """Only `admin` includes other rights."""
        with Admin(ROUTERS, timeout=TIMEOUT_S, **self._login) as admin:
            for granted in "monitor", "backup", "admin":
                self.admin.grant(USER, granted)
                for right, commands in _commands(admin).items():
                    is_due = granted not in (right, "admin")
                    for command in commands if is_due else rng.sample(commands, min(len(commands), 6)):
                        expecting = refused(AuthError, f"With the right {granted}, {command}", is_due=is_due)
                        with expecting, suppress(errors.InvalidArgument, errors.UnknownKeyspace):
                            command()
                refusal = None if granted == "admin" else AuthError
                self._use(FOREIGN, len(READS) if refusal else 4, on_write=refusal, on_read=refusal)
                self.admin.revoke(USER, granted)

    def _revoke(self):
        """Open connections, snapshots and watches lose a right at once."""
        options = {"keyspace": self.keyspace, "timeout": TIMEOUT_S, "direct": rng.random() < 0.5}
        with Client(ROUTERS, **options, **self._login) as db:
            with db.watch(prefix=WRITABLE) as watch, db.snapshot(prefix=WRITABLE) as snapshot:
                watch.poll(0.05)
                self.admin.revoke(USER, "write", keyspace=self.keyspace, prefix=WRITABLE)
                self._use(WRITABLE, 6, on_write=AuthError, on_read=AuthError)
                with refused(AuthError, "A watch whose right was revoked"):
                    watch.poll(TIMEOUT_S)
                with refused(AuthError, "A snapshot whose right was revoked"):
                    list(snapshot.scan())
            with refused(AuthError, "A get whose right remains", is_due=False):
                db.get(READABLE)
            self.admin.remove_user(USER)
            with refused(AuthError, "A get of a removed user"):
                db.get(READABLE)
