"""`SendPace`: how many requests a client can send in one tick without holding up its event loop (O15)."""

from math import inf

SENDING_S = 0.05
"""For each window. While a program sends, it reads no answers and sees no deadlines."""


class SendPace:
    """Follows from the client's own time alone. Smaller steps would not shorten the ticks of a busy program."""

    def __init__(self) -> None:
        self.per_tick = inf

    def note_sent(self, frames: int, took_s: float) -> None:
        """Report the sending of one tick. Only the latest counts, so a pause of the process slows just one step."""
        self.per_tick = SENDING_S * frames / took_s if took_s > 0 else inf
