"""The admin commands of a metadata process: changes of the cluster, and queries about its state.

The client sends a token with each change. The transaction that applies the change also stores the reply under
`asks/<token>`. If the reply is lost and the client retries, the stored reply is returned and nothing is changed.

Invariant: a command uses a view at least as new as its request. It includes all earlier changes, whichever metadata
process made them.
"""

import asyncio
import os
import re
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Any

import msgspec

from shardkv.control.commands.commands import (
    ADMIN_COMMANDS,
    NEED_REPORTS,
    USER_COMMANDS,
    AdminCommand,
    CommandResult,
    parse_arguments,
    plan,
)
from shardkv.control.commands.losses import loss_advice
from shardkv.control.commands.roles import DATA_COMMANDS, check_writer
from shardkv.control.commands.users import describe_users
from shardkv.control.recovery.recovery import plan_recovery
from shardkv.control.state.cluster_state import ClusterState
from shardkv.control.state.standby import aged_summary_in, summary_request
from shardkv.control.status.certificate_expiry import expiry_warnings, reload_warnings, renewal_of
from shardkv.control.status.comparison import Compare, Comparison
from shardkv.control.status.describe import (
    describe_job,
    describe_keyspaces,
    describe_nodes,
    describe_shards,
    describe_status,
)
from shardkv.control.status.diagnosis import diagnosed, with_findings
from shardkv.control.status.findings import coded
from shardkv.control.status.old_access_uses import uses_text
from shardkv.control.status.pressure_advice import pressure_findings
from shardkv.control.status.role_status import with_role
from shardkv.control.status.secret_change import secret_warnings
from shardkv.control.status.status import Compaction, Process, ProcessRole, Status
from shardkv.errors import InvalidArgument, MetadataUnavailable, ShardKVError, UnknownOperation
from shardkv.metrics import Pressure
from shardkv.servers.metadata.access_states import AccessStates
from shardkv.servers.metadata.backups import backup_done, backup_view, follow_done, follow_ended, restore_document
from shardkv.servers.metadata.meta_addresses import registered_metas, registered_version
from shardkv.servers.metadata.monitoring import (
    last_backup,
    last_followed,
    launcher_report,
    old_access_report,
    refused_scripts,
    script_warnings,
    slow_requests,
)
from shardkv.servers.metadata.pause_detector import STARVED_S, has_silent_peers, with_pauses, without_blame
from shardkv.servers.metadata.removals import REMOVING_VERBS, remembered
from shardkv.servers.metadata.report_poller import NodeReports
from shardkv.servers.metadata.store import steady_ms, wall_ms
from shardkv.topology.documents import METAS, READ_ONLY_KEY, ROUTERS, USERS, NodeDocument
from shardkv.topology.role import StandbySummary
from shardkv.topology.view import Topology
from shardkv.transport.single_call import call_once
from shardkv.wire.hello import Identity
from shardkv.wire.messages import NOTHING, Compact, CompactReply, MetaCompare, MetaPut, MetaTxn, Op
lazy from shardkv.servers.metadata.service import MetaService

REPLIES = "asks/"
REPLY_RETENTION_MS = 3_600_000
"""How long a reply is stored; longer than any client retries."""
EXPIRED_DELETES_MAX = 8
"""Expired replies deleted per transaction."""
ATTEMPTS_MAX = 20
"""Attempts to apply a change while other transactions change the same documents."""
TOKEN = re.compile(r"[0-9A-Za-z_-]{8,64}")
ANSWER_TIMEOUT_S = 1.0
"""Timeout of a request to another process."""
REMOVE_KEYSPACES = ("drop_keyspace", "restore_end")
"""A router that has yet to see such a command would refuse requests that are meant for the keyspace's successor."""

_DATA_COMMANDS = {command: name for name, command in (ADMIN_COMMANDS | USER_COMMANDS).items() if name in DATA_COMMANDS}

Handler = Callable[[dict[str, Any]], Awaitable[dict[str, Any]]]
"""Converts arguments to a reply. May raise any ShardKVError, which is returned to the client."""


