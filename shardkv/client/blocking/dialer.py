"""`Dialer`: opens a blocking connection to whichever router answers first, for `Client`, its watches and `Admin`.

Attempts run in the calling thread while each ends quickly. Once one has met silence, they overlap, each in a thread of
its own: see `shardkv.transport.staggered_connect`.

Invariant: of the connections that the attempts open, one is returned and all others are closed.
"""

import itertools
import logging
import random
import time
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from shardkv.client.blocking import threads
from shardkv.client.blocking.connection import BlockingConnection, reason_of
from shardkv.client.core.cluster_bond import Answers, ClusterBond
from shardkv.client.core.connecting import REFUSED_S, closed_error, no_router_error, nothing_runs, nothing_runs_error
from shardkv.client.core.retries import CONNECT_NEEDS_S, pause_s
from shardkv.errors import DeadlineExceeded, ShardKVError
from shardkv.limits import Limits
from shardkv.transport.address import Address, format_address
from shardkv.transport.staggered_connect import ATTEMPT_TIMEOUT_S, HURRIED_S, overlap_after_s
from shardkv.wire.hello import Identity, TlsError
from shardkv.wire.messages import Hello

log = logging.getLogger("shardkv.client.connection_pool")

ALONE_TIMEOUT_S = 0.5
"""Timeout of an attempt in the calling thread, but at most half of the remaining time."""
AVOID_SILENT_ROUTER_S = 10.0
"""Time for which a silent router is tried last."""


class Dialer:
    """The routers of one client. Threads share it. `patient`: wait for a silent router although there is another."""

    def __init__(
        self, addresses: Sequence[Address], *, me: Identity, keyspace: str, limits: Limits, patient: bool = False
    ) -> None:
        self.addresses = list(addresses)
        self.bond: ClusterBond = me.bond or ClusterBond()
        self.me = replace(me, has_other_routers=len(self.addresses) > 1, bond=self.bond)
        self.keyspace = keyspace
        self.limits = limits
        self.patient = patient
        self.closed = False
        self.has_connected = False
        self._has_several_routers = len(self.addresses) > 1
        self._avoided: dict[Address, float] = {}
        """For each silent router, the time (monotonic) until which it is tried last."""
        self._next_address = itertools.count(random.randrange(len(self.addresses)))

    def connect(self, timeout_s: float, deadline: float) -> BlockingConnection:
        """Open a connection before `deadline` (monotonic). `timeout_s`: the timeout of the call, for error messages.

        Raises ClientClosed, the error of a router that rejects the client, or RouterUnavailable. The cause of that is
        None if all routers were silent.
        """
        search = _Search(self, deadline)
        try:
            connection = search.run(timeout_s)
        finally:
            search.end()
        self.has_connected = True
        self._has_several_routers |= connection.shares_port
        connection.replaceable = self._has_several_routers and not self.patient
        return connection

    def avoid(self, address: Address) -> None:
        """Try a silent router last for a while."""
        self._avoided[address] = time.monotonic() + AVOID_SILENT_ROUTER_S

    def addresses_by_preference(self) -> list[Address]:
        """Return all addresses in round-robin order, with silent routers last."""
        if self.bond.folder is not None:
            self.addresses = self.bond.folder.addresses(self.addresses)
        first_index, now = next(self._next_address) % len(self.addresses), time.monotonic()
        rotated = self.addresses[first_index:] + self.addresses[:first_index]
        return sorted(rotated, key=lambda address: self._avoided.get(address, 0.0) > now)


class _Ended(NamedTuple):
    """The end of an attempt."""

    address: Address
    result: BlockingConnection | Exception
    timed_out: bool


