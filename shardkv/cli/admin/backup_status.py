"""The lines of `shardkv cluster status` about backups."""

from __future__ import annotations

from typing import Any

from shardkv.cli.admin_options import time_text

STALLED_AFTER_S = 180
"""`follow` reports once a minute, so this is well beyond what a healthy one shows."""


def backup_lines(cluster: dict[str, Any], now_s: float) -> list[str]:
    """Return a paragraph about the last backup and `follow`, unless there has been neither."""
    lines = []
    if backup := cluster.get("last_backup"):
        lines.append(f"Last backup: {backup['id']}, {time_text(now_s - backup['taken_ms'] / 1000)} ago.")
    if followed := cluster.get("followed"):
        age_s = now_s - followed["taken_ms"] / 1000
        stored = f"All changes are stored up to {time_text(age_s)} ago."
        if behind := followed.get("behind"):
            stored += f" It last failed for: {', '.join(behind)}."
        if behind or age_s - followed["every_ms"] / 1000 > STALLED_AFTER_S:
            lines.append(f"`backup follow` is stalled or stopped. {stored}")
            lines.append("  See its output, or start it again. To end it permanently, run `shardkv backup unfollow`.")
        else:
            lines.append(f"`backup follow` is running; its last report was {time_text(age_s)} ago.")
    return ["\n".join(lines)] if lines else []
