"""The methods of `Admin` for users. When a change returns, every process that answers enforces it."""

from typing import Any

from shardkv.admin.admin_connection import AdminConnection
from shardkv.client.core.arguments import to_column
from shardkv.client.core.connection_settings import Target, to_password
from shardkv.control.commands.users import User
from shardkv.errors import InvalidArgument, OutcomeUnknown
from shardkv.topology.users import DATA_RIGHTS
from shardkv.transport.security.credentials import new_credential, new_token
from shardkv.write_batch import Text


class UserCalls:
    """A part of `Admin`."""

    _connection: AdminConnection
    _target: Target

    def users(self) -> list[User]:
        """Return all users with their grants, sorted by name."""
        return self._connection.query("users", list[User])

    def add_user(self, name: str, *, password: str | None = None) -> str:
        """Add a user without rights, and return its password. Default: a new token, which cannot be read again."""
        return self._set_password("add_user", name, password)

    def remove_user(self, name: str) -> None:
        """Remove a user. Its open connections lose their rights."""
        self._change_user("remove_user", name=name)

    def rotate_user(self, name: str, *, password: str | None = None) -> str:
        """Give a user a new password, by default a token, and return it.

        The previous one stays valid until `finish_rotation`, or the next rotation.
        """
        return self._set_password("rotate_user", name, password)

    def finish_rotation(self, name: str) -> None:
        """Make the previous password of a user invalid, also on open connections."""
        self._change_user("rotate_user", name=name, credential=None)

    def grant(self, name: str, right: str, *, keyspace: str | None = None, prefix: Text | None = None) -> None:
        """Give a user a right: "read" or "write" on keys, or "monitor", "backup" or "admin" on the cluster.

        `keyspace`: by default that of the URL, or else "default". `prefix`: cover only the keys that start with it.
        Omit it for all keys: an empty one raises InvalidArgument.
        """
        keyspace = self._keyspace_of(right, keyspace)
        self._change_user("grant", name=name, right=right, keyspace=keyspace, prefix=_to_prefix(prefix))

    def revoke(self, name: str, right: str, *, keyspace: str | None = None, prefix: Text | None = None) -> None:
        """Undo the `grant` with the same arguments. Raises InvalidArgument if there was none."""
        keyspace = self._keyspace_of(right, keyspace)
        self._change_user("revoke", name=name, right=right, keyspace=keyspace, prefix=_to_prefix(prefix))

    def _keyspace_of(self, right: str, keyspace: str | None) -> str | None:
        return self._target.narrowed(keyspace) if right in DATA_RIGHTS else keyspace

    def _set_password(self, command: str, name: str, password: str | None) -> str:
        if password == "":
            raise InvalidArgument("The password is empty.", hint="Choose one, or let shardkv generate a token.")
        password = new_token() if password is None else password
        self._change_user(command, name=name, credential=new_credential(to_password(password)))
        return password

    def _change_user(self, command: str, **arguments: Any) -> None:
        try:
            self._connection.change(command, arguments, None, dict[str, Any])
        except OutcomeUnknown as error:
            raise OutcomeUnknown(error.message, hint="Check with `shardkv user list`.") from None


def _to_prefix(prefix: Text | None) -> bytes:
    if prefix is None:
        return b""
    if not (encoded := to_column([prefix], "prefix")[0]):
        raise InvalidArgument("The prefix is empty, which would mean all keys.", hint="If you mean that, omit it.")
    return encoded