class _Search:
    """The attempts of one `connect`."""

    def __init__(self, dialer: Dialer, deadline: float) -> None:
        self._dialer = dialer
        self._deadline = deadline
        self._started = time.monotonic()
        self._ended: threads.Handover[_Ended] = threads.Handover()
        self._overlaps = False
        self._is_over = False
        self._logins: list[Address] = []
        """The attempts that are past the hello. No further one starts beside them: a login costs the router time."""
        self._failures: dict[Address, _Ended] = {}
        """The last failure of each address."""
        self._answers: Answers = dict.fromkeys(dialer.addresses)

    def run(self, timeout_s: float) -> BlockingConnection:
        """Try all addresses in rounds, with pauses between, until one answers or the deadline passes."""
        for number in itertools.count():
            round_started = time.monotonic()
            for address in self._dialer.addresses_by_preference():
                self._start(address)
                if connection := self._wait(overlap_after_s(time.monotonic() - self._started), until_end_of=address):
                    return connection
            if self._finds_nothing_running() and time.monotonic() >= self._started + REFUSED_S:
                raise nothing_runs_error(self._dialer.addresses, self._dialer.bond.folder)
            left_s = self._deadline - time.monotonic()
            pause = pause_s(number, random.random(), left_s=left_s, needed_s=CONNECT_NEEDS_S)
            if pause is None:
                break
            log.info("connect_retry attempt=%d reasons=%s", number + 1, self._reasons())
            if connection := self._wait(round_started + pause - time.monotonic()):
                return connection
        raise no_router_error(self._reasons(), timeout_s) from self._refusal()

    def end(self) -> None:
        """Close the connections that came too late."""
        self._is_over = True
        while late := self._ended.get(0):
            if isinstance(late.result, BlockingConnection):
                late.result.close()

    def _start(self, address: Address) -> None:
        if self._dialer.closed:
            raise closed_error()
        now = time.monotonic()
        if not self._overlaps:
            self._attempt(address, now + min(ALONE_TIMEOUT_S, (self._deadline - now) / 2))
            return
        deadline = min(self._deadline, now + max(ATTEMPT_TIMEOUT_S, now - self._started))
        try:
            threads.start_thread(partial(self._attempt, address, deadline))
        except RuntimeError:
            self._attempt(address, deadline)

    def _attempt(self, address: Address, deadline: float) -> None:
        dialer, is_greeted = self._dialer, False
        has_answered = False

        def on_hello(hello: Hello) -> None:
            nonlocal is_greeted, has_answered
            has_answered = True
            dialer.bond.check(address, hello, self._answers)
            if self._is_over:
                raise ConnectionAbortedError("another router was faster")
            is_greeted = True
            self._logins.append(address)

        is_hurried = self._overlaps and self._deadline - time.monotonic() < HURRIED_S
        result: BlockingConnection | Exception
        try:
            result = BlockingConnection.open(
                address,
                me=replace(dialer.me, is_hurried=True) if is_hurried else dialer.me,
                keyspace=dialer.keyspace,
                limits=dialer.limits,
                deadline=deadline,
                on_hello=on_hello,
                is_wanted=lambda: not self._is_over,
            )
            self._enter(result)
        except (OSError, ShardKVError) as error:
            result = error
        if not has_answered:
            self._answers[address] = None
        if is_greeted:
            self._logins.remove(address)
        timed_out = isinstance(result, TimeoutError | DeadlineExceeded) or time.monotonic() >= deadline
        self._ended.put(_Ended(address, result, timed_out))
        if self._is_over:
            self.end()

    def _enter(self, connection: BlockingConnection) -> None:
        try:
            self._dialer.bond.enter(connection.address, connection.hello, self._answers)
        except BaseException:
            connection.close()
            raise

    def _wait(self, seconds: float, *, until_end_of: Address | None = None) -> BlockingConnection | None:
        """Return the first connection that an attempt opens. None: it is time for the next attempt."""
        until = time.monotonic() + seconds
        while True:
            ended = self._ended.get(min(until, self._deadline) - time.monotonic())
            if ended is None:
                if not self._logins or time.monotonic() >= self._deadline:
                    return None
                until = time.monotonic() + overlap_after_s(0)
                continue
            if isinstance(ended.result, BlockingConnection):
                return ended.result
            self._note_failure(ended, ended.result)
            if ended.address == until_end_of:
                return None

    def _note_failure(self, ended: _Ended, error: Exception) -> None:
        """Raise the error if no other attempt can succeed."""
        if not ended.timed_out or ended.address not in self._failures:  # the last attempts have hardly any time
            self._failures[ended.address] = ended
        if ended.timed_out:
            self._overlaps = True
            self._dialer.avoid(ended.address)
        if isinstance(error, TlsError):
            unverified = {each.address for each in self._failures.values() if isinstance(each.result, TlsError)}
            if unverified.issuperset(self._dialer.addresses):
                raise error
            self._dialer.bond.warn_once(ended.address, error.message)  # another cluster usually has another CA
        elif isinstance(error, ShardKVError) and not error.retriable and not isinstance(error, DeadlineExceeded):
            raise error

    def _refusal(self) -> Exception | None:
        """Return the error of an attempt that did not just time out."""
        errors = [each.result for each in self._failures.values() if not each.timed_out]
        return next((error for error in errors if isinstance(error, Exception)), None)

    def _finds_nothing_running(self) -> bool:
        failures = [self._failures.get(address) for address in self._dialer.addresses]
        return not (self._dialer.has_connected or self._overlaps) and all(
            each is not None and isinstance(each.result, OSError) and nothing_runs(each.address, each.result)
            for each in failures
        )

    def _reasons(self) -> dict[str, str]:
        reasons = {format_address(*address): "timed out" for address in self._dialer.addresses}
        for address, error, _ in self._failures.values():
            if isinstance(error, OSError):
                reasons[format_address(*address)] = reason_of(error)
            elif isinstance(error, ShardKVError):
                reasons[format_address(*address)] = error.message.rstrip(".")
        return reasons
