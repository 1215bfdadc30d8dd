"""`LiveBytes`: the total size of some rows, from which a row with a TTL leaves by itself. Pure.

An expiry is no write, and an entry for each row would take too much memory. So sizes are summed in buckets, by their
expiry rounded down to a power of two that is at most 1/256 of the TTL. There are some hundred buckets for each power.

Invariant: the total is never too high. A row stops counting at most 1/256 of its TTL before it expires, and a row
that `is_fleeting` never counts.
"""

from heapq import heappop, heappush

PRECISION_BITS = 9


class LiveBytes:
    """Times are in ms since 1970. An expiry of 0 means never."""

    def __init__(self) -> None:
        self.total = 0
        self._buckets: dict[int, int] = {}
        """By time: the bytes that leave then."""
        self._times: list[int] = []
        """The keys of `_buckets`, as a heap."""

    def add(self, size: int, expiry_ms: int, now_ms: int) -> None:
        if not expiry_ms:
            self.total += size
            return
        if not is_fleeting(expiry_ms, now_ms):
            self.total += size
            shift = _shift_for(expiry_ms - now_ms)
            time_ms = expiry_ms >> shift << shift
            if time_ms in self._buckets:
                self._buckets[time_ms] += size
            else:
                self._buckets[time_ms] = size
                heappush(self._times, time_ms)

    def remove(self, size: int, expiry_ms: int, now_ms: int) -> None:
        """Remove a row that was added, unless it has left.

        Its TTL was longer then, so its bucket may be any coarser one. If it takes the bytes of another row from a finer
        bucket, that row finds these in the same way.
        """
        if not expiry_ms:
            self.total -= size
            return
        shift = _shift_for(expiry_ms - now_ms)
        while size and (time_ms := expiry_ms >> shift << shift) > now_ms:
            if taken := min(size, self._buckets.get(time_ms, 0)):
                self._buckets[time_ms] -= taken
                self.total -= taken
                size -= taken
            shift += 1

    def expire(self, now_ms: int) -> None:
        """Remove the rows whose time has come."""
        while self._times and self._times[0] <= now_ms:
            self.total -= self._buckets.pop(heappop(self._times))


def is_fleeting(expiry_ms: int, now_ms: int) -> bool:
    """Return whether a row expires at once, like the message of a topic. It is written only for watches."""
    return 0 < expiry_ms <= now_ms + 1


def _shift_for(ttl_ms: int) -> int:
    return max(0, ttl_ms.bit_length() - PRECISION_BITS)
