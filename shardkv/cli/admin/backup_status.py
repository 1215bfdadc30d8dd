"""The lines of `shardkv cluster status` about backups."""

from typing import Any

from shardkv.base.units import time_text


def backup_lines(cluster: dict[str, Any], now_s: float) -> list[str]:
    """Return a paragraph about the last backup and `follow`, unless there has been neither. Problems are findings."""
    lines = []
    if backup := cluster.get("last_backup"):
        lines.append(f"Last backup: {backup['id']}, {time_text(now_s - backup['taken_ms'] / 1000)} ago.")
    is_stalled = any(each["code"] in ("follow_stalled", "follow_stopped") for each in cluster.get("findings", ()))
    if (followed := cluster.get("followed")) and not is_stalled:
        age_s = now_s - (followed.get("others_ms") or followed["taken_ms"]) / 1000
        lines.append(f"`backup follow` is running; its last report was {time_text(age_s)} ago.")
    return ["\n".join(lines)] if lines else []
