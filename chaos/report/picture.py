"""Draws timeline figures: groups of stacked rows that share a horizontal time axis.

A row shows either a sequence of intervals or a value over time. Positions are fractions of the total width, so a figure
fits a phone or a printed page without JavaScript. ``page.js`` adds zoom, and tooltips based on ``Row.says``.
"""

from __future__ import annotations

import bisect
import itertools
import math
from collections.abc import Iterable, Sequence
from xml.etree.ElementTree import Element

import msgspec

from chaos.report.markup import Content, clean, format_time, tag

WIDTH = 100_000  # size of the SVG viewBox
HEIGHT = 100
# If a row has more intervals than this, only a sample of them is drawn. Most would be too narrow to see anyway.
STEPS_MAX = 1_500
# The minimum width, as a fraction of the figure, at which an interval is labelled with its name.
NAMED_FROM = 0.01
SHADE_MIN = 0.0015
TICKS_US = [
    int(seconds * 1_000_000)
    for seconds in (0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 1800)
]


class Frame(msgspec.Struct, frozen=True):
    """The time range that a figure shows."""

    from_us: int
    until_us: int

    @property
    def length_us(self) -> int:
        return max(1, self.until_us - self.from_us)

    def part(self, at_us: int) -> float:
        return min(1.0, max(0.0, (at_us - self.from_us) / self.length_us))

    def x(self, at_us: int) -> int:
        return round(self.part(at_us) * WIDTH)

    def place(self, from_us: int, until_us: int) -> str:
        """Return the CSS that positions an element over this interval."""
        left = self.part(from_us)
        return f"left:{left:.4%};width:{self.part(until_us) - left:.4%}"

    def grain_us(self, most: int) -> int:
        """Return the shortest round interval that divides the frame into at most ``most`` parts."""
        return next((each for each in TICKS_US if self.length_us / each <= most), self.length_us // most + 1)


class Step(msgspec.Struct, frozen=True):
    """One labelled time interval in a row of the figure."""

    from_us: int
    until_us: int
    look: str  # CSS class
    name: str  # short label, shown if the step is wide enough
    says: str  # tooltip text


class Row(msgspec.Struct):
    label: str
    track: Element
    says: list[tuple[int, str]] = []  # tooltips as (start time, text); "" means no tooltip


class Group(msgspec.Struct):
    title: str
    about: Sequence[Content]
    rows: list[Row]


def strip(frame: Frame, label: str, steps: Sequence[Step], *, thin: bool = False) -> Row:
    """Build a row from steps in time order. Where two steps overlap, the later one is shown.

    Labels are drawn on the steps. In a ``thin`` strip they are drawn above, and may be wider than their step.
    """
    steps = [each for each in steps if each.until_us >= frame.from_us and each.from_us <= frame.until_us]
    if len(steps) > STEPS_MAX:
        steps = _downsample(frame, steps)
    paths: dict[str, list[str]] = {}
    says: list[tuple[int, str]] = []
    names: list[Element] = []
    for step, following in itertools.zip_longest(steps, steps[1:]):
        next_us = following.from_us if following else frame.until_us
        until_us = min(step.until_us, next_us)
        left = frame.x(step.from_us)
        right = frame.x(until_us)
        paths.setdefault(step.look, []).append(f"M{left} 0h{right - left}v1h{left - right}z")
        says += [(step.from_us, step.says), (until_us, "")]
        label_end_us = next_us if thin else until_us
        if step.name and (label_end_us - step.from_us) / frame.length_us >= NAMED_FROM:
            place = frame.place(step.from_us, label_end_us)
            names.append(tag("span", tag("b", step.name), class_=f"name {step.look}", style=place))
    drawing = [tag("path", class_=look, d="".join(path)) for look, path in paths.items()]
    track = tag("div", _drawing(1, *drawing), *names, class_=f"track strip{' thin' if thin else ''}")
    return Row(label, track, says)


def _downsample(frame: Frame, steps: Sequence[Step]) -> list[Step]:
    starts = [each.from_us for each in steps]
    column_us = frame.length_us / STEPS_MAX
    found: list[Step] = []
    for column in range(STEPS_MAX):
        at_us = frame.from_us + int((column + 0.5) * column_us)
        step = steps[max(0, bisect.bisect_right(starts, at_us) - 1)]
        if step.from_us <= at_us < step.until_us:
            from_us = at_us - int(column_us / 2)
            until_us = at_us + int(column_us / 2) + 1
            if found and found[-1].says == step.says and from_us - found[-1].until_us < column_us / 2:
                from_us = found.pop().from_us
            found.append(msgspec.structs.replace(step, from_us=from_us, until_us=until_us))
    return found


class Line(msgspec.Struct, frozen=True):
    """A data series with one value for each bin of a chart. None means that the bin has no value."""

    look: str
    values: Sequence[float | None]
    filled: bool = False


def chart(
    frame: Frame, label: str, lines: Sequence[Line], scale: Scale, grain_us: int, says: Iterable[str], look: str = ""
) -> Row:
    """Build a row that plots values over time, in bins of ``grain_us``."""
    grid = [tag("path", class_="grid", d=f"M0 {scale.y(value)}H{WIDTH}") for value in scale.ticks]
    drawn = [tag("path", class_=f"{each.look}", d=_path(frame, each, scale, grain_us)) for each in lines]
    ticks = [
        tag("span", scale.format_tick(value), style=f"top:{scale.y(value) / HEIGHT:.1%}")
        for value in scale.ticks
        if value
    ]
    read = [(frame.from_us + place * grain_us, words) for place, words in enumerate(says)]
    track = tag("div", _drawing(HEIGHT, *grid, *drawn), tag("div", *ticks, class_="ticks"), class_=f"track {look}")
    return Row(label, track, read)


class Scale:
    """Converts a value to a y coordinate, on a linear scale from zero or on a logarithmic scale."""

    def __init__(self, most: float, unit: str, decades_from: float = 0) -> None:
        self.unit = unit
        self.least = decades_from
        if decades_from:
            self.most = max(decades_from * 10, 10 ** math.ceil(math.log10(max(most, decades_from))))
            count = round(math.log10(self.most / self.least))
            self.ticks = [self.least * 10**power for power in range(1, count + 1)]
        else:
            step = 10 ** math.floor(math.log10(max(most, 1)))
            self.most = next(
                step * factor for factor in (1.2, 2, 3, 4, 5, 6, 8, 12) if step * factor >= 1.1 * max(most, 1)
            )
            self.ticks = [self.most / 2, self.most]

    def y(self, value: float) -> float:
        if self.least:
            part = math.log(max(value, self.least) / self.least) / math.log(self.most / self.least)
        else:
            part = value / self.most
        return round(HEIGHT * (1 - part), 1)

    def format_tick(self, value: float) -> str:
        if self.unit == "ms" and value >= 1000:
            return f"{value / 1000:g} s"
        return f"{value:,.10g} {self.unit}".strip()


def _path(frame: Frame, line: Line, scale: Scale, grain_us: int) -> str:
    """Return the SVG path for a series: bars if it is filled, or else a step line with gaps for missing values."""
    commands: list[str] = []
    drawing = False
    for place, value in enumerate(line.values):
        left = frame.x(frame.from_us + place * grain_us)
        right = frame.x(frame.from_us + (place + 1) * grain_us)
        if line.filled:
            if value:
                commands.append(f"M{left} {HEIGHT}V{scale.y(value)}H{right}V{HEIGHT}z")
        elif value is not None:
            commands.append(f"{'L' if drawing else 'M'}{left} {scale.y(value)}H{right}")
        drawing = value is not None
    return "".join(commands)


def _drawing(height: int, *content: Element) -> Element:
    box = f"0 0 {WIDTH} {height}"
    return tag("svg", *content, viewBox=box, preserveAspectRatio="none", aria_hidden="true")


def picture(frame: Frame, groups: Sequence[Group], shades: Iterable[tuple[int, int]], note: str = "") -> Element:
    """Build the complete figure. ``shades`` are time intervals to highlight across all rows."""
    canvas = tag("div", class_="canvas", style=f"--shades:{_shade_gradient(frame, shades)}")
    for group in groups:
        canvas.append(tag("p", tag("span", tag("b", group.title), " ", *group.about), class_="group"))
        canvas.extend(tag("div", tag("span", row.label, class_="label"), row.track, class_="row") for row in group.rows)
    canvas.append(_axis(frame))
    canvas.append(tag("div", class_="cursor", hidden="hidden"))
    rows = [row for group in groups for row in group.rows if row.says]
    return tag(
        "figure",
        tag("div", canvas, class_="scroller"),
        tag("div", class_="reading", hidden="hidden"),
        tag("figcaption", note) if note else None,
        tag("script", _encode_tooltips(rows), type="application/json"),
        class_="timeline", data_from=frame.from_us, data_until=frame.until_us,
    )  # fmt: skip


def _shade_gradient(frame: Frame, shades: Iterable[tuple[int, int]]) -> str:
    """Return a CSS gradient that highlights the same intervals in the background of every row."""
    stops = ["#0000 0"]
    end = 0.0
    for from_us, until_us in sorted(shades):
        left = max(end, frame.part(from_us))
        end = max(left, frame.part(until_us), frame.part(from_us) + SHADE_MIN)
        stops.append(f"#0000 {left:.3%},var(--shade) {left:.3%},var(--shade) {end:.3%},#0000 {end:.3%}")
    return f"linear-gradient(90deg,{','.join(stops)},#0000 0)"


def _axis(frame: Frame) -> Element:
    grain_us = frame.grain_us(9)
    first = -(-frame.from_us // grain_us) * grain_us
    digits = 3 if grain_us < 1_000_000 else 0
    ticks = [
        tag("span", format_time(at_us, digits), style=f"left:{frame.part(at_us):.4%}")
        for at_us in range(first, frame.until_us - grain_us // 3, grain_us)
    ]
    return tag("div", tag("span", class_="label"), tag("div", *ticks, class_="track"), class_="row axis")


def _encode_tooltips(rows: Sequence[Row]) -> str:
    """Encode the tooltips for ``page.js``: a list of unique texts, and each row's start times and text indexes."""
    words: dict[str, int] = {"": 0}
    read = []
    for row in rows:
        says = [(at_us, words.setdefault(clean(text), len(words))) for at_us, text in row.says]
        # Drop a tooltip that would never be shown, because the next tooltip starts at the same time or earlier.
        says = [each for each, after in itertools.zip_longest(says, says[1:]) if not after or after[0] > each[0]]
        read.append([clean(row.label), [at_us for at_us, _ in says], [word for _, word in says]])
    # Escape "<", because "</" would end the script element even inside a JSON string.
    return msgspec.json.encode([list(words), read]).decode().replace("<", "\\u003c")
