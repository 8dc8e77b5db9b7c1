"""Draws benchmark results as SVG charts."""

import math
from html import escape

# Sizes in pixels.
WIDTH, LABELS_WIDTH, BAR_WIDTH_MAX, LINE_HEIGHT, MARGIN = 720, 140, 500, 20, 16

# The first store is mökv. The others are grey, because each bar has its store's name beside it.
FIRST_COLOUR, OTHER_COLOUR = "#2563eb", "#9ca3af"
LOSS_COLOUR = "#dc2626"


def text(x: int, y: int, words: str, style: str = "") -> str:
    """Returns a text element on the line whose top is at `y`."""
    return f'<text x="{x}" y="{y + 14}"{style}>{escape(words)}</text>'


def bar_chart(groups: dict[str, dict[str, float]]) -> str:
    """Draws one group of bars for each title. Each group is scaled to its longest bar."""
    parts, y = [], MARGIN
    for title, speeds in groups.items():
        parts.append(text(MARGIN, y, f"{title}, per second", ' font-weight="bold"'))
        for number, (store, speed) in enumerate(speeds.items()):
            y += LINE_HEIGHT
            width = round(BAR_WIDTH_MAX * speed / max(1, *speeds.values()))
            colour = OTHER_COLOUR if number else FIRST_COLOUR
            parts += [
                text(MARGIN, y, store),
                f'<rect x="{LABELS_WIDTH}" y="{y + 2}" width="{width}" height="{LINE_HEIGHT - 4}" fill="{colour}"/>',
                text(LABELS_WIDTH + width + 6, y, f"{speed:,.0f}"),
            ]
        y += LINE_HEIGHT + MARGIN
    return document(parts, y)


def ratio_chart(ratios: dict[str, tuple[float, float]]) -> str:
    """Draws two bars for each row, which start at a ratio of 1 on a logarithmic axis. Ratios below 1 are red."""
    one, per_doubling = 300, 50
    top, bottom = MARGIN + 2 * LINE_HEIGHT, MARGIN + (2 + len(ratios)) * LINE_HEIGHT
    title = "How many times better than etcd: speed (upper bar), and the servers' CPU time (lower bar)"
    parts = [text(MARGIN, MARGIN, title)]
    for doublings in range(-1, 8):
        parts += grid_line(one + doublings * per_doubling, top, bottom, f"{2**doublings:g}", is_origin=not doublings)
    for number, (row, pair) in enumerate(ratios.items()):
        y = top + number * LINE_HEIGHT
        ends = [one + round(per_doubling * max(-2, min(6.5, math.log2(ratio)))) for ratio in pair]
        parts += bar_pair(y, one, ends, row, f"{pair[0]:.1f} / {pair[1]:.1f}")
    return document(parts, bottom + MARGIN)


def outage_chart(outages: dict[str, list[tuple[float, str]]]) -> str:
    """Draws mökv's and etcd's outage for each fault. Each is given in seconds and as text. Long bars are cut off."""
    zero, per_second, seconds_max = 210, 70, 6
    top, bottom = MARGIN + 2 * LINE_HEIGHT, MARGIN + (2 + len(outages)) * LINE_HEIGHT
    parts = [text(MARGIN, MARGIN, "Longest time without a write, in seconds: mökv (upper bar) and etcd (lower bar)")]
    for second in range(seconds_max):
        parts += grid_line(zero + second * per_second, top, bottom, str(second), is_origin=not second)
    for number, (fault, pair) in enumerate(outages.items()):
        y = top + number * LINE_HEIGHT
        ends = [zero + round(per_second * min(seconds, seconds_max)) for seconds, _ in pair]
        parts += bar_pair(y, zero, ends, fault, " / ".join(label for _, label in pair))
    return document(parts, bottom + MARGIN)


def bar_pair(y: int, origin: int, ends: list[int], name: str, figures: str) -> list[str]:
    """Draws one row with two bars that start at `origin`. A bar that points left is red."""
    parts, height = [], 7
    for place, (end, colour) in enumerate(zip(ends, (FIRST_COLOUR, OTHER_COLOUR), strict=True)):
        box = f'x="{min(origin, end)}" y="{y + 3 + place * height}" width="{abs(end - origin)}" height="{height}"'
        parts.append(f'<rect {box} fill="{colour if end >= origin else LOSS_COLOUR}"/>')
    return [*parts, text(MARGIN, y, name), text(max(origin, *ends) + 6, y, figures)]


def grid_line(x: int, top: int, bottom: int, label: str, *, is_origin: bool) -> list[str]:
    """Draws a vertical line with a label above it."""
    return [
        text(x, top - LINE_HEIGHT, label, ' text-anchor="middle"'),
        f'<line x1="{x}" x2="{x}" y1="{top}" y2="{bottom}" stroke="{"black" if is_origin else "#e5e7eb"}"/>',
    ]


def document(parts: list[str], y: int) -> str:
    """Wraps the parts in an SVG document of height `y`."""
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{y}" viewBox="0 0 {WIDTH} {y}"'
        ' font-family="sans-serif" font-size="13">'
    )
    # The background keeps the black text readable on a dark page.
    return "\n".join([head, '<rect width="100%" height="100%" fill="white"/>', *parts, "</svg>\n"])
