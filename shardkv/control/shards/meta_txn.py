"""`MetaTxnBuilder`, which builds a transaction on the metadata store from one view of the topology.

Invariant: every key that a transaction writes or depends on is compared with the view. It is therefore applied at most
once, even if it is sent twice, too late, or by two controllers. If its outcome is unknown, sending it again resolves
it.
"""

from collections.abc import Collection

import msgspec

from shardkv.control.shards.replicas import check_members
from shardkv.topology.documents import SHARDS, ShardDocument, decode_document, encode_document
from shardkv.topology.view import Topology
from shardkv.wire.messages import MetaCompare, MetaPut, MetaTxn

FULL_COMPARES = 100
FULL_BYTES = 1024 * 1024
"""By default, etcd accepts 128 compares and 1.5 MiB. The rest is for the step that fills a transaction, and for what
the leader and admin commands add to it."""


class MetaTxnBuilder:
    """Collects the puts and compares of one transaction."""

    def __init__(self, topology: Topology) -> None:
        self.topology = topology
        self._compares: dict[str, int] = {}
        self._puts: dict[str, bytes | None] = {}

    def require_unchanged(self, *keys: str) -> None:
        """Apply the transaction only if these keys are unchanged since the view."""
        for key in keys:
            self._compares[key] = self.topology.revision_of(key)

    def put(self, key: str, document: msgspec.Struct) -> None:
        self.require_unchanged(key)
        self._puts[key] = encode_document(document)

    def written(self, key: str) -> msgspec.Struct | None:
        """Return the document that this transaction puts under a key, if any."""
        value = self._puts.get(key)
        return decode_document(key, value) if value is not None else None

    def delete(self, key: str) -> None:
        self.require_unchanged(key)
        self._puts[key] = None

    def put_shard(self, shard: ShardDocument, synced: Collection[str] = (), lost: str = "") -> None:
        """Put a shard's next document. `synced` and `lost` justify a change of members; see `check_members`."""
        before = self.topology.shards.get(shard.id)
        if before is not None and (before.node, before.replicas) != (shard.node, shard.replicas):
            check_members(before, shard, synced, lost)
        self.put(f"{SHARDS}{shard.id}", shard)

    @property
    def is_full(self) -> bool:
        """Whether further steps must go into another transaction."""
        return len(self._compares) >= FULL_COMPARES or sum(map(len, filter(None, self._puts.values()))) >= FULL_BYTES

    def __bool__(self) -> bool:
        """Whether there is anything to write."""
        return bool(self._puts)

    def __len__(self) -> int:
        return len(self._puts)

    def txn(self) -> MetaTxn:
        return MetaTxn(
            [MetaCompare(key, revision) for key, revision in self._compares.items()],
            [MetaPut(key, value) for key, value in self._puts.items()],
        )
