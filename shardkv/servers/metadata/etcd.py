"""The metadata store for clusters on several machines: an etcd cluster, accessed through its JSON gateway.

All keys of a cluster have the prefix `shardkv/<name>/`, so one etcd can serve several clusters and other applications.
Each transaction is one etcd transaction, and the revision of an entry is its mod_revision. If the store was rebuilt, an
offset is added to all revisions, so that they continue above those of the lost store. The value of the bare prefix is
this offset, or UNFINISHED while a rebuild writes its pieces.

Invariant: a follower does not stay on an endpoint that stopped working. While it follows, it regularly sends the
endpoint a request that only a member in contact with the majority can answer.
"""

import asyncio
import contextlib
import logging
import math
from base64 import b64encode
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from typing import Any

from shardkv.control.shards.meta_txn import FULL_BYTES
from shardkv.control.status.status import Process
from shardkv.errors import InvalidArgument, MetadataUnavailable, ShardKVError
from shardkv.servers.metadata.etcd_gateway import (
    NO_SPACE_HINT,
    EtcdGateway,
    KeptAlive,
    KeyValue,
    LeaseNotFound,
    LeaseReply,
    MemberReply,
    MembersReply,
    RangeReply,
    Reply,
    StatusReply,
    TxnReply,
)
from shardkv.servers.metadata.store import NO_LEASE, Changes, OnChanges
from shardkv.topology.documents import CLUSTER_KEY
from shardkv.transport.address import Address, format_address
from shardkv.transport.loop import until_first
from shardkv.wire.messages import MetaCompare, MetaEntries, MetaEntry, MetaPut, MetaTxnReply

log = logging.getLogger(__name__)

PROBE_S = 0.5
"""Interval at which a follower checks that its endpoint is in contact with the majority. Routers learn of
a failover only through a watch, so it must have left a lost machine by then."""
PAGE_ENTRIES = 5_000
OPERATIONS_MAX = 128
"""Compares, and operations, of a transaction in etcd. A nested one may have what the outer ones leave of this."""
OPERATIONS_PER_LEVEL = 40
PIECE_ENTRIES = 500
UNFINISHED = b"unfinished rebuild"
MEMBER_TIMEOUT_S = 1.0

CheckMajority = Callable[[str], Awaitable[None]]
"""Returns if the member at this URL is in contact with the majority."""


class _Compacted(Exception):
    """etcd no longer has the requested history."""


