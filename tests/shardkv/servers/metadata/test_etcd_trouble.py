"""An etcd that is shared, full, emptied, restored, behind a forwarded port, or has a silent member."""

import asyncio
import os
import re
import shutil
import subprocess
from base64 import b64encode

import pytest

from shardkv.errors import InvalidArgument, MetadataUnavailable, OutcomeUnknown
from shardkv.servers.metadata import etcd_gateway
from shardkv.servers.metadata.store import Changes
from shardkv.wire.messages import MetaCompare, MetaEntry, MetaPut
from tests.shardkv.servers.metadata.on_etcd import client_of, metas, open_at, pid, router
from tests.shardkv.servers.metadata.stores import Followed, content, put
from tests.shardkv.servers.metadata.world import Follower
from tests.worlds.etcd import etcd_world
from tests.worlds.proxy import fault_proxy


async def status_of(meta):
    return (await meta.service._admin.handle({"verb": "status"}))["status"]


async def test_a_member_is_checked_where_it_is_configured(etcd):
    async with fault_proxy("127.0.0.1", etcd.clients[0]) as proxy, open_at(proxy.address, "forwarded") as store:
        assert [member.address for member in await store.members()] == [proxy.address]


async def test_the_revision_of_a_rejection_arrives_although_another_user_made_it(etcd):
    async with metas(etcd.endpoints, "shared", 1) as (meta,), open_at(etcd.endpoints, "other") as other:
        await put(other, "a", b"1")
        client = client_of(meta)
        reply = await client.txn([MetaCompare("cluster", 0)], [router(1)])
        assert not reply.applied
        assert await meta.service.view.reached(reply.revision, timeout_s=20)
        await client.close()


async def test_the_status_names_an_emptied_etcd_and_followers_keep_their_view(etcd):
    async with metas(etcd.endpoints, "emptied", 1) as (meta,):
        keys = {"key": b"shardkv/emptied/", "range_end": b"shardkv/emptied0"}
        etcd._post("/v3/kv/deleterange", {name: b64encode(key).decode() for name, key in keys.items()})
        status = await status_of(meta)
        assert "was emptied" in status.store_problem
        assert "shardkv meta rebuild" in status.advice[0]
        assert meta.service.topology.cluster is not None


async def test_catching_up_finds_a_change_that_a_running_read_has_missed(etcd):
    async with metas(etcd.endpoints, "overtaken", 1) as (meta,):
        service, read = meta.service, meta.service.store.read
        has_read, may_answer = asyncio.Event(), asyncio.Event()

        async def slow_read(prefix):
            found = await read(prefix)
            has_read.set()
            await may_answer.wait()
            return found

        service.store.read = slow_read
        earlier = asyncio.create_task(service.catch_up())
        await has_read.wait()
        change = await service.store.txn([], [router(1)])
        later = asyncio.create_task(service.catch_up())
        asyncio.get_running_loop().call_soon(may_answer.set)
        assert await earlier < change.revision <= await later


async def test_a_follower_does_not_combine_two_histories(etcd):
    async with metas(etcd.endpoints, "histories", 1) as (meta,):
        client, view = client_of(meta), meta.service.view
        follower = Follower(client)
        await client.txn([], [router(1)])
        await follower.until(lambda topology: pid(topology) == 1)
        meta.service.catch_up = lambda: asyncio.sleep(0, view.revision)
        other = MetaEntry(router(2).key, router(2).value, view.revision)
        view.take(Changes(view.revision + 1, [view.get("cluster"), other], whole=True))
        await follower.until(lambda topology: pid(topology) == 2)
        await follower.stop()
        await client.close()


async def test_a_full_etcd_is_named_and_leaves_the_outcome_unknown(tmp_path, monkeypatch):
    monkeypatch.setenv("ETCD_QUOTA_BACKEND_BYTES", "500000")
    with etcd_world(tmp_path) as etcd:
        async with metas(etcd.endpoints, "full", 1) as (meta,):
            for compares in [], [MetaCompare("a", 0)]:
                with pytest.raises(OutcomeUnknown, match="space exceeded"):
                    await meta.service.store.txn(compares, [MetaPut("a", bytes(600_000))])
            assert "NOSPACE" in " ".join((await status_of(meta)).advice)


