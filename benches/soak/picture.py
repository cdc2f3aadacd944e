"""Draws one panel per measure, as SVG whose size does not depend on the length of the run."""

import math
import statistics

from nodes import AGENT, FOLLOWER, LEADER, VICTIM
from table import Curve, Table, between
from verdict import MEASURES, Finding

COLUMNS, POINTS_MAX = 4, 60
PANEL_WIDTH, PANEL_HEIGHT, LEGEND_HEIGHT = 240, 150, 44
LEFT, TOP, WIDTH, HEIGHT = 44, 24, 180, 100
# Okabe and Ito's palette, which suits color-blind readers.
SUBJECTS = {
    LEADER: ("leader", "#0072b2"),
    FOLLOWER: ("follower", "#009e73"),
    VICTIM: ("server that is killed", "#bbbbbb"),
    AGENT: ("agent", "#e69f00"),
    "shim": ("one pod's shim", "#cc79a7"),
}
OTHER_COLORS = ["#000000", "#56b4e9", "#d55e00"]


def draw(table: Table, warm_up: float, findings: list[Finding]) -> str:
    width, height = COLUMNS * PANEL_WIDTH, LEGEND_HEIGHT + math.ceil(len(MEASURES) / COLUMNS) * PANEL_HEIGHT
    legend = "".join(label(name, color) for name, color in SUBJECTS.values())
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" font-family="sans-serif"'
        f' font-size="11"><rect width="{width}" height="{height}" fill="white"/>',
        f'<text x="{LEFT}" y="18">Each point is the median of its interval. The warm-up is shaded.</text>',
        f'<text x="{LEFT - 8}" y="34">{legend}</text>',
    ]
    growing = {finding.name.split(".")[0] for finding in findings if finding.verdict == "growing"}
    for index, name in enumerate(MEASURES):
        x, y = index % COLUMNS * PANEL_WIDTH + LEFT, index // COLUMNS * PANEL_HEIGHT + LEGEND_HEIGHT + TOP
        parts.append(f'<g transform="translate({x} {y})">{panel(table, name, warm_up, name in growing)}</g>')
    return "\n".join([*parts, "</svg>\n"])


def panel(table: Table, name: str, warm_up: float, growing: bool) -> str:
    curves = {subject: medians(curve, table.minutes) for subject, curve in table.curves[name].items()}
    top = ceiling(max((value for curve in curves.values() for _, value in curve), default=0))
    title = MEASURES[name].title + (label("growing", "red") if growing else "")
    parts = [
        f'<rect width="{min(warm_up / table.minutes, 1) * WIDTH:.0f}" height="{HEIGHT}" fill="#f2f2f2"/>',
        f'<path d="M0 0V{HEIGHT}H{WIDTH}" fill="none" stroke="#888"/>',
        f'<g text-anchor="end"><text x="-4" y="8">{top:g}</text><text x="-4" y="{HEIGHT}">0</text>',
        f'<text x="{WIDTH}" y="{HEIGHT + 13}">{table.minutes:.0f} min</text></g>',
    ]
    for index, (subject, curve) in enumerate(curves.items()):
        color = SUBJECTS[subject][1] if subject in SUBJECTS else OTHER_COLORS[index]
        if subject not in SUBJECTS and len(curves) > 1:
            title += label(subject, color)
        points = " ".join(f"{x / table.minutes * WIDTH:.0f},{HEIGHT - y / top * HEIGHT:.1f}" for x, y in curve)
        parts.append(f'<polyline points="{points}" fill="none" stroke="{color}" stroke-width="1.3"/>')
    return "".join([*parts, f'<text y="-7">{title}</text>'])


def label(text: str, color: str) -> str:
    return f'<tspan dx="8" fill="{color}" font-weight="bold">{text}</tspan>'


def medians(curve: Curve, minutes: float) -> Curve:
    step = minutes / POINTS_MAX
    intervals = [((index + 0.5) * step, between(curve, index * step, (index + 1) * step)) for index in range(POINTS_MAX)]
    return [(middle, statistics.median(values)) for middle, values in intervals if values]


def ceiling(value: float) -> float:
    """Returns a round number above `value`."""
    unit = 10.0 ** math.floor(math.log10(value or 1))
    return (math.floor(value / unit) + 1) * unit
