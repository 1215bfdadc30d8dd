"""The admin commands that change users. Clients send hashes, so no password reaches the metadata."""

import msgspec
from msgspec.structs import replace

from shardkv.base.names import check_name
from shardkv.control.shards.meta_txn import MetaTxnBuilder
from shardkv.errors import InvalidArgument
from shardkv.public import public
from shardkv.topology.documents import USERS
from shardkv.topology.users import ANONYMOUS, CLUSTER_RIGHTS, DATA_RIGHTS, Credential, Grant, UserDocument
from shardkv.topology.view import Topology
from shardkv.wire.messages import MetaTxn

GRANTS_MAX = 256
PREFIX_BYTES_MAX = 1024


@public("shardkv.admin")
class User(msgspec.Struct, frozen=True):
    """A user, without its secrets."""

    name: str
    """The name with which it logs in."""
    grants: list[Grant]
    """The user's rights."""
    credentials: list[str]
    """`token` or `password` for each valid credential, the newest first."""


def describe_users(topology: Topology) -> list[User]:
    return [
        User(name, [*user.grants], [credential.kind for credential in user.credentials])
        for name, user in sorted(topology.users.items())
    ]


def add_user(topology: Topology, *, name: str, credential: Credential) -> MetaTxn:
    _check_has_password(check_name(name, "user"))
    if name in topology.users:
        hint = f"`shardkv user rotate {name}` changes its password."
        raise InvalidArgument(f"User {name!r} already exists.", hint=hint)
    return _store(topology, name, UserDocument(name, (credential,)))


def remove_user(topology: Topology, *, name: str) -> MetaTxn:
    return _store(topology, _find(topology, name).name, None)


def rotate_user(topology: Topology, *, name: str, credential: Credential | None) -> MetaTxn:
    """Keep only the newest credential, and add another one if it is given."""
    _check_has_password(name)
    user = _find(topology, name)
    added = () if credential is None else (credential,)
    return _store(topology, name, replace(user, credentials=added + user.credentials[:1]))


def grant(topology: Topology, *, name: str, right: str, keyspace: str | None, prefix: bytes) -> MetaTxn:
    user = _find(topology, name)
    grants = tuple(dict.fromkeys((*user.grants, _to_grant(right, keyspace, prefix))))
    if len(grants) > GRANTS_MAX:
        raise InvalidArgument(f"A user can have at most {GRANTS_MAX} grants.", hint="Grant a shorter prefix instead.")
    return _store(topology, name, replace(user, grants=grants))


def revoke(topology: Topology, *, name: str, right: str, keyspace: str | None, prefix: bytes) -> MetaTxn:
    """Remove one grant. A missing one is an error, or a typing mistake would leave the right in place unnoticed."""
    user, revoked = _find(topology, name), _to_grant(right, keyspace, prefix)
    if revoked not in user.grants:
        raise InvalidArgument(
            f"User {name!r} has no such grant.",
            hint="Pass the right, keyspace and prefix as in `shardkv user list`.",
            detail={"missing": True},
        )
    user = replace(user, grants=tuple(one for one in user.grants if one != revoked))
    return _store(topology, name, user if user.grants or name != ANONYMOUS else None)


def _to_grant(right: str, keyspace: str | None, prefix: bytes) -> Grant:
    if right in CLUSTER_RIGHTS:
        if keyspace is not None or prefix:
            raise InvalidArgument(f"The right {right!r} covers the whole cluster.", hint="Omit keyspace and prefix.")
        return Grant(right)
    if right not in DATA_RIGHTS:
        raise InvalidArgument(f"Unknown right {right[:60]!r}. Valid: {', '.join(DATA_RIGHTS + CLUSTER_RIGHTS)}.")
    if len(prefix) > PREFIX_BYTES_MAX:
        raise InvalidArgument(f"The prefix of a grant can have at most {PREFIX_BYTES_MAX} bytes.")
    return Grant(right, "default" if keyspace is None else check_name(keyspace, "keyspace"), prefix)


def _check_has_password(name: str) -> None:
    if name == ANONYMOUS:
        raise InvalidArgument(
            f"{name!r} stands for clients that do not log in, so it has no password.", hint="Just grant rights to it."
        )


def _find(topology: Topology, name: str) -> UserDocument:
    if name not in topology.users and name != ANONYMOUS:
        hint = "See `shardkv user list`."
        raise InvalidArgument(f"There is no user {name[:100]!r}.", hint=hint, detail={"missing": True})
    return topology.users.get(name) or UserDocument(name)


def _store(topology: Topology, name: str, user: UserDocument | None) -> MetaTxn:
    builder = MetaTxnBuilder(topology)
    if user is None:
        builder.delete(f"{USERS}{name}")
    else:
        builder.put(f"{USERS}{name}", user)
    return builder.txn()
