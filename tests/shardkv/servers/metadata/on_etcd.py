"""Metadata stores, services and clients on a real etcd."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from shardkv.servers.metadata.client import MetaClient
from shardkv.servers.metadata.etcd import EtcdStore
from shardkv.servers.metadata.store import MetaStore, parse_store
from shardkv.topology.documents import RouterDocument, encode_document
from shardkv.topology.view import Topology
from shardkv.wire.hello import Identity
from shardkv.wire.messages import MetaPut
from tests.shardkv.servers.metadata.world import MetaWorld


@asynccontextmanager
async def open_at(endpoints: str, name: str) -> AsyncIterator[EtcdStore]:
    choice = parse_store(f"etcd://{endpoints}/{name}")
    store = EtcdStore(choice.endpoints, choice.name)
    try:
        yield store
    finally:
        await store.aclose()


class EtcdMetaWorld(MetaWorld):
    def __init__(self, endpoints: str, name: str) -> None:
        super().__init__(Path())
        self._choice = parse_store(f"etcd://{endpoints}/{name}")

    def open_store(self) -> MetaStore:
        return EtcdStore(self._choice.endpoints, self._choice.name)


@asynccontextmanager
async def metas(endpoints: str, name: str, count: int) -> AsyncIterator[list[MetaWorld]]:
    """So many metadata services on one etcd; those that were stopped meanwhile stay so."""
    worlds: list[MetaWorld] = [EtcdMetaWorld(endpoints, name) for _ in range(count)]
    try:
        for world in worlds:
            await world.start()
        yield worlds
    finally:
        for world in worlds:
            if world.running:
                await world.stop()


def client_of(*worlds: MetaWorld) -> MetaClient:
    client = MetaClient([world.address for world in worlds], me=lambda: Identity("node", "node-1"))
    client.start()
    return client


def router(number: int) -> MetaPut:
    document = RouterDocument("router-1", f"127.0.0.1:{number}", number)
    return MetaPut("routers/router-1", encode_document(document))


def pid(view: Topology) -> int:
    return view.routers["router-1"].pid if view.routers else 0
