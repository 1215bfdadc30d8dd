"""The state of each member of etcd, for the status of a cluster.

A member is checked at the configured endpoint that it answers at. Behind a forwarded port, the address that it
advertises may be unreachable; that is only used for members without such an endpoint.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from functools import partial

from shardkv.control.status.status import Process
from shardkv.errors import ShardKVError
from shardkv.servers.metadata.etcd_gateway import NO_SPACE_HINT, EtcdGateway, MemberReply, MembersReply, StatusReply

MEMBER_TIMEOUT_S = 1.0

CheckMajority = Callable[[str], Awaitable[None]]
"""Returns if the member at this URL is in contact with the majority."""


async def check_members(gateway: EtcdGateway, check_majority: CheckMajority) -> list[Process]:
    """Combine the member lists of all endpoints, since some may be down. If none answers, return the endpoints."""
    urls = gateway.urls
    replies = await asyncio.gather(*(_members_known_to(gateway, url) for url in urls))
    endpoints = {reply.header.member_id: url for url, reply in zip(urls, replies, strict=True) if reply.members}
    known = {member.id: member for reply in replies for member in reply.members}
    found = known.values() or [MemberReply(name=url.rpartition("://")[2], urls=[url]) for url in urls]
    checks = (_check_member(gateway, check_majority, member, endpoints.get(member.id, "")) for member in found)
    return sorted(await asyncio.gather(*checks), key=lambda member: (member.name, member.address))


async def _members_known_to(gateway: EtcdGateway, url: str) -> MembersReply:
    with contextlib.suppress(ShardKVError, TimeoutError):
        async with asyncio.timeout(MEMBER_TIMEOUT_S):
            return await gateway.request("/v3/cluster/member/list", {}, MembersReply, only=url)
    return MembersReply()


async def _check_member(
    gateway: EtcdGateway, check_majority: CheckMajority, member: MemberReply, endpoint: str
) -> Process:
    """Check that a member accepts writes. `endpoint`: where it has just answered, if it has."""
    url = endpoint or (member.urls[0] if member.urls else "")
    address = url.rpartition("://")[2] or ", ".join(member.peers)
    # Not the endpoint, which may be a forwarded port on another machine.
    host = member.peers[0].rpartition("://")[2].rpartition(":")[0].strip("[]") if member.peers else ""
    result = partial(Process, member.name or "etcd", "etcd", address, host=host, is_learner=member.is_learner)
    if not url:
        return result("not answering", "It has not started yet.")
    try:
        async with asyncio.timeout(MEMBER_TIMEOUT_S):
            status = await gateway.request("/v3/maintenance/status", {}, StatusReply, only=url)
            result = partial(result, version=status.version, alarm=_alarm(status))
            await check_majority(url)
    except TimeoutError:
        if endpoint:
            return result("no majority", "It waits for more than half of the members.")
        return result("not answering", f"It did not answer within {MEMBER_TIMEOUT_S:g} s.")
    except ShardKVError as error:
        return result("not answering", error.message)
    return result("serving")


def _alarm(status: StatusReply) -> str:
    errors = " ".join(status.errors)
    if "NOSPACE" in errors:
        hint = NO_SPACE_HINT.format(revision=status.header.revision)
        return f"etcd is full (alarm NOSPACE) and refuses writes. {hint}"
    if "CORRUPT" in errors:
        return "etcd has found damaged data (alarm CORRUPT). Replace the member that `etcdctl alarm list` names."
    return ""