class AdminHandlers:
    """Serves the admin commands of a metadata process."""

    def __init__(self, service: MetaService) -> None:
        self._service = service
        self._view = service.view
        self._me = service.me
        self._reports = NodeReports(me=service.me)
        self._job_marks: dict[tuple[int, int], tuple[int, int]] = {}
        self._access = AccessStates(service.view, service.me, service.secure_etcd)

        commands: dict[str, AdminCommand] = ADMIN_COMMANDS | USER_COMMANDS | {"forget": self._forget}
        self._removals = {commands[verb]: remembered(self._view, verb, commands[verb]) for verb in REMOVING_VERBS}
        self._commands: dict[str, Handler] = {
            "topology": self._topology,
            "jobs": self._jobs,
            "plan": self._plan,
            "plan_recovery": self._plan_recovery,
            "shards": self._shards,
            "keyspaces": self._keyspaces,
            "nodes": self._nodes,
            "status": self._status,
            "settings": self._settings,
            "slow": self._slow,
            "compact": self._compact,
            "compare": self._compare,
            **{name: partial(self._apply_once, command) for name, command in ADMIN_COMMANDS.items()},
            **{name: partial(self._apply_everywhere, command) for name, command in USER_COMMANDS.items()},
            "users": self._users,
            "user_documents": self._user_documents,
            "forget": partial(self._apply_once, self._forget),
            "backup_view": self._backup_view,
            "standby_summary": self._standby_summary,
            "backup_done": partial(self._apply_once, partial(backup_done, self._view)),
            "follow_done": partial(self._apply_once, partial(follow_done, self._view)),
            "follow_ended": partial(self._apply_once, partial(follow_ended, self._view)),
            "restore_document": partial(self._apply_everywhere, partial(restore_document, self._view)),
        }

    async def handle(self, request: dict[str, Any], deadline: float | None = None) -> dict[str, Any]:
        """Run the command named by `verb` in the request. Raises UnknownOperation, and what the command raises."""
        handler = self._commands.get(request["verb"])
        if handler is None:
            known = ", ".join(sorted(self._commands))
            raise UnknownOperation(f"Unknown admin command {request['verb']!r}. Valid: {known}.")
        reply = await handler({key: value for key, value in request.items() if key != "verb"})
        if request["verb"] in REMOVE_KEYSPACES:
            # The caller keeps half of its time, so that a silent router does not fail a change that is made.
            wait_s = None if deadline is None else (deadline - asyncio.get_running_loop().time()) / 2
            with suppress(TimeoutError):
                await asyncio.wait_for(self._wait_until_in_force(), wait_s)
        return reply

    def close(self) -> None:
        self._reports.stop()
        self._access.close()

    async def _cluster_state(self, *, reports: bool = True, fresh: bool = False) -> ClusterState:
        await self._service.catch_up()
        topology = self._view.topology
        last_reports = await self._reports.latest(topology, fresh=fresh) if reports else {}
        measured = dict(self._reports.last_measured)
        return ClusterState(topology, last_reports, steady_ms(), measured, job_marks=self._marks_of(topology))

    def _marks_of(self, topology: Topology) -> dict[tuple[int, int], tuple[int, int]]:
        """Return the last reported progress of the jobs, without those that were deleted."""
        for key in [key for key in self._job_marks if key[0] not in topology.jobs]:
            del self._job_marks[key]
        return self._job_marks

    # Changes

    async def _apply_once(self, command: AdminCommand, arguments: dict[str, Any]) -> dict[str, Any]:
        """Apply the transaction of `command` once, even if the request is sent several times."""
        token = arguments.pop("token", None) or os.urandom(8).hex()
        if not isinstance(token, str) or not TOKEN.fullmatch(token):
            raise InvalidArgument("A request token must have 8 to 64 letters, digits, - or _.")
        needs_reports = arguments.get("force") is True or command in NEED_REPORTS
        for _ in range(ATTEMPTS_MAX):
            cluster = await self._cluster_state(reports=needs_reports, fresh=True)
            stored = self._view.get(f"{REPLIES}{token}")
            if stored is not None and stored.value is not None:
                reply: dict[str, Any] = msgspec.msgpack.decode(stored.value)["answer"]
                return reply
            own = dict(arguments)
            is_guarded = command in _DATA_COMMANDS or own.get("writer")
            guards = [check_writer(cluster.topology, _DATA_COMMANDS.get(command, ""), own)] if is_guarded else []
            txn, reply = self._removals.get(command, command)(cluster, own, wall_ms())
            txn = MetaTxn([*txn.compares, *guards], txn.puts)
            result = await self._service.apply(self._with_reply(txn, token, reply))
            if result.applied:
                return reply
        raise MetadataUnavailable("Too many concurrent changes; nothing was changed.", hint="Retry.")

    async def _apply_everywhere(self, command: AdminCommand, arguments: dict[str, Any]) -> dict[str, Any]:
        """Answer only when the change is in force, so that the caller's next request meets it."""
        reply = await self._apply_once(command, arguments)
        await self._wait_until_in_force()
        return reply

    async def _wait_until_in_force(self) -> None:
        with suppress(MetadataUnavailable):
            await self._service.catch_up()
            await self._access.wait_for_users()

    def _with_reply(self, txn: MetaTxn, token: str, reply: dict[str, Any]) -> MetaTxn:
        now_ms = wall_ms()
        expired = [
            entry
            for entry in islice(self._view.entries(REPLIES), EXPIRED_DELETES_MAX)  # the oldest ones
            if entry.value and msgspec.msgpack.decode(entry.value)["at_ms"] < now_ms - REPLY_RETENTION_MS
        ]
        record = msgspec.msgpack.encode({"answer": reply, "at_ms": now_ms})
        return MetaTxn(
            [
                *txn.compares,
                MetaCompare(f"{REPLIES}{token}", 0),
                *(MetaCompare(each.key, each.revision) for each in expired),
            ],
            [*txn.puts, MetaPut(f"{REPLIES}{token}", record), *(MetaPut(each.key, None) for each in expired)],
        )

    def _forget(self, cluster: ClusterState, arguments: dict[str, Any], wall_ms: int) -> CommandResult:
        """Remove the registration of a router or metadata process."""
        name = arguments.get("name")
        keys = [key for key in (f"{ROUTERS}{name}", f"{METAS}{name}") if self._view.get(key) is not None]
        if not keys:
            raise InvalidArgument(
                f"There is no router or metadata process {name!r}.",
                hint="`shardkv cluster status` lists them; nodes are removed with `shardkv cluster remove-node NAME`.",
                detail={"missing": True},
            )
        return MetaTxn([], [MetaPut(key, None) for key in keys]), {"forgotten": name}

    async def _compact(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Start the compaction of nodes, unless that has happened, and return its progress."""
        args = parse_arguments(CompactRequest, arguments)
        members = (await self._cluster_state(reports=False)).topology.members
        names = sorted(members if args.nodes is None else set(args.nodes))
        for name in names:
            if name not in members:
                raise InvalidArgument(f"There is no node {name}. Valid: {', '.join(sorted(members))}.")
        return {"nodes": await asyncio.gather(*(_compact_node(members[name], args, self._me) for name in names))}

    async def _compare(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Start to compare the replicas of a shard, unless that has happened, and return the progress."""
        request = Compare.decode(msgspec.msgpack.encode([arguments.get("run"), arguments.get("shard")]))
        topology = (await self._cluster_state(reports=False)).topology
        try:
            shard = topology.shards.get(request.shard)
            if shard is None or shard.node not in topology.nodes:
                raise InvalidArgument("It was split, merged or dropped, or its node has not started.")
            address = topology.nodes[shard.node].address
            return {"compare": await _call(Identity("node", shard.node), address, Op.COMPARE, request, self._me)}
        except ShardKVError as error:
            return {"compare": Comparison(request.shard, "incomplete", problem=error.message)}

    # Queries

    async def _topology(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Return all documents but users, in a map for each key prefix; those without a prefix under `single`.

        They are decoded without a schema, which keeps fields of later versions.
        """
        entries = await self._service.store.read("")
        documents: dict[str, Any] = {"revision": entries.revision}
        for entry in (each for each in entries.entries if each.key != READ_ONLY_KEY):
            prefix, slash, name = entry.key.partition("/")
            document = msgspec.msgpack.decode(entry.value or b"\x80")
            documents.setdefault(prefix if slash else "single", {})[name or prefix] = document
        documents.pop(USERS.rstrip("/"), None)
        return documents

    async def _users(self, arguments: dict[str, Any]) -> dict[str, Any]:
        return {"users": describe_users((await self._cluster_state(reports=False)).topology)}

    async def _user_documents(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Return the users with their hashes, for the login of the web process."""
        return {"user_documents": [*self._view.topology.users.values()]}

    async def _backup_view(self, arguments: dict[str, Any]) -> dict[str, Any]:
        await self._service.catch_up()
        return backup_view(self._view, only_nodes=bool(arguments.get("only_nodes"))) | {"limits": self._service.limits}

    async def _standby_summary(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Read it for a backup, which may lack the right to read keys."""
        await self._service.catch_up()
        topology = self._view.topology
        unknown = StandbySummary(steps=-1, between=[*topology.keyspaces] if topology.role.is_standby else [])
        return {"standby_summary": await self._summary(topology) or unknown}

    async def _summary(self, topology: Topology) -> StandbySummary | None:
        """None: the cluster is no standby, or the node with its positions does not answer."""
        if topology.role.is_standby:
            with suppress(ShardKVError):
                shard, request = summary_request(topology)
                node, address = Identity("node", shard.node), topology.nodes[shard.node].address
                return aged_summary_in(topology, await _call(node, address, Op.SCAN, request, self._me), wall_ms())
        return None

    async def _jobs(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Return all jobs, oldest first, or only the job `id`. Raises InvalidArgument if it does not exist."""
        cluster = await self._cluster_state()
        number = arguments.get("id")
        jobs = cluster.topology.jobs
        if number is not None and (not isinstance(number, int) or number not in jobs):
            raise InvalidArgument(f"There is no job {number!r}.")
        selected = [jobs[number]] if number is not None else [job for _, job in sorted(jobs.items())]
        return {"jobs": [describe_job(cluster, job) for job in selected]}

    async def _plan(self, arguments: dict[str, Any]) -> dict[str, Any]:
        cluster = await self._cluster_state()
        # With many shards this takes seconds, in which failovers and the lease of the leader need the event loop.
        return {"plan": await asyncio.to_thread(plan, cluster, arguments, wall_ms())}

    async def _plan_recovery(self, arguments: dict[str, Any]) -> dict[str, Any]:
        lost = parse_arguments(RecoveryRequest, arguments).lost
        return {"shards": plan_recovery(await self._cluster_state(fresh=True), lost)}

    async def _shards(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Return all shards, or only those of `keyspace`."""
        cluster, keyspace = await self._cluster_state(), arguments.get("keyspace")
        if keyspace is not None:
            cluster.topology.keyspace(keyspace)
        return {"shards": describe_shards(cluster, keyspace)}

    async def _keyspaces(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Return all keyspaces, or only `keyspace`, if it exists. That one has no size, since no node is polled."""
        only = arguments.get("keyspace")
        return {"keyspaces": describe_keyspaces(await self._cluster_state(reports=only is None), only)}

    async def _nodes(self, arguments: dict[str, Any]) -> dict[str, Any]:
        return {"nodes": describe_nodes(await self._cluster_state())}

    async def _status(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Return the status of the cluster. Check again if a pause of this process may have made peers look silent."""
        fresh = arguments.get("fresh") is True
        status, paused_s = await with_pauses(self._describe_status(fresh=fresh))
        lacks_reports = any(each.state == "serving" and each.bytes is None for each in status.keyspaces)
        if lacks_reports and not fresh and not has_silent_peers(status):
            # A shard has changed hands between the topology and the reports, which would look like a fault.
            status, paused_s = await with_pauses(self._describe_status(fresh=True))
        if paused_s >= STARVED_S and has_silent_peers(status):
            self._reports.forget_silence()
            status, paused_s = await with_pauses(self._describe_status(fresh=False))
        if paused_s >= STARVED_S and has_silent_peers(status):
            self._reports.forget_silence()
            status = without_blame(status, self._me().name, paused_s)
        return {"status": diagnosed(status, wall_ms())}

    async def _describe_status(self, *, fresh: bool) -> Status:
        """If the store is unreachable, the status is based on the last known topology."""
        store_check = asyncio.ensure_future(self._store_problem())
        # A store that is known to be silent is awaited beside the other checks, or callers would give up first.
        if not self._service.unready():
            await store_check
        topology, metas, me = self._view.topology, registered_metas(self._view), self._me()
        pressures: dict[str, Pressure] = {}
        last_reports, processes, certificates, refused, summary, old_access = await asyncio.gather(
            self._reports.latest(topology, fresh=fresh),
            self._check_processes(pressures),
            self._access.certificates(),
            refused_scripts(topology, self._me, ANSWER_TIMEOUT_S),
            self._summary(topology),
            old_access_report(topology, self._me, ANSWER_TIMEOUT_S),
        )
        store_problem = await store_check
        status = describe_status(
            ClusterState(topology, last_reports, steady_ms(), job_marks=self._job_marks),
            processes,
            seen_by=f"{me.name} at {metas.get(me.name, 'an unlisted address')}",
            store_problem=store_problem,
            launcher=None if topology.by_host_up else launcher_report(self._service.data_dir),
        )
        for node in status.nodes:
            if node.state == "serving" and (report := last_reports[node.name].report) and report.pressure:
                pressures[node.name] = report.pressure
        problems = self._access.certificate_problems
        secrets = secret_warnings(self._access.secret_ids, self._access.secret_problems, by_host_up=topology.by_host_up)
        warnings = [
            *coded("certificate_not_loaded", reload_warnings(problems)),
            *coded("certificate_expiring", expiry_warnings(certificates, wall_ms() / 1000, renewal_of(topology))),
            *coded("secret_changing", secrets),
            *coded("scripts_refused", script_warnings(refused)),
            *(
                each
                for name, pressure in sorted(pressures.items())
                for each in pressure_findings("node" if name in topology.nodes else "router", name, pressure)
            ),
        ]
        status = with_findings(status, [*status.findings, *warnings])
        status = msgspec.structs.replace(
            status,
            certificates=certificates,
            certificate_problems=problems,
            secret_ids=self._access.secret_ids,
            refused_scripts=refused,
            pressure=pressures,
        )
        status = with_role(status, topology.role, summary, wall_ms())
        if old_access is not None:
            status = msgspec.structs.replace(
                with_findings(status, [*status.findings, *coded("note", [uses_text(old_access, wall_ms())])]),
                old_access_uses=old_access.uses,
                old_access_since_ms=old_access.since_ms,
            )
        status = with_findings(status, [*status.findings, *coded("data_lost", loss_advice(topology))])
        status = msgspec.structs.replace(status, followed=last_followed(self._view))
        return msgspec.structs.replace(status, meta=[*metas.values()], last_backup=last_backup(self._view))

    async def _store_problem(self) -> str:
        """Update the view, or return why that is impossible."""
        try:
            await self._service.catch_up()
        except MetadataUnavailable as error:
            return error.message
        return ""

    async def _check_processes(self, pressures: dict[str, Pressure]) -> list[Process]:
        """Check every process without shards, including this one. Sorted by role and name.

        Adds what they lack to `pressures`.

        All checks run concurrently, each on its own connection, so a process that hangs delays the caller by at most
        one timeout. The results are from the viewpoint of this process; another machine may get different ones.
        """
        registered: list[tuple[ProcessRole, str, str]] = [
            *(("meta", name, address) for name, address in registered_metas(self._view).items()),
            *(("router", router.name, router.address) for _, router in sorted(self._view.topology.routers.items())),
        ]
        pings = asyncio.gather(*(self._ping(*process, pressures) for process in registered))
        members, processes = await asyncio.gather(self._service.store.members(), pings)
        return [*processes, *members]

    async def _ping(self, role: ProcessRole, name: str, address: str, pressures: dict[str, Pressure]) -> Process:
        me = self._me()
        if (role, name) != (me.role, me.name):
            try:
                answer = await _call(Identity(role, name), address, Op.PING, NOTHING, self._me)
            except ShardKVError as error:
                return Process(name, role, address, "not answering", error.message)
            if pressure := msgspec.msgpack.decode(answer, type=Pressure | None):
                pressures[name] = pressure
        version = registered_version(self._view, f"{METAS if role == 'meta' else ROUTERS}{name}")
        return Process(name, role, address, "serving", version=version)

    async def _slow(self, arguments: dict[str, Any]) -> dict[str, Any]:
        return {"slow": await slow_requests(self._view.topology, self._me)}

    async def _settings(self, arguments: dict[str, Any]) -> dict[str, Any]:
        cluster = await self._cluster_state(reports=False)
        return {"settings": msgspec.structs.asdict(cluster.settings)}


async def _call(process: Identity, address: str, op: Op, message: Any, me: Callable[[], Identity]) -> msgspec.Raw:
    """Send one request to a process, on a new connection, and return the payload of its reply. Raises ShardKVError."""
    return await call_once(process, address, op, message, me=me, timeout_s=ANSWER_TIMEOUT_S)


class RecoveryRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The arguments of `plan_recovery`."""

    lost: list[str]


class CompactRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The arguments of `compact`."""

    run: str
    """The first request with this name starts the compaction, further ones return its progress."""
    nodes: list[str] | None = None
    """None: all nodes."""
    rewrite_filters: bool = False


async def _compact_node(node: NodeDocument, args: CompactRequest, me: Callable[[], Identity]) -> Compaction:
    request = Compact(args.run, args.rewrite_filters)
    try:
        reply = CompactReply.decode(await _call(Identity("node", node.name), node.address, Op.COMPACT, request, me))
    except ShardKVError as error:
        return Compaction(node.name, "not answering", problem=error.message)
    return Compaction(
        node.name,
        "done" if reply.done else "running",
        bytes_before=reply.bytes_before,
        bytes_after=reply.bytes_now,
        merged=reply.merged,
        total=reply.total,
        problem=reply.problem,
    )
