"""Draws the runs of `tests.bench.steady` as SVG: a row of small charts for each workload."""

from tests.bench.report import short

CURVES = {
    "disk_per_live": "disk / live data",
    "memory_mb": "memory, MB",
    "cpu_ms_per_call": "CPU per call, ms",
    "latency_ms": "median latency, ms",
}
WIDTH, HEIGHT, MARGIN = 260, 110, 45


def _chart(title, points, left, top):
    """Yield the elements of one chart. Both axes start at zero."""
    end_s, highest = points[-1][0], max(value for _, value in points) or 1
    line = " ".join(f"{WIDTH * at_s / end_s:.1f},{HEIGHT * (1 - value / highest):.1f}" for at_s, value in points)
    yield f'<g transform="translate({left} {top})">'
    yield f'<text y="-8">{title}</text>'
    yield f'<path d="M0 0V{HEIGHT}H{WIDTH}" fill="none" stroke="gray"/>'
    yield f'<text x="-4" y="9" text-anchor="end">{short(highest)}</text>'
    yield f'<text x="-4" y="{HEIGHT}" text-anchor="end">0</text>'
    yield f'<text x="{WIDTH}" y="{HEIGHT + 14}" text-anchor="end">{end_s:.0f} s</text>'
    yield f'<polyline points="{line}" fill="none" stroke="steelblue" stroke-width="1.5"/>'
    yield "</g>"


def draw(samples_by_workload):
    """Return an SVG document."""
    width, height = len(CURVES) * (WIDTH + MARGIN) + MARGIN, len(samples_by_workload) * (HEIGHT + MARGIN) + MARGIN
    elements = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" font-family="sans-serif" '
        'font-size="11">',
        '<rect width="100%" height="100%" fill="white"/>',
    ]
    for row, (name, samples) in enumerate(samples_by_workload.items()):
        for column, (curve, title) in enumerate(CURVES.items()):
            points = [(sample["at_s"], sample[curve]) for sample in samples]
            left, top = MARGIN + column * (WIDTH + MARGIN), MARGIN + row * (HEIGHT + MARGIN)
            elements += _chart(f"{name}: {title}", points, left, top)
    return "\n".join([*elements, "</svg>", ""])
