"""How the sections of docs/performance.md take turns, and show their figures."""

import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from statistics import median

from tests.worlds.documents import DOCS

PAGE = DOCS.resolve() / "performance.md"


@dataclass(frozen=True)
class Effort:
    """The size of a run. The defaults are those of the manual."""

    scale: float = 1
    rounds: int = 3

    def scaled(self, count: int, least: int = 1) -> int:
        return max(least, round(count * self.scale))

    def turns[Side, Result](self, turn: Callable[[Side], Result], sides: Sequence[Side]) -> list[list[Result]]:
        """Return each side's results. The order alternates, so that a drift of the machine favors none of them."""
        results: list[list[Result]] = [[] for _ in sides]
        order = list(zip(sides, results, strict=True))
        for _ in range(self.rounds):
            for side, own in order:
                own.append(turn(side))
            order.reverse()
        return results


def repeat(call: Callable[[], object], seconds: float) -> tuple[int, float]:
    """Return how often `call` ran, which is at least once, and in how many seconds."""
    started, calls = time.monotonic(), 0
    while not calls or time.monotonic() < started + seconds:
        call()
        calls += 1
    return calls, time.monotonic() - started


def rate(call: Callable[[], object], seconds: float) -> float:
    calls, elapsed_s = repeat(call, seconds)
    return calls / elapsed_s


def rounded(figure: float) -> str:
    """Return two digits, since a third would be noise."""
    figure = float(f"{figure:.2g}")
    return f"{figure:,.0f}" if figure >= 10 else f"{figure:#.2g}"


def spread(figures: Sequence[float]) -> str:
    """Return the median, with the lowest and the highest figure."""
    return f"{rounded(median(figures))} ({rounded(min(figures))} to {rounded(max(figures))})"


def ratio(ours: Sequence[float], theirs: Sequence[float]) -> str:
    """Compare two sides within each round."""
    return spread([one / other for one, other in zip(ours, theirs, strict=True)])


def table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    head, *body = (f"| {' | '.join(cells)} |" for cells in (columns, *rows))
    return "\n".join([head, "|---" * len(columns) + "|", *body])


def comparison(unit: str, peers: Sequence[str], rows: dict[str, list[list[float]]]) -> str:
    """Return a table with our ratio to each peer. A row has the result of `Effort.turns`, with shardkv first."""
    lines = []
    for title, (ours, *others) in rows.items():
        medians = [rounded(median(figures)) for figures in (ours, *others)]
        ratios = [ratio(ours, theirs) for theirs in others]
        lines.append([title, *medians, *ratios])
    return table([unit, "shardkv", *peers, *(f"ratio to {peer}" for peer in peers)], lines)


def cost_comparison(peers: Sequence[str], rows: dict[str, list[list[float]]]) -> str:
    """Do the same for costs that are no rates. Each peer's is divided by ours, so that a higher ratio stays better."""
    lines = []
    for title, (ours, *others) in rows.items():
        medians = [rounded(median(figures)) for figures in (ours, *others)]
        lines.append([title, *medians, *(ratio(theirs, ours) for theirs in others)])
    return table(["costs", "shardkv", *peers, *(f"{peer} / shardkv" for peer in peers)], lines)


def lease_comparison(unit: str, peer: str, rows: dict[str, list[list[float]]]) -> str:
    """Do the same for these sides: shardkv, with read leases, perhaps with gathered primaries as well, and a peer."""
    lines = []
    for title, sides in rows.items():
        *ours, theirs = sides
        lines.append([title, *(rounded(median(figures)) for figures in sides), *(ratio(each, theirs) for each in ours)])
    variants = ["with leases", "also gathered"][: len(ours) - 1]
    return table([unit, "shardkv", *variants, peer, f"ratio to {peer}", *(f"ratio {each}" for each in variants)], lines)
