"""The document of a user, under `users/<name>` in the metadata store.

`shardkv.transport.security.access` says what its grants allow.
"""

import msgspec

from shardkv.public import public

ANONYMOUS = "anonymous"
"""The user whose grants apply to clients that do not log in."""
DATA_RIGHTS = ("read", "write")
CLUSTER_RIGHTS = ("monitor", "backup", "admin")


@public("shardkv.admin")
class Grant(msgspec.Struct, frozen=True, omit_defaults=True):
    """A right of a user. `read` and `write` cover the keys of `keyspace` that start with `prefix`."""

    right: str
    """read, write, monitor, backup or admin."""
    keyspace: str = ""
    """For `read` and `write`: the name of the keyspace. Empty for the other rights."""
    prefix: bytes = b""
    """For `read` and `write`: the prefix of the keys; empty for all keys."""


class Credential(msgspec.Struct, frozen=True, omit_defaults=True):
    """The hash of a token or password; see `shardkv.transport.security.credentials`."""

    kind: str
    """`token` or `password`."""
    digest: bytes
    salt: bytes = b""

    def __repr__(self) -> str:
        return f"<Credential: {self.kind}>"


class UserDocument(msgspec.Struct, frozen=True, omit_defaults=True):
    name: str
    credentials: tuple[Credential, ...] = ()
    """The newest first. There are two during a rotation."""
    grants: tuple[Grant, ...] = ()
