"""When to start another attempt to connect, while earlier ones have no answer. Pure. For all who connect to routers.

A frozen router accepts connections and never answers, and a machine without power does not even refuse them. A short
timeout would also end the attempts to a slow router. So attempts overlap, and the first one that is answered wins.
The idea is that of RFC 8305, "Happy Eyeballs".
"""

ATTEMPT_TIMEOUT_S = 5.0
HURRIED_S = 1.5
"""With less time left, a client cannot wait for the late hello of a router that is cut off. All of them may be."""
OVERLAP_MIN_S = 0.25
OVERLAP_MAX_S = 2.0
OVERLAP_SHARE = 1 / 8
"""The interval is this share of the time without an answer, so that a long outage gets fewer attempts. About 16 fit in
the first five seconds: if one of two routers on a port is frozen, one client in 65,000 meets only that one."""


def overlap_after_s(unanswered_s: float) -> float:
    """Return how long the newest attempt runs alone, if the first one started `unanswered_s` ago."""
    return min(max(OVERLAP_SHARE * unanswered_s, OVERLAP_MIN_S), OVERLAP_MAX_S)
