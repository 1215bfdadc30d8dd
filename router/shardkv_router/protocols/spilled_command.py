"""`SpilledCommand`: the start of a Redis or JSON command that arrives slowly, in a file instead of in memory."""

from shardkv.base.spill import SpillFile


class SpilledCommand:
    """`missing_bytes`: at least this much of it is still to come. None: unknown."""

    def __init__(self, spill: SpillFile, missing_bytes: int | None) -> None:
        self.spill = spill
        self.added_bytes = 0
        self.may_be_complete = False
        self._knows_size = missing_bytes is not None
        self._awaited_bytes = missing_bytes or len(spill)

    def add(self, data: bytes) -> None:
        """A peer that waits for a reply has sent a line end last. One that keeps sending reaches the size."""
        self.spill.append(data)
        self.added_bytes += len(data)
        if self.added_bytes >= self._awaited_bytes or (not self._knows_size and data.endswith(b"\n")):
            self.may_be_complete = True
