"""Client for the JSON gateway of etcd (3.4 and newer), with several endpoints: requests, and the stream of a watch.

Invariants: a request that must not be applied twice is sent to another endpoint only if no endpoint can have received
it before; otherwise it raises OutcomeUnknown. All endpoints belong to one etcd cluster. An etcd that was emptied or
restored may keep its cluster id, so that is for callers to notice.
The gateway sends numbers as strings and bytes as base64; msgspec decodes both. Callers interpret the replies.
"""

import asyncio
import contextlib
import logging
import random
import ssl
from collections.abc import AsyncGenerator, Iterable, Sequence
from time import monotonic
from typing import Any

import msgspec

from shardkv.base.extras import install_command
from shardkv.errors import (
    ClusterMismatch,
    ConfigError,
    DiskFull,
    InvalidArgument,
    MetadataUnavailable,
    OutcomeUnknown,
    Overloaded,
    ShardKVError,
)
from shardkv.servers.metadata.store import ETCD_USERS_HINT
from shardkv.transport.address import Address, format_address, problem_of
from shardkv.transport.tls import Tls, explain

try:
    import aiohttp
except ImportError as error:
    raise ConfigError(
        ["The metadata store is in etcd, and the library that talks to it, aiohttp, is not installed: "
         f"run `{install_command('etcd')}`."]
    ) from error  # fmt: skip

log = logging.getLogger(__name__)

CONNECT_TIMEOUT_S = 1.0
ATTEMPT_TIMEOUT_S = 2.0
"""Timeout of one endpoint for requests that can be repeated at the next one."""
ONCE_TIMEOUT_S = 4.0
"""Timeout for requests that must not be applied twice."""
NEXT_MEMBER_S = 1.0
"""Time after which an unanswered transaction that is safe to repeat is also sent to the next endpoint."""
PROBE_ALL_S = 0.4
"""Interval at which an unanswered probe is repeated at all endpoints. etcd drops reads during an election."""
LATE_REPLY_S = 0.2
"""Once a copy of a transaction is rejected, the wait for the reply to another copy, which may have been applied."""
NO_SPACE_HINT = (
    "With the endpoints and certificates of your etcd, run `etcdctl compact --physical {revision}`, "
    "`etcdctl defrag --cluster` and `etcdctl alarm disarm`."
)
CURRENT_REVISION = "$(etcdctl get x -w fields | awk '/\"Revision\"/ {print $3}')"
"""For that hint, where the revision is not known."""
LINE_BYTES_MAX = 1 << 30
"""Maximum size of a reply of a watch, which is one line."""


class EtcdHeader(msgspec.Struct):
    cluster_id: int = 0
    member_id: int = 0
    revision: int = 0


class Reply(msgspec.Struct, kw_only=True):
    header: EtcdHeader = msgspec.field(default_factory=EtcdHeader)


class KeyValue(msgspec.Struct):
    key: bytes
    value: bytes = b""
    mod_revision: int = 0


class RangeReply(Reply):
    kvs: list[KeyValue] = []
    more: bool = False


class TxnReply(Reply):
    succeeded: bool = False


class LeaseReply(Reply):
    id: int = msgspec.field(name="ID", default=0)
    ttl: int = msgspec.field(name="TTL", default=0)


class KeptAlive(msgspec.Struct):
    result: LeaseReply


class MemberReply(msgspec.Struct):
    id: int = msgspec.field(name="ID", default=0)
    name: str = ""
    """Empty if it has never started."""
    urls: list[str] = msgspec.field(name="clientURLs", default_factory=list)
    peers: list[str] = msgspec.field(name="peerURLs", default_factory=list)
    is_learner: bool = msgspec.field(name="isLearner", default=False)


class MembersReply(Reply):
    members: list[MemberReply] = []


class StatusReply(Reply):
    version: str = ""
    errors: list[str] = []
    """Includes the alarms of all members."""


class EtcdEvent(msgspec.Struct):
    kv: KeyValue
    type: str = "PUT"


class WatchReply(Reply):
    canceled: bool = False
    compact_revision: int = 0
    cancel_reason: str = ""
    events: list[EtcdEvent] = []


class WatchLine(msgspec.Struct):
    """One line of a watch stream."""

    result: WatchReply | None = None
    error: Any = None


