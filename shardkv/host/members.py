"""Lists, moves and replaces the members of etcd.

The list comes from the peer port, where etcd's own members fetch it. Unlike the client port, that port also answers
before a majority has started.
"""

import http.client
import itertools
import re
import ssl
import time
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from email.utils import parsedate_to_datetime
from pathlib import Path
from urllib.parse import urlsplit

import msgspec

from shardkv.errors import InvalidArgument, UnavailableError
from shardkv.host.layout import ETCD_PEER_PORT, ETCD_PORT, PEERS_FILE, HostRecord, parse_host, url_of
from shardkv.servers.metadata.peers_file import read_peers
from shardkv.transport.address import parse_address

TIMEOUT_S = 5.0
CHANGE_TIMEOUT_S = 40.0
"""etcd refuses a change of its members until they have been connected for some seconds."""
RETRY_S = 0.5
_EXPIRED = 10
"""X509_V_ERR_CERT_HAS_EXPIRED of OpenSSL."""
_FAILURES = (OSError, http.client.HTTPException, msgspec.MsgspecError)


class Member(msgspec.Struct, frozen=True):
    id: int
    peer_urls: list[str] = msgspec.field(name="peerURLs")
    name: str = ""
    """Empty if it was added later, and has not started yet."""
    client_urls: list[str] = msgspec.field(name="clientURLs", default_factory=list)
    """Empty until it has been part of a majority."""

    @property
    def address(self) -> str:
        return parse_host(urlsplit(self.peer_urls[0]).hostname or "")


class FounderSurvey(msgspec.Struct, frozen=True):
    """What the founders have answered."""

    members: list[Member] = []
    """Empty if none has answered."""
    clocks: dict[str, float] = {}
    """For each address that answered: seconds that its clock is at least ahead (positive) or behind (negative)."""
    version: tuple[int, ...] = ()
    """As from `Members.cluster_version`."""


def founder_addresses(host: HostRecord) -> list[str]:
    """Return where the founders may be: as recorded, and as the processes of this machine have learned since."""
    learned = [parse_address(address)[0] for address in read_peers(PEERS_FILE)] if host.node else []
    return [*dict.fromkeys([*host.founders, *learned])]


class Members:
    """A client of etcd, with the credentials in `directory`. Raises InvalidArgument if they are unusable."""

    def __init__(self, directory: Path) -> None:
        try:
            self._context = ssl.create_default_context(cafile=directory / "etcd-ca.pem")
            self._context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
            self._context.load_cert_chain(directory / "etcd-cert.pem", directory / "etcd-key.pem")
        except OSError as error:
            raise InvalidArgument(
                f"The certificate of this machine for etcd is damaged: {error}.",
                hint="Delete /etc/shardkv/etcd-*.pem, and repeat the command with --join FILE.",
            ) from None

    def survey(self, addresses: Iterable[str]) -> FounderSurvey:
        """Ask these machines, and the members that they name.

        Raises InvalidArgument if one is in another cluster, unless the others know that no member has its address.
        """
        answers: dict[str, FounderSurvey] = {}
        foreign: dict[str, InvalidArgument] = {}

        def ask(address: str) -> FounderSurvey:
            try:
                return self._ask(address)
            except InvalidArgument as error:
                foreign[address] = error
                return FounderSurvey()

        while new := [address for address in dict.fromkeys(addresses) if address not in answers]:
            with ThreadPoolExecutor(len(new)) as pool:
                answers.update(zip(new, pool.map(ask, new), strict=True))
            addresses = [member.address for answer in answers.values() for member in answer.members]
        lists = [answer.members for answer in answers.values() if answer.members]
        clocks = {address: skew for answer in answers.values() for address, skew in answer.clocks.items()}
        members = max(lists, key=lists.count) if lists else []
        for address in [member.address for member in members] or answers:
            if address in foreign:
                raise foreign[address]
        return FounderSurvey(members, clocks, self.cluster_version(clocks))

    def _ask(self, address: str) -> FounderSurvey:
        before = time.time()
        try:
            body, date = self._request(address, ETCD_PEER_PORT, "/members")
            members = msgspec.json.decode(body, type=list[Member])
        except ssl.SSLCertVerificationError as error:
            if error.verify_code == _EXPIRED:
                raise InvalidArgument(
                    f"The certificate of etcd on {address} has expired, unless the clock of this machine is wrong.",
                    hint="Run `shardkv host renew-certificates --join cluster.join` on each machine.",
                ) from None
            raise InvalidArgument(
                f"{address} runs an etcd whose certificate is not valid for this cluster: {error.verify_message}.",
                hint="If it is already set up, pass its cluster's join file with --join. Otherwise, check the clocks.",
            ) from None
        except _FAILURES:
            return FounderSurvey()
        there = parsedate_to_datetime(date).timestamp() if date else before  # rounded down to seconds
        return FounderSurvey(members, {address: max(there - time.time(), 0) + min(there + 1 - before, 0)})

    def cluster_version(self, addresses: Iterable[str]) -> tuple[int, ...]:
        """Return the major and minor version that the members have agreed on; empty if none reports one."""
        for address in addresses:
            with suppress(*_FAILURES):
                body, _ = self._request(address, ETCD_PEER_PORT, "/version")
                if found := re.search(rb'"etcdcluster": ?"(\d+)\.(\d+)', body):
                    return tuple(map(int, found.groups()))
        return ()

    def replace(self, others: Sequence[str], old_id: int | None, address: str) -> None:
        """Remove a member, then add one at `address`, unless that was done before. Raises UnavailableError."""
        end, problem = time.monotonic() + CHANGE_TIMEOUT_S, "it does not answer"
        for other in itertools.cycle(others):
            members = self._ask(other).members
            try:
                if any(member.id == old_id for member in members):
                    self._request(other, ETCD_PORT, "/v3/cluster/member/remove", {"ID": str(old_id)})
                elif any(member.address == address for member in members):
                    return
                elif members:
                    urls = [url_of(address, ETCD_PEER_PORT)]
                    self._request(other, ETCD_PORT, "/v3/cluster/member/add", {"peerURLs": urls})
            except _FAILURES as error:
                problem = str(error)
            if time.monotonic() > end:
                break
            time.sleep(RETRY_S)
        raise UnavailableError(
            f"etcd did not accept the new member: {problem}.",
            hint="Make sure that all other machines with etcd run, and repeat this command.",
        )

    def move(self, founders: Sequence[str], id: int, address: str) -> None:
        """Give a member a new address. It keeps its data and its vote. Raises UnavailableError."""
        change, problem = {"ID": str(id), "peerURLs": [url_of(address, ETCD_PEER_PORT)]}, "it does not answer"
        for founder in founders:
            try:
                self._request(founder, ETCD_PORT, "/v3/cluster/member/update", change)
            except _FAILURES as error:
                problem = str(error)
            else:
                return
        raise UnavailableError(
            f"etcd did not accept the new address: {problem}.",
            hint="Make sure that all other machines with etcd run, and repeat this command.",
        )

    def _request(self, address: str, port: int, path: str, body: object = None) -> tuple[bytes, str | None]:
        """Return the body and the date of the response."""
        with closing(http.client.HTTPSConnection(address, port, timeout=TIMEOUT_S, context=self._context)) as server:
            server.request("POST" if body else "GET", path, msgspec.json.encode(body) if body else None)
            response = server.getresponse()
            if response.status != http.client.OK:
                raise http.client.HTTPException(response.read(300).decode(errors="replace").strip())
            return response.read(), response.getheader("Date")
