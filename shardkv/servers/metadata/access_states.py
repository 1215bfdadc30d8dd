"""Asks the processes of a cluster whether a change of users has reached them, and about their credentials."""

import asyncio
import ssl
from collections.abc import Callable, Sequence
from time import monotonic

from shardkv.base.secret_file import SecretFile
from shardkv.control.status.secret_change import with_old_secret
from shardkv.errors import ShardKVError
from shardkv.servers.metadata.meta_addresses import registered_metas
from shardkv.servers.metadata.store import StoreSpec, StoreView
from shardkv.transport.address import Address, format_address
from shardkv.transport.certificate_check import NO_CHECK_TIME, expiry_of, new_context
from shardkv.transport.loop import Tasks
from shardkv.transport.single_call import call_once
from shardkv.wire.hello import Identity
from shardkv.wire.messages import AccessState, Op

ANSWER_TIMEOUT_S = 1.0
CERTIFICATES_CACHE_S = 5.0
LATE_ANSWER_S = 10.0
"""A process that misses ANSWER_TIMEOUT_S gets this long in the background. Its answer then counts for as long."""
TIMEOUT_S = 1.5


class AccessStates:
    """Processes that do not answer in time are skipped."""

    def __init__(self, view: StoreView, me: Callable[[], Identity], etcd: StoreSpec | None = None) -> None:
        """`etcd`: the store, if it has TLS."""
        self._etcd = etcd
        self._member_expiries: dict[str, int] = {}
        self._view = view
        self._me = me
        self._states: dict[str, AccessState] = {}
        """The last answer of each process."""
        self._expiries: dict[str, int] = {}
        self.certificate_problems: dict[str, str] = {}
        """Why processes have not loaded their changed TLS files, as of the last `certificates`."""
        self.secret_ids: dict[str, list[str]] = {}
        self.secret_problems: dict[str, str] = {}
        """`secret_ids` and `secret_problems` are as of the last `certificates`."""
        self._fresh_until = 0.0
        self._tasks = Tasks()
        self._asked_again: set[str] = set()
        self._late: dict[str, tuple[float, AccessState]] = {}
        """By process: its answer in the background, and until when that counts."""

    def close(self) -> None:
        self._tasks.cancel()

    async def wait_for_users(self) -> None:
        """Wait until the routers and nodes enforce the users of the current view."""
        await self._ask_all(self._routers_and_nodes(), self._view.revision)

    async def certificates(self) -> dict[str, int]:
        """Return the Unix time at which the certificate of each process expires. A silent one keeps its last answer."""
        if monotonic() >= self._fresh_until and self._has_questions():
            metas = {Identity("meta", name): address for name, address in registered_metas(self._view).items()}
            processes = self._routers_and_nodes() | metas
            states, _ = await asyncio.gather(self._ask_all(processes, 0), self._ask_members())
            late = {name: state for name, (until, state) in self._late.items() if monotonic() < until}
            self._late = {}
            answers = dict(zip(processes, states, strict=True))
            self._take({process.name: state or late.get(process.name) for process, state in answers.items()})
            for process, state in answers.items():
                if state is None and process.name not in self._asked_again:
                    self._asked_again.add(process.name)
                    self._tasks.start(self._ask_again(process, processes[process]))
            self._fresh_until = monotonic() + CERTIFICATES_CACHE_S
        return self._expiries | self._member_expiries

    async def _ask_again(self, process: Identity, address: str) -> None:
        """The status cannot wait for a busy machine, but a change of the secret must hear from every process."""
        try:
            if state := await self._ask(process, address, 0, LATE_ANSWER_S):
                self._late[process.name] = monotonic() + LATE_ANSWER_S, state
        finally:
            self._asked_again.discard(process.name)

    def _has_questions(self) -> bool:
        """Without certificates, processes are asked only during a change of the secret."""
        me = self._me()
        if me.tls is not None or self._etcd is not None or len(me.secrets()) > 1:
            return True
        has_problem = isinstance(me.secret, SecretFile) and me.secret.problem
        return bool(has_problem or self.secret_problems or with_old_secret(self.secret_ids))

    def _take(self, answers: dict[str, AccessState | None]) -> None:
        ids = {name: state.secret_ids if state else [] for name, state in answers.items()}
        self.secret_ids = {name: own for name, own in ids.items() if own is not None}
        self._states = {name: last for name, state in answers.items() if (last := state or self._states.get(name))}
        self._expiries, self.certificate_problems, self.secret_problems = {}, {}, {}
        for name, state in self._states.items():
            if state.certificate_expires_s is not None:
                self._expiries[name] = state.certificate_expires_s
            if state.etcd_certificate_expires_s is not None:
                self._expiries[f"{name} for etcd"] = state.etcd_certificate_expires_s
            if state.certificate_problem:
                self.certificate_problems[name] = state.certificate_problem
            if state.secret_problem:
                self.secret_problems[name] = state.secret_problem

    async def _ask_members(self) -> None:
        """A silent member is left out: it may have been replaced."""
        if self._etcd is not None and self._etcd.tls_files is not None:
            self._member_expiries = await member_expiries(self._etcd.endpoints, self._etcd.tls_files)

    def _routers_and_nodes(self) -> dict[Identity, str]:
        topology = self._view.topology
        nodes = {Identity("node", name): node.address for name, node in topology.members.items() if node.address}
        return nodes | {Identity("router", name): router.address for name, router in topology.routers.items()}

    async def _ask_all(self, processes: dict[Identity, str], revision: int) -> list[AccessState | None]:
        calls = []
        async with asyncio.TaskGroup() as group:
            for process, address in processes.items():
                calls.append(group.create_task(self._ask(process, address, revision, ANSWER_TIMEOUT_S)))
                # Routers and nodes leave a metadata process that answers no ping for a second. On a busy machine, the
                # TLS handshakes with all processes can take that long, so they must not share one turn of the loop.
                await asyncio.sleep(0)
        return [call.result() for call in calls]

    async def _ask(self, process: Identity, address: str, revision: int, timeout_s: float) -> AccessState | None:
        request = AccessState(revision)
        try:
            reply = await call_once(process, address, Op.ACCESS_STATE, request, me=self._me, timeout_s=timeout_s)
            return AccessState.decode(reply)
        except ShardKVError:
            return None


