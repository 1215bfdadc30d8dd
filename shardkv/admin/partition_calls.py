"""The methods of `Admin` that change the kind of a keyspace."""

from shardkv.admin.admin_connection import AdminConnection
from shardkv.control.planning.planner import Plan
from shardkv.control.status.status import Job
from shardkv.topology.documents import Partition


class PartitionCalls:
    """A part of `Admin`."""

    _connection: AdminConnection

    def plan_partition(self, keyspace: str, partition: Partition, *, rate_bytes_s: int = 0) -> Plan:
        """Preview `set_partition`. The plan has no moves, only the bytes to copy and the time."""
        # `partition` comes first: that field is what makes an earlier release advise an upgrade.
        return self._connection.query(
            "plan", Plan, partition=partition, kind="partition", keyspace=keyspace, rate_bytes_s=rate_bytes_s
        )

    def set_partition(
        self, keyspace: str, partition: Partition, *, rate_bytes_s: int = 0, token: str | None = None
    ) -> Job:
        """Start a job that makes a keyspace a "range" or a "hash" keyspace, while it serves.

        The nodes copy it into new shards, so they need room for a second copy. Keys keep their versions and expiries.
        At the end, requests wait for a moment, open transactions run again, and watches expire. `rate_bytes_s`: the
        limit for all nodes together; 0 means the cluster's setting. In a hash keyspace, `append` needs a prefix with a
        `{tag}`.

        Raises InvalidArgument if it has that kind already or has lost data, if a disk lacks room, or if a process runs
        an earlier version.
        """
        args = {"keyspace": keyspace, "partition": partition, "rate_bytes_s": rate_bytes_s}
        job = self._connection.change("set_partition", args, token, int, field="job")
        return self._connection.query("jobs", list[Job], id=job)[0]
