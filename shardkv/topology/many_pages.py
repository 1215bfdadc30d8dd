"""Divides a SCAN_MANY among the nodes, and joins their answers. Pure; routers and direct clients both use it.

hash    a range within one `{tag}` goes to its shard. Any other goes to all nodes, and their pages are merged.
range   a range goes to the shard in which its scan starts, and its page ends with that shard at the latest. So it does
        not depend on shards that it may never reach.

Invariant: each node gets its ranges in the order of the request, and answers at least its first. So the first range of
the request always gets a page.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import cast

from msgspec.structs import replace

from shardkv.errors import RemoteProtocolError
from shardkv.topology.bounds import clip
from shardkv.topology.coverage import with_epochs
from shardkv.topology.documents import ShardDocument
from shardkv.topology.pages import node_page_bytes, page_for
from shardkv.topology.view import KeyspaceView
from shardkv.wire.messages import Page
from shardkv.wire.scan_many import LimitedRange, ManyPages, ScanMany


@dataclass
class NodeRanges:
    """What one node is asked for; see `ScanMany`."""

    ranges: list[LimitedRange] = field(default_factory=list)
    places: list[int | None] = field(default_factory=list)
    shards: list[ShardDocument] = field(default_factory=list)


class DividedScans:
    """One SCAN_MANY. Send `request_for` each of the `parts`, and pass the answers to `join`, in the same order."""

    def __init__(self, view: KeyspaceView, request: ScanMany) -> None:
        self._request = request
        self.parts: dict[str, NodeRanges] = {}
        self._places: dict[int, int] = {}
        """By the id of a shard: its place in the part of its node."""
        self._sources: list[tuple[str, bytes | None] | None] = []
        """For each range: its node, and the end of its shard if it continues there. None: all nodes have it."""
        for limited in request.ranges:
            shards = view.shards_in(limited[0], limited[1])
            if len(shards) == 1:
                self._add_to_shard(shards[0], limited, None)
            elif view.partition == "hash":
                self._add_to_all(shards, limited)
            else:
                shard = shards[-1 if request.reverse else 0]
                start, stop = clip(shard, limited[0], limited[1])
                self._add_to_shard(shard, (start, stop, limited[2]), start if request.reverse else stop)

    def _place_of(self, shard: ShardDocument) -> int:
        if shard.id not in self._places:
            part = self.parts.setdefault(shard.node, NodeRanges())
            self._places[shard.id] = len(part.shards)
            part.shards.append(shard)
        return self._places[shard.id]

    def _add_to_shard(self, shard: ShardDocument, limited: LimitedRange, end: bytes | None) -> None:
        place = self._place_of(shard)
        part = self.parts[shard.node]
        part.ranges.append(limited)
        part.places.append(place)
        self._sources.append((shard.node, end))

    def _add_to_all(self, shards: list[ShardDocument], limited: LimitedRange) -> None:
        if len(self._places) < len(shards):
            for shard in shards:
                self._place_of(shard)
        for part in self.parts.values():
            part.ranges.append(limited)
            part.places.append(None)
        self._sources.append(None)

    def request_for(self, part: NodeRanges) -> ScanMany:
        whole_bytes = self._request.page_bytes
        page_bytes = min(whole_bytes, node_page_bytes(whole_bytes, len(self.parts)))
        shards = with_epochs(part.shards)
        return replace(self._request, ranges=part.ranges, page_bytes=page_bytes, shards=shards, places=part.places)

    def join(self, answers: Sequence[ManyPages]) -> Iterator[Page | None]:
        """Yield the page of each range, as `ManyPages` has them. Raises RemoteProtocolError."""
        request = self._request
        pages_of = {}
        for (node, part), answer in zip(self.parts.items(), answers, strict=True):
            if answer.shards != [shard.id for shard in part.shards] or not answer.answers(self.request_for(part)):
                raise RemoteProtocolError(f"Node {node} answered for other shards or ranges than it was queried for.")
            pages_of[node] = iter(answer.pages)
        size = 0
        for limited, source in zip(request.ranges, self._sources, strict=True):
            if source is None:
                page = self._merged(limited, [*map(next, pages_of.values())])
            elif (page := next(pages_of[source[0]])) is not None and page.frontier is None:
                page.frontier = source[1]
            is_first = not size
            if page is not None:
                size += sum(map(len, page.keys)) + sum(map(len, page.values or ()))
            # Each node may exceed its share with one large row. Together, they might not fit into a frame.
            yield page if is_first or size <= request.page_bytes else None

    def _merged(self, limited: LimitedRange, pages: list[Page | None]) -> Page | None:
        if not all(pages):
            return None
        return page_for(self._request.scan_of(limited), cast(list[Page], pages), self._request.page_bytes)