async def member_expiries(endpoints: Sequence[Address], tls_files: tuple[str, str, str]) -> dict[str, int]:
    """Return when the certificate of each member of etcd expires, as a Unix time, by "etcd at ADDRESS".

    This also works after they have expired. A member that does not answer is left out.
    """
    ca_file, cert_file, key_file = tls_files
    context = new_context(ssl.PROTOCOL_TLS_CLIENT)
    context.verify_flags |= NO_CHECK_TIME  # nothing is sent on these connections
    try:
        context.load_verify_locations(ca_file) if ca_file else context.load_default_certs()
        if cert_file:
            context.load_cert_chain(cert_file, key_file, password="")
    except OSError:  # the files are just being replaced
        return {}
    expiries = await asyncio.gather(*(_expiry_at(endpoint, context) for endpoint in endpoints))
    return {
        f"etcd at {format_address(*endpoint)}": expiry
        for endpoint, expiry in zip(endpoints, expiries, strict=True)
        if expiry is not None
    }


async def _expiry_at(endpoint: Address, context: ssl.SSLContext) -> int | None:
    try:
        async with asyncio.timeout(TIMEOUT_S):
            _, reader = await asyncio.get_running_loop().create_connection(_ExpiryReader, *endpoint, ssl=context)
    except OSError:
        return None
    return reader.expiry


class _ExpiryReader(asyncio.Protocol):
    """Reads the certificate right after the handshake: etcd then closes the connection if ours has expired."""

    expiry: int | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.expiry = expiry_of(transport.get_extra_info("ssl_object").getpeercert(binary_form=True))
        transport.close()
