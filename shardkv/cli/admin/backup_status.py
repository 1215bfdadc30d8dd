"""The lines of `shardkv cluster status` about backups."""

from typing import Any

from shardkv.base.units import time_text
from shardkv.control.status.stalled_follow import STALL_ADVICE, describe_stall, describe_unprotected


def backup_lines(cluster: dict[str, Any], now_s: float) -> list[str]:
    """Return a paragraph about the last backup and `follow`, unless there has been neither."""
    lines = []
    if backup := cluster.get("last_backup"):
        lines.append(f"Last backup: {backup['id']}, {time_text(now_s - backup['taken_ms'] / 1000)} ago.")
        if backup.get("is_damaged"):
            lines.append(
                "  It has failed its verification, and cannot be restored. Check the location, and run "
                "`shardkv backup verify LOCATION --repair`."
            )
    if followed := cluster.get("followed"):
        age_s = now_s - (followed.get("others_ms") or followed["taken_ms"]) / 1000
        if stall := describe_stall(age_s, followed["every_ms"] / 1000, followed.get("behind", ())):
            lines += [f"`backup follow` is stalled or stopped. {stall}", f"  {STALL_ADVICE}"]
        else:
            lines.append(f"`backup follow` is running; its last report was {time_text(age_s)} ago.")
        if unprotected := followed.get("unprotected"):
            lines.append(describe_unprotected(unprotected))
    return ["\n".join(lines)] if lines else []
