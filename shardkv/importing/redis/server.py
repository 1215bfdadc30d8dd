"""`RedisServerInfo`: what a Redis says about itself, and whether it can then have all keys of its database. Pure."""

import re
from dataclasses import dataclass

SLOTS = 16_384
SILENCE_MAX_S = 30
"""A primary pings its replicas every 10 s by default, but they report a dead link only after 60 s."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RedisServerInfo:
    info: dict[str, str]
    """The fields of INFO. Empty if that was refused, as it is to most users of applications."""
    hello: dict[str, str]
    """The fields of HELLO, which needs no right. Empty before Redis 6."""
    cluster_nodes: str = ""

    @property
    def is_cluster(self) -> bool:
        return self.info.get("cluster_enabled") == "1" or self.hello.get("mode") == "cluster"

    @property
    def role(self) -> str:
        """The server's role, such as "master", "slave" or "replica"; empty if it is unknown."""
        return self.info.get("role") or self.hello.get("role", "")

    @property
    def run_id(self) -> str:
        """Identifies the process, outside which a cursor of SCAN means nothing; empty if it is unknown."""
        return self.info.get("run_id", "")

    def staleness(self) -> str:
        """Return why the server is known to have old data; empty if it is not."""
        silence = self.info.get("master_last_io_seconds_ago", "")
        if self.info.get("master_sync_in_progress", "0") != "0":
            return "The server is a replica that is still loading the data of its primary."
        if self.info.get("master_link_status", "up") != "up":
            return "The server is a replica that has no link to its primary."
        if silence.isdecimal() and int(silence) > SILENCE_MAX_S:
            return "The server is a replica whose primary has stopped sending."
        return ""

    def doubts(self) -> list[str]:
        """Return the reasons why keys may be missing, each with what to do."""
        doubts = []
        if stale := self.staleness():
            doubts.append(f"{stale} Import from the primary.")
        if not self.role:
            doubts.append(
                "The server did not say whether it is a replica or a part of a Redis Cluster. Use a user that may "
                "send INFO."
            )
        elif self.role in ("slave", "replica") and "master_link_status" not in self.info:
            doubts.append(
                "The server is a replica, and did not say whether it is in sync. Import from the primary, or use a "
                "user that may send INFO."
            )
        if self.is_cluster and _own_slots(self.cluster_nodes) < SLOTS:
            doubts.append("This server has only a part of the keys of a Redis Cluster. Import each primary separately.")
        return doubts

    def notes(self, database: int) -> list[str]:
        """Describe the other databases."""
        if not self.info:
            return [] if self.is_cluster else ["Without the right to send INFO, the other databases were not checked."]
        others = [name[2:] for name in self.info if re.fullmatch(r"db\d+", name) and name != f"db{database}"]
        return [f"Other databases have keys too: {', '.join(others)}. Import each one separately."] if others else []


def parse_info(reply: object) -> dict[str, str]:
    text = reply.decode(errors="replace") if isinstance(reply, bytes) else ""
    return dict(re.findall(r"^(\w+):([^\r\n]*)", text, re.MULTILINE))


def parse_hello(reply: object) -> dict[str, str]:
    words = reply if isinstance(reply, list) else []
    return {
        name.decode(errors="replace"): value.decode(errors="replace")
        for name, value in zip(words[::2], words[1::2], strict=False)
        if isinstance(name, bytes) and isinstance(value, bytes)
    }


def _own_slots(cluster_nodes: str) -> int:
    """Count the slots that the server, or its primary, has in the reply to CLUSTER NODES.

    A line is: id, address, flags, the id of its primary or "-", four more fields, and the ranges of slots.
    """
    lines = [fields for fields in map(str.split, cluster_nodes.splitlines()) if len(fields) >= 8]
    own = {name for fields in lines if "myself" in fields[2].split(",") for name in (fields[0], fields[3])}
    ranges = [re.fullmatch(r"(\d{1,5})(?:-(\d{1,5}))?", each) for line in lines if line[0] in own for each in line[8:]]
    if None in ranges:  # a slot is moving, so some of its keys are elsewhere
        return 0
    return sum(int(found[2] or found[1]) - int(found[1]) + 1 for found in ranges if found)
