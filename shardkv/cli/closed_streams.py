"""Stand-ins for standard streams that were closed when the process started, as by `>&-`. Python sets those to None."""

import io
import os
import sys
from typing import Any, NoReturn

from shardkv.errors import InvalidArgument


class ClosedStream(io.BufferedIOBase):
    """Refuses reads, and discards writes: output that is lost must not stop a command halfway."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self.lost_output = False

    def fileno(self) -> int:
        return self._descriptor

    def readable(self) -> bool:
        return True

    writable = readable

    def read(self, size: int | None = -1) -> NoReturn:
        raise InvalidArgument("Standard input is closed.", hint="Redirect it from a file or a pipe.")

    read1 = read

    def write(self, data: Any) -> int:
        self.lost_output |= len(data) > 0
        return len(data)


def replace_closed_streams() -> ClosedStream | None:
    """Replace the closed streams. Return the stand-in for standard output, if it needed one."""
    names = ("stdin", "stdout", "stderr")
    streams: dict[str, Any] = {name: ClosedStream(at) for at, name in enumerate(names) if getattr(sys, name) is None}
    if not streams:
        return None
    while (descriptor := os.open(os.devnull, os.O_RDWR)) <= 2:  # otherwise a socket or a file gets its number
        os.set_inheritable(descriptor, True)  # noqa: FBT003
    os.close(descriptor)
    for name, stream in streams.items():
        setattr(sys, name, io.TextIOWrapper(stream, "utf-8", "backslashreplace"))
    return streams.get("stdout")
