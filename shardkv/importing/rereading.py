"""`Rereadable`: a pipe whose start can be read twice."""

from typing import IO, BinaryIO


class Rereadable:
    """Copies what it reads to `spool`, until `rewind`. It then reads that copy, followed by the rest of the pipe."""

    def __init__(self, pipe: BinaryIO, spool: IO[bytes]) -> None:
        self._pipe = pipe
        self._spool = spool
        self._is_copying = True
        self._has_ended = False
        """A terminal would wait for more input after its end."""

    def read(self, size: int) -> bytes:
        data = b"" if self._is_copying else self._spool.read(size)
        if not data and not self._has_ended:
            data = self._pipe.read(size)
            self._has_ended = not data
            if self._is_copying:
                self._spool.write(data)
        return data

    def rewind(self) -> None:
        self._is_copying = False
        self._spool.seek(0)
