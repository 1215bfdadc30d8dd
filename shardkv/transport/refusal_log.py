"""`RefusalLog`: logs the peers that a server turns away.

Invariant: peers cannot forge lines or push earlier ones out of the log. Their text is quoted and cut, and each kind of
refusal is logged at most once a second, with the number of all so far.
"""

import logging
from collections import Counter
from time import monotonic

log = logging.getLogger(__name__)

LOG_INTERVAL_S = 1.0
TEXT_LENGTH_MAX = 200


class RefusalLog:
    """The refusals of one server."""

    def __init__(self) -> None:
        self._totals = Counter[str]()
        self._log_at: dict[str, float] = {}

    def add(self, kind: str, host: str, **texts: str) -> None:
        """Count a refusal of a peer on `host`. `kind` starts the line, and must not come from the peer."""
        self._totals[kind] += 1
        now = monotonic()
        if now >= self._log_at.get(kind, now):
            self._log_at[kind] = now + LOG_INTERVAL_S
            fields = "".join(f" {name}={text[:TEXT_LENGTH_MAX]!r}" for name, text in texts.items())
            log.warning("%s%s host=%s total=%d", kind, fields, host or "local", self._totals[kind])
