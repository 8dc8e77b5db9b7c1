"""Draws the calls per second of several stores as an SVG bar chart."""

from html import escape

# Sizes in pixels.
WIDTH, LABELS_WIDTH, BAR_WIDTH_MAX, LINE_HEIGHT, MARGIN = 720, 110, 520, 20, 16

# The first store is mökv. The others are grey, because each bar has its store's name beside it.
FIRST_COLOUR, OTHER_COLOUR = "#2563eb", "#9ca3af"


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
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{y}" viewBox="0 0 {WIDTH} {y}"'
        ' font-family="sans-serif" font-size="13">'
    )
    # The background keeps the black text readable on a dark page.
    return "\n".join([head, '<rect width="100%" height="100%" fill="white"/>', *parts, "</svg>\n"])
