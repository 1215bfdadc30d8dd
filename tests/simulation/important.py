"""The states that random seeds must keep reaching. The battery fails if they no longer do."""

from pathlib import Path

ROOT = Path(__file__).parents[2]
NODE, BACKUP = "node/shardkv_node", "shardkv/backup"
LINES = {
    "a follower takes over": (
        f"{NODE}/replication/core/membership.py",
        "> TAKEOVER_REFUSED_S else",
    ),
    "a replica is refilled by a full copy": (f"{NODE}/replication/refill.py", '"snapshot_installed shard'),
    "a new period restores the locks of a commit": (
        f"{NODE}/transactions/participants.py",
        "self._claims.restore(lock)",
    ),
    "a node deletes a tablet": (f"{NODE}/shard_changes/reconciler.py", '"tablet_dropped label'),
    "a read waits for the disk": (f"{NODE}/disk_reads.py", "await self.fetch(pieces)"),
    "a write is refused for its size": (f"{NODE}/sizes/admission.py", "return KeyspaceFull("),
    "a write waits for room": (f"{NODE}/sizes/admission.py", "self._waiting.append(_HeldWrite("),
    "a stalled node sheds a write": (f"{NODE}/writes/write_queue.py", "item.write.fail(refusal)"),
    "keys are evicted": (f"{NODE}/sizes/evictor.py", "write = Eviction("),
    "a history is trimmed": (f"{NODE}/watch/history_maintainer.py", "self._trim(await self.io.page(self._oldest_key"),
    "`follow` confirms its changes": (f"{NODE}/watch/retention_holds.py", "self._first_needed[reader] = change_key("),
    "a router parks a request": ("router/shardkv_router/forwarding.py", "self._park(row_slice, part)"),
    "the metadata is rebuilt": ("shardkv/control/recovery/rebuilding.py", "doubt=Doubt(rebuilds(saved))"),
    "a prune deletes files": (f"{BACKUP}/prune.py", "repository.objects.delete(names[first"),
    "a backup is encrypted": (f"{BACKUP}/location/encrypted.py", "encrypted = cipher.encrypt(name, chunks)"),
    "`follow` outlasts a failure": (f"{BACKUP}/following/follow.py", "problems[name] = self._passing(error)"),
    "a restore of a prefix deletes a key": (f"{BACKUP}/restoring/diff_restore.py", "self._deletes.append(key)"),
    "the job of a dead worker is buried": ("shardkv/queues/job_changes.py", "bury(keys, job, LEASE_ENDED, now_us)"),
    "a user is denied a key": ("shardkv/transport/security/access.py", "may {right} only keys that start with"),
}
"""For each state: a file, and the text of its only line that runs in that state."""
MARKED = ["three levels below level 0"]
"""The states that no line shows. The simulation marks them with `scheduler.reached`."""


def line_of(path, text):
    numbers = [number for number, line in enumerate((ROOT / path).read_text().splitlines(), 1) if text in line]
    assert len(numbers) == 1, f"{path} has {len(numbers)} lines with {text!r}."
    return numbers[0]


def missed(lines_by_path, marked):
    """Return the important states that are not among these lines and marks."""
    names = [name for name, (path, text) in LINES.items() if line_of(path, text) not in lines_by_path[path]]
    return names + [name for name in MARKED if name not in marked]
