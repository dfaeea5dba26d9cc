"""Draws values over time as SVG."""

import math

WIDTH, HEIGHT, LEFT, RIGHT, TOP, BOTTOM = 900, 300, 60, 150, 34, 40
COLOURS = ["#0072b2", "#e69f00", "#009e73", "#d55e00", "#cc79a7", "#56b4e9", "#000000", "#8c6d31", "#7f3fbf"]


def ticks(limit):
    """Returns round numbers from zero to at least `limit`."""
    power = 10 ** math.floor(math.log10(limit / 5))
    step = next(power * factor for factor in (1, 2, 5, 10) if limit / (power * factor) <= 6)
    return [step * at for at in range(math.ceil(limit / step) + 1)]


def text(x, y, words, anchor="middle", colour="#333"):
    return f'<text x="{x:.0f}" y="{y:.0f}" text-anchor="{anchor}" fill="{colour}">{words}</text>'


def plot(title, lines, shaded, minutes):
    """`lines` maps names to (minute, value) pairs. `shaded` lists the periods with faults."""
    values = ticks(max([5, *(value for points in lines.values() for _, value in points)]))
    width, height = WIDTH - LEFT - RIGHT, HEIGHT - TOP - BOTTOM

    def x(minute):
        return LEFT + width * minute / minutes

    def y(value):
        return TOP + height * (1 - value / values[-1])

    parts = [f'<rect width="{WIDTH}" height="{HEIGHT}" fill="white"/>', text(LEFT, 20, title, "start")]
    for start, end in shaded:
        parts.append(f'<path d="M{x(start):.1f} {TOP}H{x(end):.1f}v{height}H{x(start):.1f}z" fill="#eee"/>')
    for value in values:
        parts.append(f'<path d="M{LEFT} {y(value):.1f}h{width}" stroke="#ccc"/>')
        parts.append(text(LEFT - 6, y(value) + 4, f"{value:,g}", "end"))
    parts += [text(x(minute), TOP + height + 16, f"{minute:g}") for minute in ticks(minutes) if minute <= minutes]
    parts.append(text(x(minutes / 2), HEIGHT - 6, "minutes; faults are shaded"))
    for at, (name, points) in enumerate(lines.items()):
        colour = COLOURS[at % len(COLOURS)]
        path = " ".join(f"{x(minute):.1f},{y(value):.1f}" for minute, value in points)
        parts.append(f'<polyline points="{path}" fill="none" stroke="{colour}" stroke-width="1.3"/>')
        parts.append(text(LEFT + width + 10, TOP + 10 + 18 * at, name, "start", colour))
    size = f'width="{WIDTH}" height="{HEIGHT}" viewBox="0 0 {WIDTH} {HEIGHT}"'
    header = f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="13">'
    return "\n".join([header, *parts, "</svg>\n"])