class _Refusal(msgspec.Struct):
    message: str = ""
    code: int = 0


_INVALID, _NOT_FOUND, _EXHAUSTED = 3, 5, 8
"""gRPC status codes of requests that were certainly not applied, unless etcd is out of space."""


class LeaseNotFound(MetadataUnavailable):
    """The lease has ended, and nothing was applied. Only used inside this package."""


class _NoSpace(OutcomeUnknown):
    """etcd is full, so another member would give the same answer."""


class EtcdGateway:
    """Requests to one etcd cluster. Use inside a running event loop."""

    def __init__(self, endpoints: Sequence[Address], tls_files: tuple[str, str, str] | None = None) -> None:
        """`tls_files`: use TLS, with this CA, client certificate and key. Raises ConfigError."""
        self._tls = Tls(*tls_files) if tls_files else None
        self._urls = [f"{'https' if tls_files else 'http'}://{format_address(host, port)}" for host, port in endpoints]
        random.shuffle(self._urls)
        timeout = aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_TIMEOUT_S)
        self._http = aiohttp.ClientSession(
            timeout=timeout, trust_env=False, connector=aiohttp.TCPConnector(limit=0), read_bufsize=LINE_BYTES_MAX
        )
        self._cluster_id = 0
        self._reordered = asyncio.Event()

    async def close(self) -> None:
        await self._http.close()

    @property
    def urls(self) -> list[str]:
        """All endpoints, sorted."""
        return sorted(self._urls)

    @property
    def first(self) -> str:
        """The endpoint that is tried first: the last one that answered."""
        return self._urls[0]

    def move_to_end(self, url: str) -> None:
        """Try `url` last from now on, because it failed."""
        if self._urls[0] == url:
            self._urls.append(self._urls.pop(0))
            self._reordered.set()

    async def wait_replaced(self, url: str) -> None:
        """Wait until another endpoint than `url` is tried first."""
        while self.first == url:
            self._reordered.clear()
            await self._reordered.wait()

    async def request[Kind: msgspec.Struct](
        self, path: str, body: dict[str, Any], kind: type[Kind], *, only: str = ""
    ) -> Kind:
        """Send an idempotent request and return the reply.

        `only`: use only this endpoint. Raises MetadataUnavailable, LeaseNotFound, InvalidArgument, ClusterMismatch.
        """
        problem: ShardKVError = MetadataUnavailable("No etcd endpoint is configured.")
        for url in [only] if only else list(self._urls):
            try:
                async with asyncio.timeout(ATTEMPT_TIMEOUT_S):
                    return await self._post(url, path, body, kind)
            except TimeoutError:
                problem = MetadataUnavailable(f"etcd at {url} did not answer within {ATTEMPT_TIMEOUT_S:g} s.")
            except LeaseNotFound:
                raise
            except (MetadataUnavailable, OutcomeUnknown, Overloaded) as error:
                problem = MetadataUnavailable(error.message)
            self.move_to_end(url)
        raise problem

    async def probe(self, path: str, body: dict[str, Any]) -> None:
        """Send a small read. If the first endpoint is silent, the one that answers takes its place.

        Raises what `request` raises if none does.
        """
        urls, copies = [self.first], dict[asyncio.Task[Reply], str]()
        try:
            for _ in range(round(ATTEMPT_TIMEOUT_S / PROBE_ALL_S)):
                copies.update({asyncio.create_task(self._post(url, path, body, Reply)): url for url in urls})
                if (answered := await _first_success(copies, PROBE_ALL_S)) is not None:
                    while len(urls) > 1 and self.first != copies[answered]:
                        self.move_to_end(self.first)
                    return
                urls = self.urls
            problem = next((copy.exception() for copy in reversed(copies) if copy.done()), None)
            silence = f"etcd at {self.first} did not answer within {ATTEMPT_TIMEOUT_S:g} s."
            raise MetadataUnavailable(problem.message if isinstance(problem, ShardKVError) else silence)
        finally:
            for copy in copies:
                copy.cancel()

    async def request_once[Kind: msgspec.Struct](self, path: str, body: dict[str, Any], kind: type[Kind]) -> Kind:
        """Send a request that must not be applied twice, and return the reply.

        Raises OutcomeUnknown; and, if it was certainly not applied, the errors of `request`, Overloaded.
        """
        problem: ShardKVError = MetadataUnavailable("No etcd endpoint is configured.")
        for url in list(self._urls):
            try:
                return await self._write(url, path, body, kind)
            except LeaseNotFound:
                raise
            except MetadataUnavailable as error:
                problem = error
                self.move_to_end(url)
        raise problem

    async def compare_and_set(self, body: dict[str, Any]) -> TxnReply:
        """Send a transaction that changes a key that it compares, so that only one copy of it can be applied.

        A rejection is returned only if no other copy can have been applied. Raises what `request_once` raises.
        """
        untried, copies, outcomes = list(self._urls), set[asyncio.Task[TxnReply]](), list[TxnReply | BaseException]()
        rejected, url = False, ""
        try:
            while copies or (untried and not rejected):
                if untried and not rejected:
                    self.move_to_end(url)
                    url = untried.pop(0)
                    copies.add(asyncio.create_task(self._write(url, "/v3/kv/txn", body, TxnReply)))
                timeout = LATE_REPLY_S if rejected else NEXT_MEMBER_S
                done, copies = await asyncio.wait(copies, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
                if rejected and not done:
                    raise OutcomeUnknown("A member of etcd did not answer a transaction: it may have been applied.")
                outcomes += [copy.exception() or copy.result() for copy in done]
                if any(isinstance(each, TxnReply) and each.succeeded for each in outcomes):
                    break
                rejected = any(type(each) not in (MetadataUnavailable, OutcomeUnknown) for each in outcomes)
        finally:
            for copy in copies:
                copy.cancel()
        outcome = min(outcomes, key=_precedence)
        if isinstance(outcome, BaseException):
            raise outcome
        return outcome

    async def _write[Kind: msgspec.Struct](self, url: str, path: str, body: dict[str, Any], kind: type[Kind]) -> Kind:
        try:
            async with asyncio.timeout(ONCE_TIMEOUT_S):
                return await self._post(url, path, body, kind)
        except TimeoutError:
            self.move_to_end(url)
            raise OutcomeUnknown(
                f"etcd at {url} did not answer a transaction within {ONCE_TIMEOUT_S:g} s: "
                "it may or may not have been applied."
            ) from None
        except DiskFull as error:  # etcd also checks its quota while it applies a write, and then keeps the write
            raise _NoSpace(f"{error.message} The transaction may or may not have been applied. {error.hint}") from None

    async def watch(self, body: dict[str, Any], *, url: str) -> AsyncGenerator[WatchReply]:
        """Yield the replies of a watch at this endpoint. Raises MetadataUnavailable, ClusterMismatch."""
        try:
            async with self._http.post(f"{url}/v3/watch", data=msgspec.json.encode(body), ssl=self._ssl) as response:
                async for line in response.content:
                    line_reply = msgspec.json.decode(line, type=WatchLine, strict=False)
                    if line_reply.result is None:
                        raise MetadataUnavailable(f"etcd at {url} ended a watch: {line_reply.error}.")
                    self._check_cluster(line_reply.result.header, url)
                    yield line_reply.result
        except (aiohttp.ClientError, OSError, msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise MetadataUnavailable(f"The watch of etcd at {url} broke: {_reason(error)}.") from error
        raise MetadataUnavailable(f"etcd at {url} ended a watch.")

    async def _post[Kind: msgspec.Struct](self, url: str, path: str, body: dict[str, Any], kind: type[Kind]) -> Kind:
        """Send a request. Raises MetadataUnavailable (not sent), OutcomeUnknown (sent), or the error from etcd."""
        try:
            async with self._http.post(url + path, data=msgspec.json.encode(body), ssl=self._ssl) as response:
                content = await response.read()
                if response.status != 200:
                    raise _refusal(url, content)
            reply = msgspec.json.decode(content, type=kind, strict=False)
        except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as error:
            raise MetadataUnavailable(f"etcd at {url} cannot be reached: {_reason(error)}.") from error
        except (aiohttp.ClientError, OSError, msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise OutcomeUnknown(
                f"The reply of etcd at {url} was lost: {_reason(error)}.{self._likely_cause()}"
            ) from error
        if isinstance(reply, Reply):
            self._check_cluster(reply.header, url)
        return reply

    @property
    def _ssl(self) -> ssl.SSLContext | bool:
        return True if self._tls is None else self._tls.contexts().client

    def _likely_cause(self) -> str:
        """Return a sentence for a lost reply, if etcd has never answered. It just closes such connections."""
        if self._cluster_id:
            return ""
        if self._tls is None:
            return " If it uses TLS, write etcds:// in the store."
        return " If it requires a TLS client certificate, set one from its CA as cert_file and key_file in [metadata]."

    def _check_cluster(self, header: EtcdHeader, url: str) -> None:
        """Reject a second etcd cluster: its revisions are unrelated to those of the first one."""
        if self._cluster_id and header.cluster_id != self._cluster_id:
            raise ClusterMismatch(
                f"etcd at {url} belongs to cluster {header.cluster_id:x}, not to {self._cluster_id:x} as before.",
                hint="Specify members of one etcd cluster only. Restart this process if etcd was set up again.",
            )
        self._cluster_id = header.cluster_id


async def _first_success(tasks: Iterable[asyncio.Task[Reply]], timeout_s: float) -> asyncio.Task[Reply] | None:
    """Wait for one of the running requests to succeed. None: all have failed, or the time is up."""
    end = monotonic() + timeout_s
    while (running := [task for task in tasks if not task.done()]) and monotonic() < end:
        await asyncio.wait(running, timeout=end - monotonic(), return_when=asyncio.FIRST_COMPLETED)
        for task in running:
            if task.done() and not isinstance(task.exception(), MetadataUnavailable | OutcomeUnknown | Overloaded):
                task.result()
                return task
    return None


def _precedence(outcome: TxnReply | BaseException) -> int:
    """Order the outcomes of the copies of a transaction: applied, unknown, rejected, not sent."""
    if isinstance(outcome, TxnReply) and outcome.succeeded:
        return 0
    if isinstance(outcome, OutcomeUnknown):
        return 1
    return 3 if type(outcome) is MetadataUnavailable else 2


def _refusal(url: str, content: bytes) -> ShardKVError:
    """Convert a reply with a status other than 200 to an error."""
    with contextlib.suppress(msgspec.MsgspecError, UnicodeDecodeError):
        refusal = msgspec.json.decode(content, type=_Refusal)
        message = f"etcd at {url} says: {refusal.message.removeprefix('etcdserver: ')}."
        if "user name is empty" in refusal.message or "permission denied" in refusal.message:
            return InvalidArgument(f"{message} It requires authentication.", hint=ETCD_USERS_HINT)
        if refusal.code == _NOT_FOUND:
            return LeaseNotFound(message)
        if "too large" in refusal.message or "larger than max" in refusal.message:
            hint = "Pass fewer or shorter split keys or moves, or raise --max-request-bytes of etcd."
            return InvalidArgument(message, hint=hint)
        if refusal.code == _INVALID:
            return InvalidArgument(message)
        if refusal.code == _EXHAUSTED and "space" in refusal.message:
            return DiskFull(message, hint=NO_SPACE_HINT.format(revision=CURRENT_REVISION))
        if refusal.code == _EXHAUSTED:
            return Overloaded(message)
        return OutcomeUnknown(message)
    if b"CommonName" in content:
        return InvalidArgument(f"etcd at {url} requires authentication as one of its users.", hint=ETCD_USERS_HINT)
    if b"HTTPS" in content:
        return MetadataUnavailable(f"etcd at {url} uses TLS: write etcds:// in the store.")
    if b"404 page not found" in content:
        return MetadataUnavailable(f"etcd at {url} has no JSON gateway: start it with --enable-grpc-gateway=true.")
    return OutcomeUnknown(f"etcd at {url} sent an invalid reply.")


def _reason(error: BaseException) -> str:
    if isinstance(error, aiohttp.ClientSSLError) and isinstance(error.__cause__, ssl.SSLError):
        return explain(error.__cause__, "etcd", error.host).message.rstrip(".")
    if isinstance(error, aiohttp.ClientPayloadError | aiohttp.ServerDisconnectedError):
        return "the connection was closed"
    if isinstance(error, aiohttp.ClientConnectorError):
        return problem_of(error.os_error)
    return str(error).rstrip(".") or type(error).__name__
