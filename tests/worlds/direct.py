"""Whether a client's requests go straight to the nodes."""

from collections.abc import Callable
from typing import Any

KEYS = [b"%c-%d" % (byte, number) for byte in b"0aeimquy" for number in range(12)]


def through_router(db: Any) -> int:
    """How many reads, writes, pages, counts and claims the router was asked for."""
    requests = db.status()["router"]["requests"]
    return sum(requests[name] for name in ("read", "write", "scan", "count", "claim"))


def goes_direct(db: Any, call: Callable[[], object]) -> bool:
    """Whether what `call` does reaches no router."""
    before = through_router(db)
    call()
    return through_router(db) == before