class EtcdStore:
    """A MetaStore under `shardkv/<name>/` of the etcd cluster at `endpoints`. Use inside a running event loop."""

    def __init__(self, endpoints: Sequence[Address], name: str, tls_files: tuple[str, str, str] | None = None) -> None:
        scheme = "etcds" if tls_files else "etcd"
        self.label = f"{scheme}://{','.join(format_address(*endpoint) for endpoint in endpoints)}/{name}"
        self._prefix = f"shardkv/{name}/".encode()
        self._gateway = EtcdGateway(endpoints, tls_files)
        self._offset = 0
        """Added to the revisions of etcd."""
        self._offset_known = False

    async def aclose(self) -> None:
        await self._gateway.close()

    async def restore(self, revision: int, puts: Sequence[MetaPut]) -> None:
        """Fill a store that has no cluster with `puts`, at revisions above `revision`.

        The store is unusable until the last piece is written, which happens once the others were read back.
        After an interruption, call this again.
        Raises InvalidArgument if it has a cluster, OutcomeUnknown, MetadataUnavailable.
        """
        started = await self.begin_restore()
        if not started.succeeded:
            raise InvalidArgument(
                f"{self.label} already holds the metadata of a cluster. Nothing was changed.",
                hint="Pass another name after the last slash. Or, if that metadata is not needed, stop all metadata "
                "processes. Then, with the endpoints and certificates of your etcd, run "
                f"`etcdctl del --prefix {self._prefix.decode()}`.",
            )
        last = [MetaPut("", str(revision).encode()), *(put for put in puts if put.key == CLUSTER_KEY)]
        for piece in (*_pieces([put for put in puts if put.key != CLUSTER_KEY]), last):
            if piece is last:
                await self._check_copy(puts)
            operations = _nested([self._operation(put, NO_LEASE) for put in piece])
            body = {"compare": [self._compare("", started.header.revision)], "success": operations}
            if not (await self._gateway.request_once("/v3/kv/txn", body, TxnReply)).succeeded:
                raise InvalidArgument(f"Another rebuild of {self.label} has started.", hint="Run only one at a time.")

    async def begin_restore(self) -> TxnReply:
        """Delete what an earlier `restore` has written, which then cannot finish. Succeeds only without a cluster."""
        leftovers = {"key": _text(self._prefix + b"\0"), "range_end": _text(_after(self._prefix))}
        start = [{"request_delete_range": leftovers}, self._operation(MetaPut("", UNFINISHED), NO_LEASE)]
        body = {"compare": [self._compare(CLUSTER_KEY, 0)], "success": start}
        return await self._gateway.request("/v3/kv/txn", body, TxnReply)

    async def _check_copy(self, puts: Sequence[MetaPut]) -> None:
        expected = {put.key: put.value for put in puts if put.key != CLUSTER_KEY and put.value is not None}
        found = await self._read_range(self._prefix + b"\0", _after(self._prefix))
        if {entry.key: entry.value for entry in found.entries} != expected:
            raise InvalidArgument(
                f"{self.label} does not have what was just written. Another rebuild may have started.",
                hint="Run only one at a time, and repeat the command.",
            )

    async def cluster_value(self) -> bytes | None:
        """Return the encoded document of the cluster, if any. Unlike `get`, this works during a `restore`."""
        reply = await self._gateway.request("/v3/kv/range", {"key": self._key(CLUSTER_KEY)}, RangeReply)
        return reply.kvs[0].value if reply.kvs else None

    async def _load_offset(self) -> None:
        """Read the offset, before anything else. Only `restore` writes it."""
        if not self._offset_known:
            self._set_offset((await self._gateway.request("/v3/kv/range", {"key": self._key("")}, RangeReply)).kvs)

    def _set_offset(self, first_entries: list[KeyValue]) -> None:
        value = first_entries[0].value if first_entries and first_entries[0].key == self._prefix else b"0"
        self._offset_known = value != UNFINISHED
        if not self._offset_known:
            raise MetadataUnavailable(
                f"The rebuild of {self.label} has not finished. If it has stopped, repeat your `meta rebuild` command."
            )
        self._offset = int(value)

    # Reading

    async def get(self, key: str) -> MetaEntry | None:
        await self._load_offset()
        reply = await self._gateway.request("/v3/kv/range", {"key": self._key(key)}, RangeReply)
        return self._entry(reply.kvs[0]) if reply.kvs else None

    async def read(self, prefix: str) -> MetaEntries:
        await self._load_offset()
        return await self._read_range(self._prefix + prefix.encode(), _after(self._prefix + prefix.encode()))

    async def _read_range(self, start: bytes, stop: bytes) -> MetaEntries:
        revision = 0
        entries: list[MetaEntry] = []
        while True:
            body = {"key": _text(start), "range_end": _text(stop), "limit": PAGE_ENTRIES, "revision": revision}
            page = await self._gateway.request("/v3/kv/range", body, RangeReply)
            if start == self._prefix:
                self._set_offset(page.kvs)
            revision = revision or page.header.revision
            entries += [self._entry(each) for each in page.kvs if each.key != self._prefix]
            if not page.more:
                return MetaEntries(revision + self._offset, entries)
            start = page.kvs[-1].key + b"\0"

    async def follow(self, since: int, on_changes: OnChanges) -> None:
        """Start every watch with all entries: etcd may have been restored or emptied since the last one."""
        while True:
            await self._probe()
            whole = await self.read("")
            on_changes(Changes(whole.revision, whole.entries, whole=True, deletes_since=whole.revision))
            since, url = whole.revision, self._gateway.first
            try:
                await until_first(
                    self._watch(url, since, on_changes), self._keep_probing(), self._gateway.wait_replaced(url)
                )
            except _Compacted:
                log.warning("etcd_history_compacted since=%d", since)
            except MetadataUnavailable:
                self._gateway.move_to_end(url)
                raise

    async def _watch(self, url: str, since: int, on_changes: OnChanges) -> None:
        stop = _after(self._prefix)
        create = {"key": _text(self._prefix), "range_end": _text(stop), "start_revision": since - self._offset + 1}
        async with contextlib.aclosing(self._gateway.watch({"create_request": create}, url=url)) as replies:
            async for reply in replies:
                if reply.compact_revision:
                    raise _Compacted
                if reply.canceled:
                    raise MetadataUnavailable(f"etcd at {url} ended a watch: {reply.cancel_reason}.")
                if reply.events:  # they carry their own revisions; that of the header may be further than they are
                    newest = {
                        event.kv.key: self._entry(event.kv, deleted=event.type == "DELETE") for event in reply.events
                    }
                    revision = max(event.kv.mod_revision for event in reply.events)
                    on_changes(Changes(revision + self._offset, list(newest.values())))

    async def _keep_probing(self) -> None:
        while True:
            await asyncio.sleep(PROBE_S)
            await self._probe()

    async def _probe(self) -> None:
        await self._gateway.probe("/v3/kv/range", {"key": _text(self._prefix), "count_only": True})

    async def _check_majority(self, url: str) -> None:
        """Send a request that only a member in contact with the majority can answer."""
        body = {"key": _text(self._prefix), "count_only": True}
        await self._gateway.request("/v3/kv/range", body, RangeReply, only=url)

    async def members(self) -> list[Process]:
        return await check_members(self._gateway, self._check_majority)

    # Writing

    async def txn(
        self, compares: Sequence[MetaCompare], puts: Sequence[MetaPut], *, lease: int = NO_LEASE
    ) -> MetaTxnReply:
        await self._load_offset()
        body = {
            "compare": [self._compare(each.key, each.revision and each.revision - self._offset) for each in compares],
            "success": _nested([self._operation(put, lease) for put in puts]),
        }
        try:
            if _is_safe_to_repeat(compares, puts):
                reply = await self._gateway.compare_and_set(body)
            else:
                reply = await self._gateway.request_once("/v3/kv/txn", body, TxnReply)
        except LeaseNotFound:
            nothing = await self.read("/")
            return MetaTxnReply(applied=False, revision=nothing.revision)
        return MetaTxnReply(applied=reply.succeeded, revision=reply.header.revision + self._offset)

    def _compare(self, key: str, mod_revision: int) -> dict[str, Any]:
        return {"key": self._key(key), "target": "MOD", "result": "EQUAL", "mod_revision": mod_revision}

    def _operation(self, put: MetaPut, lease: int) -> dict[str, Any]:
        key = self._key(put.key)
        if put.value is None:
            return {"request_delete_range": {"key": key}}
        return {"request_put": {"key": key, "value": _text(put.value), "lease": lease}}

    # Leases

    async def grant(self, ttl_s: float) -> int:
        reply = await self._gateway.request("/v3/lease/grant", {"TTL": math.ceil(ttl_s)}, LeaseReply)
        return reply.id

    async def keep_alive(self, lease: int) -> float:
        reply = await self._gateway.request("/v3/lease/keepalive", {"ID": lease}, KeptAlive)
        return float(reply.result.ttl)

    async def revoke(self, lease: int) -> None:
        with contextlib.suppress(LeaseNotFound):
            await self._gateway.request("/v3/lease/revoke", {"ID": lease}, Reply)

    # Keys

    def _key(self, key: str) -> str:
        return _text(self._prefix + key.encode())

    def _entry(self, found: KeyValue, *, deleted: bool = False) -> MetaEntry:
        key = found.key[len(self._prefix) :].decode()
        return MetaEntry(key, None if deleted else found.value, found.mod_revision + self._offset)