@pytest.mark.long
@pytest.mark.skipif(not shutil.which("etcdctl"), reason="needs etcdctl")
@pytest.mark.parametrize("source", ["error", "status"])
async def test_the_advice_for_a_full_etcd_works(tmp_path, monkeypatch, source):
    monkeypatch.setenv("ETCD_QUOTA_BACKEND_BYTES", "1000000")
    with etcd_world(tmp_path) as etcd:
        async with metas(etcd.endpoints, "full", 1) as (meta,):
            with pytest.raises(OutcomeUnknown, match="space exceeded") as refused:
                for _ in range(1000):
                    await meta.service.store.txn([], [MetaPut("a", bytes(50_000))])
            advice = str(refused.value) if source == "error" else " ".join((await status_of(meta)).advice)
            commands = re.findall(r"`(etcdctl [^`]+)`", advice)
            environment = os.environ | {"ETCDCTL_ENDPOINTS": etcd.endpoints}
            script = " && ".join(commands)
            await asyncio.to_thread(subprocess.run, ["sh", "-c", script], env=environment, check=True)
            assert (await meta.service.store.txn([], [MetaPut("a", b"")])).applied


async def test_a_rebuild_is_written_in_pieces_and_unusable_until_the_last(etcd, monkeypatch):
    monkeypatch.setattr(etcd_gateway, "ONCE_TIMEOUT_S", 30.0)
    puts = [MetaPut("cluster", b"1"), *(MetaPut(f"k{number}", bytes(3000)) for number in range(700))]
    async with open_at(etcd.endpoints, "pieces") as store:
        with pytest.raises(InvalidArgument, match="max-request-bytes"):
            await store.restore(5, [puts[0], MetaPut("left over", b"1"), MetaPut("large", bytes(2_200_000))])
        with pytest.raises(MetadataUnavailable, match="has not finished"):
            await store.get("cluster")
        await store.restore(5, puts)
        assert await content(store) == {each.key: each.value for each in puts}


@pytest.mark.parametrize("arrived", [False, True])
async def test_a_compare_and_set_does_not_wait_for_a_silent_member(etcd, monkeypatch, arrived):
    monkeypatch.setattr(etcd_gateway, "NEXT_MEMBER_S", 0.05)
    monkeypatch.setattr("shardkv.servers.metadata.etcd.PROBE_S", 600)
    monkeypatch.setattr(etcd_gateway, "ONCE_TIMEOUT_S", 600)
    async with (
        asyncio.timeout(30),
        fault_proxy("127.0.0.1", etcd.clients[0]) as proxy,
        open_at(f"{proxy.address},{etcd.endpoints}", f"silent-{arrived}") as store,
    ):
        store._gateway.move_to_end(f"http://{etcd.endpoints}")
        followed, post, handled = Followed(store), store._gateway._post, asyncio.Event()
        await followed.until(lambda view: view.revision >= 0)

        async def silent(url, *request):
            if url.endswith(proxy.address):
                if arrived:
                    await post(f"http://{etcd.endpoints}", *request)
                handled.set()
                await asyncio.Event().wait()
            await handled.wait()
            return await post(url, *request)

        proxy.lose_answers(0.0)
        store._gateway._post = silent
        writing = store.txn([MetaCompare("a", 0)], [MetaPut("a", b"1")])
        if arrived:
            with pytest.raises(OutcomeUnknown):
                await writing
        else:
            assert (await writing).applied
        await followed.until(lambda view: view.get("a"))
        await followed.stop()


async def test_concurrent_transactions_on_many_documents_do_not_conflict(etcd, monkeypatch):
    monkeypatch.setattr(etcd_gateway, "ONCE_TIMEOUT_S", 30.0)
    async with open_at(etcd.endpoints, "wide") as store:
        groups = [[f"{node}/{number}" for number in range(128)] for node in range(4)]
        writes = (store.txn([MetaCompare(k, 0) for k in keys], [MetaPut(k, b"1") for k in keys]) for keys in groups)
        assert all(reply.applied for reply in await asyncio.gather(*writes))


async def test_a_watch_leaves_a_silent_member_as_soon_as_another_answers(etcd, monkeypatch):
    monkeypatch.setattr(etcd_gateway, "ATTEMPT_TIMEOUT_S", 600)
    async with (
        asyncio.timeout(30),
        fault_proxy("127.0.0.1", etcd.clients[0]) as proxy,
        open_at(f"{proxy.address},{etcd.endpoints}", "left") as store,
        open_at(etcd.endpoints, "left") as other,
    ):
        store._gateway.move_to_end(f"http://{etcd.endpoints}")
        followed = Followed(store)
        await followed.until(lambda view: view.revision >= 0)
        proxy.hold()
        revision = (await other.txn([], [MetaPut("key", b"value")])).revision
        await followed.until(lambda view: view.revision >= revision)
        await followed.stop()
