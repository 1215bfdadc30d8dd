"""Recognizes that a command has run before, so that a script can repeat it.

Invariant: a repeated command succeeds only on evidence from the cluster. A name that it has never had is an error.
"""

from collections.abc import Callable
from typing import Any

from shardkv.base.units import counted, printable, size_text
from shardkv.errors import InvalidArgument
lazy from shardkv.admin import Admin, Job, Keyspace
lazy from shardkv.client.core.connection_settings import to_password
lazy from shardkv.topology.view import Topology
lazy from shardkv.transport.security.credentials import find_credential


def remove_once(remove: Callable[[], object]) -> bool:
    """Call a method of `Admin` that removes something. Returns False if an earlier call has done that."""
    try:
        remove()
    except InvalidArgument as error:
        if not error.detail.get("was_removed"):
            raise
        return False
    return True


def earlier_job(
    admin: Admin, title: str, fits: Callable[[dict[str, Any]], bool], *, rate_bytes_s: int = 0
) -> Job | None:
    """Return the job that an earlier run has started, if it is still active, and give it this rate.

    A split or merge also counts once it is done, since the ids of its shards are never used again. `fits` gets the
    arguments of each job with this title.
    """
    for job in reversed(admin.jobs()):
        if job.title != title or not fits(job.asked):
            continue
        if title in ("split", "merge") and job.state == "done" and job.done:
            return job
        if job.state in ("planned", "running", "paused") and not job.reason:  # an automatic job may give way
            return admin.set_job_rate(job.id, rate_bytes_s) if rate_bytes_s not in (0, job.rate_bytes_s) else job
    return None


def is_moved(admin: Admin, shard_id: int, node: str, source: str | None) -> bool:
    """Return whether a shard is where `shard move` would put it, and no job is about to change that."""
    shard = next((each for each in admin.shards() if each.id == shard_id), None)
    has_job = any(job.asked.get("shard") == shard_id and not job.ended for job in admin.jobs())
    if shard is None or shard.change is not None or has_job:
        return False
    if source is None:
        return shard.node == node
    holders = {shard.node, *(each.node for each in shard.replicas)}
    return node in holders and source not in holders and any(each.name == source for each in admin.nodes())


def check_same_keyspace(admin: Admin, found: Keyspace, asked: dict[str, Any]) -> None:
    """Raise InvalidArgument unless a keyspace is what `keyspace create` asks for with these options.

    What they leave open may have been changed since. But a keyspace that deletes keys is never what was meant by one
    that keeps them.
    """
    topology = _topology(admin)
    starts = {shard.start for shard in topology.keyspace(found.name).shards}
    first_shards = topology.keyspace_documents[found.name].shards
    evicts = bool(asked["cache"]) or asked["when_full"] == "evict"
    maximum = "no maximum size" if found.max_bytes is None else f"a maximum size of {size_text(found.max_bytes)}"
    checks = [
        (found.partition == asked["partition"], f"is partitioned by {found.partition}"),
        (asked["shards"] in (None, first_shards, found.shards), f"has {counted(found.shards, 'shard')}"),
        *((key in starts, f"has no shard that starts at {printable(key)}") for key in asked["split_at"] if key),
        (asked["replicas"] in (None, found.replicas), f"has {counted(found.replicas, 'replica')}"),
        (asked["max_bytes"] in (None, found.max_bytes or 0), f"has {maximum}"),
        (found.cache == bool(asked["cache"]), "is a cache" if found.cache else "is no cache"),
        ((found.when_full == "evict") == evicts, "does not evict keys" if evicts else "evicts keys"),
    ]
    if differences := [text for holds, text in checks if not holds]:
        raise InvalidArgument(
            f"Keyspace {found.name!r} already exists, but {differences[0]}.",
            hint="To accept it as it is, pass --if-not-exists. `shardkv keyspace set --help` says what can be changed.",
        )


def is_newest_password(admin: Admin, name: str, password: str) -> bool:
    """Return whether this is the password that a user has got last."""
    user = _topology(admin).users.get(name)
    return user is not None and find_credential(to_password(password), user.credentials[:1]) is not None


def _topology(admin: Admin) -> Topology:
    return admin._for_backup(0, None).topology()