def _text(value: bytes) -> str:
    return b64encode(value).decode()


def _after(prefix: bytes) -> bytes:
    """The first key after all keys with `prefix`. Keys are UTF-8, so its last byte is below 0xff."""
    return prefix[:-1] + bytes([prefix[-1] + 1])


def _is_safe_to_repeat(compares: Sequence[MetaCompare], puts: Sequence[MetaPut]) -> bool:
    """Whether applying a transaction makes one of its own compares fail."""
    compared = {compare.key: compare.revision for compare in compares}
    return any(put.key in compared and (put.value is not None or compared[put.key]) for put in puts)


def _pieces(puts: Sequence[MetaPut]) -> Iterator[list[MetaPut]]:
    """Divide puts into lists that each fit into one request."""
    piece, size = list[MetaPut](), 0
    for put in puts:
        put_bytes = len(put.key) + len(put.value or b"")
        if len(piece) == PIECE_ENTRIES or size + put_bytes > FULL_BYTES:
            yield piece
            piece, size = [], 0
        piece.append(put)
        size += put_bytes
    yield piece


def _nested(operations: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Group many operations into nested transactions. The whole transaction stays atomic."""
    if len(operations) <= OPERATIONS_MAX:
        return operations
    while len(operations) > OPERATIONS_PER_LEVEL:
        starts = range(0, len(operations), OPERATIONS_PER_LEVEL)
        operations = [
            {"request_txn": {"success": operations[start : start + OPERATIONS_PER_LEVEL]}} for start in starts
        ]
    return operations


async def check_members(gateway: EtcdGateway, check_majority: CheckMajority) -> list[Process]:
    """Return the state of each member of etcd, for the status. If no endpoint answers, return the endpoints.

    It combines the member lists of all endpoints, since some may be down. A member is checked at the configured
    endpoint that it answers at. Behind a forwarded port, the address that it advertises may be unreachable; that is
    only used for members without such an endpoint.
    """
    urls = gateway.urls
    replies = await asyncio.gather(*(_members_known_to(gateway, url) for url in urls))
    endpoints = {reply.header.member_id: url for url, reply in zip(urls, replies, strict=True) if reply.members}
    known = {member.id: member for reply in replies for member in reply.members}
    found = known.values() or [MemberReply(name=url.rpartition("://")[2], urls=[url]) for url in urls]
    checks = (_check_member(gateway, check_majority, member, endpoints.get(member.id, "")) for member in found)
    return sorted(await asyncio.gather(*checks), key=lambda member: (member.name, member.address))


async def _members_known_to(gateway: EtcdGateway, url: str) -> MembersReply:
    with contextlib.suppress(ShardKVError, TimeoutError):
        async with asyncio.timeout(MEMBER_TIMEOUT_S):
            return await gateway.request("/v3/cluster/member/list", {}, MembersReply, only=url)
    return MembersReply()


async def _check_member(
    gateway: EtcdGateway, check_majority: CheckMajority, member: MemberReply, endpoint: str
) -> Process:
    """Check that a member accepts writes. `endpoint`: where it has just answered, if it has."""
    url = endpoint or (member.urls[0] if member.urls else "")
    address = url.rpartition("://")[2] or ", ".join(member.peers)
    # Not the endpoint, which may be a forwarded port on another machine.
    host = member.peers[0].rpartition("://")[2].rpartition(":")[0].strip("[]") if member.peers else ""
    result = partial(Process, member.name or "etcd", "etcd", address, host=host, is_learner=member.is_learner)
    if not url:
        return result("not answering", "It has not started yet.")
    try:
        async with asyncio.timeout(MEMBER_TIMEOUT_S):
            status = await gateway.request("/v3/maintenance/status", {}, StatusReply, only=url)
            result = partial(result, version=status.version, alarm=_alarm(status))
            await check_majority(url)
    except TimeoutError:
        if endpoint:
            return result("no majority", "It waits for more than half of the members.")
        return result("not answering", f"It did not answer within {MEMBER_TIMEOUT_S:g} s.")
    except ShardKVError as error:
        return result("not answering", error.message)
    return result("serving")


def _alarm(status: StatusReply) -> str:
    errors = " ".join(status.errors)
    if "NOSPACE" in errors:
        hint = NO_SPACE_HINT.format(revision=status.header.revision)
        return f"etcd is full (alarm NOSPACE) and refuses writes. {hint}"
    if "CORRUPT" in errors:
        return "etcd has found damaged data (alarm CORRUPT). Replace the member that `etcdctl alarm list` names."
    return ""
