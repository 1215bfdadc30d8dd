"""Ordinary bugs for the audits of effects/ to notice: (scenario, finding, edit), as in __init__.py."""

from shardkv.backup import consistent_snapshot, create
from shardkv.backup.restoring import diff_restore
from shardkv.backup.restoring.whole_keyspaces import WholeKeyspaces
from shardkv.control.commands import sizes
from shardkv.transactions import buffered_write
from shardkv.transport.security import access
from shardkv.transport.serving.guard import Guard
from shardkv.wire import access_scope, checks
from shardkv_node.sizes import admission
from shardkv_node.sizes.service import SizeService
from shardkv_node.sizes.shard import ShardSize

_BUGS = {
    "contents": {
        "kept-ttl": ("has a TTL of", (buffered_write.combined, "= earlier.ttl_ms if", "= 0 if")),
        "two-adds": ("tx add twice", (buffered_write.combined, "(INCR, _total", "(PUT, _total")),
        "open-range": ("a delete_range", (checks.check_bounded, "(start and", "(start is not None and")),
        "size": ("the reported size", (ShardSize.write, "live.add(size, expiry_ms", "live.add(size, 0")),
    },
    "limits": {
        "new-counter": ("The error of", (admission.growth_of_write, " and growth.bytes < write.size", "")),
        "last-byte": ("The last byte", (admission.SizeAdmission.refusal, "<= max_bytes", "< max_bytes")),
        "reads": ("that were just used", (SizeService.note_reads, ".note(keys,", ".note(keys[1:],")),
        "former-cache": ("The limit after", (sizes.changed_limit, " and not limit.is_cache", "")),
    },
    "backups": {
        "cache": ("What a backup has", (consistent_snapshot.saved_keyspaces, " or each.is_left_out", "")),
        "evicting": ("What a backup has", (consistent_snapshot.saved_keyspaces, "each.is_left_out", "each.evicts")),
        "partial": ("The last backup", (create.create, "if not manifest.omitted", "if True")),
        "other-ttl": (
            "a restore of a prefix",
            (diff_restore.restore_differences, "abs_tol=SAME_TTL_S", "abs_tol=2000"),
        ),
        "users": ("The list of users", (WholeKeyspaces._restore_documents, "self.request.users", "False")),
    },
    "rights": {
        "ranges": ("is denied", (access_scope.of_scan_many, "in scans.ranges", "in scans.ranges[:1]")),
        "backup": ("The error of", (Guard._check_call, "operation.other_right", "right == 'read' and 'backup'")),
        "commit": ("is denied", (access.Rights.check_transaction, "keyspace, written)", "keyspace, written[:1])")),
    },
}
EFFECT_REMOVALS = {
    f"{audit}/{name}": (f"audit_of_{audit}", *bug) for audit, bugs in _BUGS.items() for name, bug in bugs.items()
}
