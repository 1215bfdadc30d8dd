"""`Locator`: how another process reaches the keyspace of a client.

Invariant: its pickle has no login and no secret.
"""

import socket
from dataclasses import dataclass, field
from typing import Any

from shardkv.limits import DEFAULT_LIMITS, Limits
from shardkv.wire.hello import Identity

BondFields = tuple[str | None, bool, str | None]
"""`cluster_id`, `stays` and the folder of a `ClusterBond`."""


@dataclass(frozen=True)
class Locator:
    addresses: str
    keyspace: str
    ca_file: str | None
    """The file of the trusted CAs. None: no TLS. Empty: the CAs of the system."""
    timeout_s: float
    direct: bool
    limits: Limits = field(default=DEFAULT_LIMITS, repr=False)
    identity: Identity | None = field(default=None, repr=False, compare=False)
    """The identity of the client. It is not pickled."""
    machine: str = field(default="", repr=False, compare=False)
    """The name of the host that has first pickled it."""
    pickled_bond: BondFields = field(default=(None, False, None), repr=False, compare=False)

    @property
    def bond_fields(self) -> BondFields:
        """What keeps the workers in the cluster of the client."""
        if self.identity is None or (bond := self.identity.bond) is None:
            return self.pickled_bond
        return bond.cluster_id, bond.stays, None if bond.folder is None else str(bond.folder.path)

    def __reduce__(self) -> tuple[Any, ...]:
        limits = () if self.limits == DEFAULT_LIMITS else (self.limits,)
        arguments = (self.addresses, self.keyspace, self.ca_file, self.timeout_s, self.direct, *limits)
        return Locator, arguments, {"machine": self.machine or socket.gethostname(), "pickled_bond": self.bond_fields}

    def __dask_tokenize__(self) -> object:
        """Dask names a task by the fields of its dataclasses. It would hash the login, and fail on the TLS context."""
        return self.__reduce__()[1]
