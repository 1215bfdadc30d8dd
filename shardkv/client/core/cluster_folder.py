"""`ClusterFolder`: recognizes the cluster of a data directory. Its port proves nothing: most projects use the default.

It reads only what the clusters of all releases store, and does so for each connection, since a new cluster may have
been created there.
"""

import shlex
from contextlib import suppress
from pathlib import Path

import msgspec

from shardkv.base.paths import SOCKET_FOLDER_PREFIX, expand_home, socket_folder_name
from shardkv.base.this_machine import start_hint
from shardkv.client.core.arguments import address_in
from shardkv.errors import ClusterMismatch, ShardKVError
from shardkv.transport.address import Address, is_socket, parse_address
from shardkv.wire.messages import Hello
lazy from shardkv.base.data_directory import is_locked


class _NodeFile(msgspec.Struct):
    """The field needed here from a node's `node.json`."""

    cluster_id: str | None


class ClusterFolder:
    def __init__(self, data_dir: str) -> None:
        self.path = Path(expand_home(data_dir)).resolve()

    def addresses(self, known: list[Address]) -> list[Address]:
        """Return where its routers listen now. `known`: where they did before."""
        if is_socket(known[0][0]):  # the status page has these from the cluster
            return known
        with suppress(ShardKVError):  # it is just being deleted or created
            if address := address_in(self.path):
                return [parse_address(address)]
        return known

    @property
    def start_command(self) -> str:
        return f"shardkv cluster up --data-dir {shlex.quote(str(self.path))}"

    def check(self, address: str, hello: Hello, used: str | None) -> None:
        """Raise ClusterMismatch if a router belongs to another folder's cluster. `used`: the client's, so far."""
        if ids := self.cluster_ids():
            has_other_id = hello.cluster_id not in ids
        elif used is not None:  # an adopted cluster outlives its folder
            has_other_id = hello.cluster_id != used
        else:
            has_other_id = not (self.path / "run").exists()
        if has_other_id or self._runs_elsewhere(hello):
            raise ClusterMismatch(
                f"The cluster in {self.path} is stopped. Another one ({hello.cluster_id}) answers at {address}.",
                hint=start_hint(f"Stop that one and run `{self.start_command}`, or add a free --port."),
                detail={"found": hello.cluster_id},
            )

    def cluster_ids(self) -> set[str]:
        """Return the clusters that the nodes have joined. An adoption leaves no node here."""
        ids = set()
        for path in self.path.glob("*/node.json"):
            with suppress(OSError, ValueError):  # one damaged node must not lock the clients out
                if cluster_id := msgspec.json.decode(path.read_bytes(), type=_NodeFile).cluster_id:
                    ids.add(cluster_id)
        return ids

    def _runs_elsewhere(self, hello: Hello) -> bool:
        """Return whether the router's socket is that of another folder. A copy of this one has the same id."""
        if hello.socket is None:
            return False
        sockets = Path(hello.socket).parent
        try:
            if sockets.samefile(self.path / "run"):
                return False
        except OSError:  # it runs in a container, which has other paths
            return False
        if sockets.name.startswith(SOCKET_FOLDER_PREFIX):
            # With a bind mount, that name can come from another path of this folder.
            return sockets.name != socket_folder_name(self.path) and not self._has_running_node()
        return sockets.name == "run"

    def _has_running_node(self) -> bool:
        return any(map(is_locked, self.path.glob("*/store/LOCK")))
