"""`Guard`: logs peers in, and refuses what they may not do before the service of a server sees it.

The first process that a client reaches enforces its rights. Routers are owners to the nodes.

Invariants: each request is checked against the newest users that the process knows. A node takes the keyspace from the
routes of a request, never from what the client calls it. Reads and writes skip the guard until a peer may lack
the rights for them.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from functools import cached_property

from shardkv.base.secret_file import SecretFile, secret_id
from shardkv.errors import AuthError, InvalidArgument, ShardKVError, StaleEpoch, UnavailableError
from shardkv.limits import Limits
from shardkv.topology.users import ANONYMOUS, CLUSTER_RIGHTS, DATA_RIGHTS, Credential
from shardkv.topology.view import Topology
from shardkv.transport.passwords import Passwords
from shardkv.transport.refusal_log import RefusalLog
from shardkv.transport.security.access import OPEN_RIGHTS, Rights, right_of
from shardkv.transport.serving.admission.open_request import OpenRequestOf
from shardkv.transport.serving.connection_view import ConnectionView
from shardkv.transport.serving.server_handshake import ServerHandshake
from shardkv.wire.appends import log_of
from shardkv.wire.checks import check_keys
from shardkv.wire.frames import Call, Read, Request, Write, route_of, shard_of
from shardkv.wire.hello import Identity, login_required, other_account, password_needs_tls, tls_required
from shardkv.wire.messages import AccessState, Login, Op
from shardkv.wire.moves import is_move, move_of
from shardkv.wire.operations import OPERATIONS, OWNER, operation_of, routes_of
from shardkv.wire.spans import next_prefix
from shardkv.wire.transactions import check_commit, is_commit, stand_ins_of
lazy from shardkv.transport.old_access import OldAccess
lazy from shardkv.transport.tls import Tls

REVISION_WAIT_S = 2.0
_ALL = Rights(everywhere=(OWNER, *DATA_RIGHTS, *CLUSTER_RIGHTS))
_OPERATIONS = frozenset(Op)


class _RouteKeyspaces(dict[int, str]):
    """The keyspace of each route of a topology, filled on demand. Raises StaleEpoch for any other route."""

    def __init__(self, topology: Topology) -> None:
        self._shards = topology.shards

    def __missing__(self, route: int) -> str:
        shard = self._shards.get(shard_of(route))
        if shard is None or route_of(shard.id, shard.epoch) != route:
            message = f"This node does not know shard {shard_of(route)} at that epoch."
            raise StaleEpoch(message, detail={"shard": shard_of(route)})
        self[route] = shard.keyspace
        return shard.keyspace


class Guard:
    """The guard of one server. `connections`: its live set. `update` follows the topology."""

    def __init__(
        self,
        identity: Callable[[], Identity],
        limits: Limits,
        connections: Collection[ConnectionView],
        refusals: RefusalLog,
        *,
        requires_users: bool,
        serves_all_accounts: bool,
    ) -> None:
        me = identity()
        self._me = identity
        self._limits = limits
        self._connections = connections
        self._refusals = refusals
        self._role = me.role
        self.requires_users = requires_users
        self.serves_all_accounts = serves_all_accounts
        """Where no users are required: whether other accounts than that of this process, and root, need no login."""
        self.requires_tls = me.tls is not None and me.tls.mode == "require"
        self.allows_anonymous = True
        self.old_access: OldAccess | None = None
        """Where the rules from before an adoption apply instead of those above."""
        self.etcd_tls: Tls | None = None
        """The certificate of a metadata process as a client of etcd."""
        self.checks_all = requires_users or self.requires_tls
        """Whether all requests must pass `admit`. If not, only the calls outside `open_operations` must."""
        self._open = Rights(everywhere=() if me.role == "meta" else OPEN_RIGHTS)
        self.open_operations = {op for op, kind in OPERATIONS.items() if kind.right in self._open.everywhere}
        self._topology = Topology()
        self._route_keyspaces = _RouteKeyspaces(self._topology)
        self._user_rights: dict[str, Rights] = {}
        self._updated = asyncio.Event()

    def update(self, topology: Topology) -> None:
        before, self._topology = self._topology, topology
        self._route_keyspaces = _RouteKeyspaces(topology)
        self._updated.set()
        self._updated.clear()
        if topology.users is before.users:
            return
        self._user_rights.clear()
        for connection in list(self._connections):
            peer = connection.handshake
            peer.rights = None
            old, new = _credentials(before, peer.user), _credentials(topology, peer.user)
            if new and new != old and (used := peer.credential) is not None and used not in new:
                may_be_rehashed = bool(used.salt) and any(one.salt for one in new)
                if used not in old or may_be_rehashed:
                    connection.close()  # its password may be valid, which only a new login can show

    def end_old_secrets(self) -> None:
        """Close the connections whose secret is no longer valid. A peer that has the new one connects again."""
        if proved := [each for each in self._connections if each.handshake.secret]:
            valid = self._me().secrets()
            for connection in proved:
                if connection.handshake.secret not in valid:
                    connection.abort("old_secret_closed")

    # Peers

    def has_user(self, name: str) -> bool:
        return name in self._topology.users

    def on_admitting(self, peer: ServerHandshake) -> None:
        """Call it before the first request of a peer. A mere probe of the port thus slows nobody down."""
        self.checks_all |= peer.is_stranger  # permanently: requests can outlive their connection

    def on_closed(self, connection: ConnectionView) -> None:
        """Log a peer whose account has kept it out. One that sends and closes would never learn of that."""
        peer = connection.handshake
        if peer.is_stranger and connection.peer is not None and not peer.user and self.rights_of(peer) is None:
            account = "unknown" if peer.account is None else str(peer.account)
            self._refusals.add("account_refused", peer.link.host, account=account)

    def rights_of(self, peer: ServerHandshake) -> Rights | None:
        """Return the rights of a peer; None: it must log in or use TLS first."""
        if peer.rights is not None or peer.lacks_tls:
            return peer.rights
        if peer.user:
            if peer.credential in _credentials(self._topology, peer.user):
                peer.rights = self._rights_of_user(peer.user)
        elif peer.trusted:
            peer.rights = _ALL
        elif not (peer.requires_users or peer.is_stranger):
            peer.rights = self._open
        elif self.has_user(ANONYMOUS) and peer.allows_anonymous:
            peer.rights = self._rights_of_user(ANONYMOUS)
        return peer.rights

    def _rights_of_user(self, name: str) -> Rights:
        if name not in self._user_rights:
            self._user_rights[name] = Rights(name, self._topology.users[name].grants)
        return self._user_rights[name]

    def refusal_of(self, peer: ServerHandshake) -> AuthError | None:
        """Return why a peer may do nothing at all; None: it has rights."""
        return _no_rights(peer) if self.rights_of(peer) is None else None

    def readable_prefixes(self, peer: ServerHandshake, keyspace: str) -> tuple[bytes, ...]:
        """Return the prefixes of the keys that a peer may read. Raises AuthError if there are none."""
        rights = self.rights_of(peer)
        if rights is None:
            raise _no_rights(peer)
        rights.check_keys("read", keyspace, ())
        return rights.prefixes("read", keyspace)

    def readable_keyspaces(self, peer: ServerHandshake) -> dict[str, tuple[bytes, ...]]:
        """Return the `readable_prefixes` of each keyspace that has some."""
        rights = self.rights_of(peer) or Rights()
        return {name: found for name in self._topology.keyspaces if (found := rights.prefixes("read", name))}

    def log_out(self, peer: ServerHandshake) -> None:
        """Give a peer the rights of a new connection."""
        peer.user, peer.credential, peer.rights = "", None, None

    @cached_property
    def _passwords(self) -> Passwords:
        return Passwords()

    async def log_in(self, peer: ServerHandshake, login: Login) -> None:
        """Give a peer the rights of a user, in place of all others. Raises AuthError, UnavailableError."""
        if peer.lacks_tls or not peer.link.is_private:
            raise tls_required() if peer.lacks_tls else password_needs_tls()
        if self._role == "meta":
            raise AuthError("Users cannot log in at a metadata process.", hint="Connect to a router.")
        if self._topology.cluster is None:
            raise UnavailableError("This process has not loaded its users yet.")
        if peer.is_logging_in:
            raise AuthError("This connection is already logging in.", hint="Wait for the answer to AUTH.")
        peer.is_logging_in = True
        try:
            credential = await self._passwords.check(login, _credentials(self._topology, login.user), peer.link.host)
        finally:
            peer.is_logging_in = False
        peer.user, peer.credential, peer.rights = login.user, credential, None
        self.checks_all = True

    async def state(self, revision: int) -> AccessState:
        """Answer ACCESS_STATE, once the users of `revision` are in force."""
        with suppress(TimeoutError):
            async with asyncio.timeout(REVISION_WAIT_S):
                while self._topology.revision < revision:
                    await self._updated.wait()
        me = self._me()
        state = AccessState(self._topology.revision, secret_ids=None)
        if me.tls is not None:
            state.certificate_expires_s = me.tls.contexts().expires_s
            state.certificate_problem = me.tls.problem
        if self.etcd_tls is not None:
            state.etcd_certificate_expires_s = self.etcd_tls.contexts().expires_s
        if isinstance(me.secret, SecretFile) and not revision:  # only the status needs these, and they load OpenSSL
            state.secret_ids = [*map(secret_id, me.secrets())]
            state.secret_problem = me.secret.problem
        return state

    # Requests

    def admit[C: ConnectionView](self, batch: list[OpenRequestOf[C]]) -> list[OpenRequestOf[C]]:
        """Return the requests that are allowed, and answer the others."""
        admitted = []
        for opened in batch:
            connection = opened.connection
            try:
                if connection.handshake.rights is not _ALL:
                    self.check(connection, opened.request)
                admitted.append(opened)
            except ShardKVError as error:
                opened.fail(error)
        return admitted

    def check(self, connection: ConnectionView, request: Request) -> None:
        """Raise AuthError if the peer may not send this request, or another error if it cannot be checked."""
        rights = connection.handshake.rights or self.rights_of(connection.handshake)
        if rights is None:
            raise _no_rights(connection.handshake)
        if not isinstance(request, Call):
            right = "read" if type(request) is Read else "write"
            if right not in rights.everywhere and self._role != "meta":  # which refuses all rows itself
                if isinstance(request, Write) and is_commit(request):
                    self._check_commit(connection, request, rights)
                    return
                if len(request.keys) > self._limits.operations_max:  # each key is compared with each grant
                    check_keys(request.keys, self._limits)
                for keyspace in self._keyspaces_to_check(connection, request, request.routes, rights):
                    rights.check_keys(right, keyspace, request.keys)
                    if isinstance(request, Write) and is_move(request):
                        prefix = move_of(request).prefix
                        rights.check_range(right, keyspace, prefix, next_prefix(prefix))
        elif rights is not _ALL and request.op in _OPERATIONS:  # no service has a handler for another number
            self._check_call(connection, request, rights)

    def keyspace_of(self, connection: ConnectionView, request: Request) -> str:
        """Return the keyspace of a client's request, or "" if there is no such keyspace. Raises ShardKVError."""
        if self._role != "node":
            context = connection.contexts.get(request.ctx)
            name = "default" if context is None else context.keyspace
        elif isinstance(request, Call) and (named := operation_of(request).keyspace) is not None:
            name = named(request)
        else:
            name = next(map(self._route_keyspaces.__getitem__, routes_of(request)), "")
        return name if name in self._topology.keyspaces else ""

    def _check_commit(self, connection: ConnectionView, commit: Write, rights: Rights) -> None:
        for keyspace in self._keyspaces_to_check(connection, commit, commit.routes, rights):
            rights.check_keys("write", keyspace, ())
            whole = check_commit(commit, connection.transaction_limits)
            logs = [*map(log_of, stand_ins_of(whole)[:1])]  # T53
            rights.check_transaction(keyspace, whole.keys + whole.absent_deletes + logs, whole.read_keys, whole.ranges)
            for start, stop in whole.deleted_ranges:
                rights.check_range("write", keyspace, start, stop)

    def _check_call(self, connection: ConnectionView, call: Call, rights: Rights) -> None:
        operation = operation_of(call)
        right = right_of(call)
        if right in rights.everywhere or operation.other_right in rights.everywhere:
            return
        if operation.scope is None or not rights.user:
            raise rights.denial(right)
        if self._role != "node":
            keyspaces = self._keyspaces_to_check(connection, call, None, rights)
        elif operation.keyspace is not None:
            keyspaces = [operation.keyspace(call)]
        else:
            keyspaces = self._keyspaces_to_check(connection, call, operation.routes(call), rights)
        limits = connection.transaction_limits if call.op == Op.CLAIM else self._limits
        for keyspace in keyspaces:
            if self._is_search_of_backup(call, keyspace, rights):
                continue
            rights.check_keys(right, keyspace, ())  # before the payload is decoded
            rights.check_scope(right, keyspace, operation.scope(call, limits))

    def _is_search_of_backup(self, call: Call, keyspace: str, rights: Rights) -> bool:
        """A backup scans each cache for tables, queues and logs, to decide whether to save it."""
        document = self._topology.keyspace_documents.get(keyspace) if "backup" in rights.everywhere else None
        return document is not None and document.is_cache and call.op in (Op.SCAN, Op.SCAN_MANY)

    def _keyspaces_to_check(
        self, connection: ConnectionView, request: Request, routes: list[int] | None, rights: Rights
    ) -> Iterable[str]:
        """Return the keyspaces that the service will use for a request, except the peer's `whole_keyspaces`.

        There any contents are allowed, so only the service needs to decode them.
        """
        if self._role == "node":
            if not routes:
                raise InvalidArgument("A request to a node must name its shards.", hint="Send it to a router.")
            keyspaces = set(map(self._route_keyspaces.__getitem__, routes)) - rights.whole_keyspaces
            for keyspace in keyspaces:
                if not rights.prefixes("read", keyspace):  # the peer named only a shard, and must not learn more
                    raise rights.denial_of_shard()
            return keyspaces
        context = connection.contexts.get(request.ctx)
        if request.ctx == 0 and (context is None or isinstance(request, Call)):
            return {"default"} - rights.whole_keyspaces
        if context is None:
            raise InvalidArgument(f"Context {request.ctx} was not registered on this connection.")
        return {context.keyspace} - rights.whole_keyspaces


def _no_rights(peer: ServerHandshake) -> AuthError:
    if peer.user:
        return AuthError(f"The login of user {peer.user!r} is no longer valid: the user or its password was removed.")
    return tls_required() if peer.lacks_tls else other_account() if peer.is_stranger else login_required()


def _credentials(topology: Topology, name: str) -> tuple[Credential, ...]:
    user = topology.users.get(name)
    return () if user is None else user.credentials
