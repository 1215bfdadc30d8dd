"""A TCP proxy that misbehaves on command: cuts, half-open silence, one-way silence, slow and late links.

    hold()      takes nothing more from one side or both; what is under way arrives after `heal`
    mute()      takes everything and throws it away, and tells neither side when the other one closes: a half-open link
    lose_answers()  does so with what comes back on one connection; the others go on
    strand()    keeps what current connections send until `heal`, even after `cut_senders`; new connections work
    throttle()  lets bytes through at most so fast
    delay()     lets bytes through so much later
    cut()       resets all connections
    refuse()    does so with every new one as well
    heal()      ends all of it, and lets new connections through

A connection that lost bytes stays mute after `heal`, for a stream with a hole is worth nothing: whoever uses it has
to notice by himself. `cut()` ends it, `cut_mute()` no other.

A separate process forwards the bytes (proxy_process.py), so a test that is short of CPU does not stall its own links.
Any thread may give a command. It is in effect when the call returns.
"""

import asyncio
import atexit
import contextlib
import json
import os
import socket
import subprocess
import sys
import threading
from collections.abc import AsyncIterator
from typing import Any

from tests.worlds import proxy_process
from tests.worlds.proxy_process import Way


class _ProxyProcess:
    """The caller's side. The process starts with the first proxy, and ends when the caller does."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._channel = None
        self._requests = 0
        os.register_at_fork(after_in_child=self._disconnect)

    def call(self, index: int | None, command: str, *arguments: object) -> Any:
        with self._lock:
            if self._channel is None:
                self._start()
            self._requests += 1
            self._channel.write(json.dumps([self._requests, index, command, arguments]).encode() + b"\n")
            for line in self._channel:
                number, result = json.loads(line)
                if number == self._requests:  # a call that a test's timeout interrupted has left its reply
                    return result
        raise AssertionError("The process of the proxies has exited.")

    def _start(self) -> None:
        ours, theirs = socket.socketpair()
        command = [sys.executable, "-I", "-S", proxy_process.__file__]
        with ours, theirs:
            # Its own session keeps Ctrl-C away, after which tests still close their proxies.
            process = subprocess.Popen(command, stdin=theirs, stdout=subprocess.DEVNULL, start_new_session=True)
            self._channel = ours.makefile("rwb", buffering=0)
        atexit.register(process.wait)
        atexit.register(self._disconnect)

    def _disconnect(self) -> None:
        """Also runs in each fork of the caller, which must neither keep the process alive nor read its replies."""
        if self._channel is not None:
            self._channel.close()
        self._channel = None
        self._lock = threading.Lock()


_PROCESS = _ProxyProcess()


class Proxy:
    """Forwards 127.0.0.1:`port` to `target`. Use `fault_proxy`."""

    def __init__(self, target: tuple[str, int]) -> None:
        self._target = target
        self._index, self.port = _PROCESS.call(None, "open", *target)

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    @property
    def target(self) -> tuple[str, int]:
        return self._target

    @target.setter
    def target(self, target: tuple[str, int]) -> None:
        self._target = target
        self._call("redirect", *target)

    @property
    def connections(self) -> int:
        """Accepted so far."""
        return self._call("get", "connections")

    @property
    def bytes_passed(self) -> int:
        return self._call("get", "bytes_passed")

    def close(self) -> None:
        self._call("close")

    def hold(self, way: Way = Way.BOTH) -> None:
        self._call("hold", way.value)

    def mute(self) -> None:
        self._call("mute")

    def lose_answers(self, chance: float) -> None:
        """`chance` in [0, 1) says which connection; none when there is none."""
        self._call("lose_answers", chance)

    def lose_all_answers(self) -> None:
        self._call("lose_all_answers")

    def strand(self) -> None:
        self._call("strand")

    def cut_senders(self) -> None:
        """Reset the near end of stranded connections. The target does not notice."""
        self._call("cut_senders")

    def throttle(self, bytes_per_s: float) -> None:
        self._call("throttle", bytes_per_s)

    def delay(self, seconds: float) -> None:
        self._call("delay", seconds)

    def refuse(self) -> None:
        self._call("refuse")

    def cut(self) -> None:
        self._call("cut")

    def cut_mute(self) -> None:
        self._call("cut_mute")

    def heal(self) -> None:
        self._call("heal")

    def _call(self, command: str, *arguments: object) -> Any:
        return _PROCESS.call(self._index, command, *arguments)


@contextlib.asynccontextmanager
async def fault_proxy(host: str, port: int) -> AsyncIterator[Proxy]:
    # The first proxy starts the process, which must not stall the servers on this loop.
    with contextlib.closing(await asyncio.to_thread(Proxy, (host, port))) as proxy:
        yield proxy
