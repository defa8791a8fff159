"""Parses the run history of another scheduler. Each row has a job name and the time at which a run started.

With a header, the file is CSV and the columns may be in any order. Without one, each line starts with the name and the
time, and may have any separator. Further columns are ignored.
"""

from __future__ import annotations

import csv
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from sidecar.files import times
from sidecar.files.errors import FileError
from sidecar.files.job_files import content_of, label_of
from sidecar.files.yaml_nodes import BYTES_MAX
from sidecar.text import decoding

FORM = "write one start on each line, as in report,2026-03-29T09:00:02Z, or a header with the columns job and started"
PROBLEMS_SHOWN_MAX = 10
LINE_MAX = 1_000
QUOTED_MAX = 80
# A header may follow a title, within this many lines.
HEADER_LINES_MAX = 10
SEPARATORS = "\t;|,"
# Column headings in lower case and without punctuation, the most specific first.
NAME_HEADINGS = ("jobname", "job", "taskname", "task", "name", "cronjob", "dagid", "jobid", "taskid")
TIME_HEADINGS = (
    "startedat", "started", "starttime", "startdate", "start", "timestamp", "datetime", "time", "date", "when",
)  # fmt: skip
_TIME = r'\d{4}-\d\d-\d\d[^"]*|\d{10}(?:\.\d+)?|\d{13}'
_IS_TIME = re.compile(_TIME)
_DAY = re.compile(r"\d{4}-\d\d-\d\d")
_CLOCK = re.compile(r"\d\d?:\d\d.*")
_FRACTION_AND_OFFSET = re.compile(r"\d{1,9} ?(?:[Zz]|[+-]\d\d(?::?\d\d)?)")
# A name may contain spaces and commas, so the time is found by its format: a date, or Unix seconds or milliseconds.
_LINE = re.compile(rf'"?(.*[^\s,;|"])"?[\s,;|]+"?({_TIME})"?')
_DECLARED_SEPARATOR = re.compile(r'"?sep=(.)"?[,;\t]*', re.IGNORECASE)
_EMPTY = re.compile(r'[\s,;|"]*')


@dataclass(frozen=True)
class _Header:
    """A header's line number, its separator, and the positions of the columns. ``day`` is a separate date column."""

    line: int
    separator: str
    name: int
    time: int
    day: int | None = None
    tenant: int | None = None


def read(file: str, zone: str | None) -> dict[str, list[int]]:
    """Return the start times in milliseconds for each job name. ``zone`` applies to times without an offset."""
    label = label_of(file)
    content = content_of(file)
    if len(content) > BYTES_MAX:
        raise FileError(
            f"{label} has more than {BYTES_MAX:,} bytes (a fixed limit)", todo="export fewer days or fewer jobs"
        )
    try:
        lines = decoding.decode(content).splitlines()
    except decoding.EncodingError as error:
        raise FileError(f"{label}:{error.line}: {error}") from error

    starts: dict[str, list[int]] = defaultdict(list)
    problems = []
    for number, name, time in _rows(lines):
        try:
            if not name or not time:
                raise ValueError(f"{lines[number - 1].strip()[:QUOTED_MAX]!r} is not a name and a time")
            starts[name].append(_parse_time(time, zone))
        except ValueError as error:
            problems.append(f"{label}:{number}: {error}")

    if problems:
        more = len(problems) - PROBLEMS_SHOWN_MAX
        message = "\n".join(problems[:PROBLEMS_SHOWN_MAX]) + (f"\nand {more} more" if more > 0 else "")
        raise FileError(message, todo=f"{FORM}. Times without an offset need --zone")
    if not starts:
        raise FileError(f"{label} has no start of a job", todo=FORM)
    return dict(starts)


def _rows(lines: Sequence[str]) -> Iterator[tuple[int, str, Sequence[str]]]:
    """Yield each row's line number, job name, and the cells that hold its start time.

    If a row is malformed, the name or the list of cells is empty.
    """
    # A spreadsheet can name its separator in a first line such as "sep=;".
    declared = _DECLARED_SEPARATOR.fullmatch(lines[0]) if lines else None
    separators = declared[1] if declared else SEPARATORS
    lines_to_skip = 1 if declared else 0

    header = _find_header(lines, lines_to_skip, separators)
    if header is not None:
        column_count = len(_split(lines[header.line - 1], header.separator))
        is_name_then_time = header.name == 0 and column_count <= 2
        if not is_name_then_time:
            yield from _table_rows(lines, header)
            return
        # The header has only a name column and a time column. Parse the rows like those of a file without a header,
        # which need not be strict CSV.
        lines_to_skip = header.line

    body = enumerate(map(str.strip, lines[lines_to_skip:]), lines_to_skip + 1)
    filled = ((number, line) for number, line in body if not _is_blank(line))
    for position, (number, line) in enumerate(filled):
        # A line without digits cannot contain a time.
        is_unrecognized_header = header is None and position == 0 and not re.search(r"\d", line)
        if not is_unrecognized_header:
            yield number, *_split_line(line, separators)


def _is_blank(line: str) -> bool:
    return line.startswith("#") or _EMPTY.fullmatch(line) is not None


def _split(line: str, separator: str) -> list[str]:
    try:
        return [cell.strip() for cell in next(csv.reader([line], delimiter=separator, skipinitialspace=True), [])]
    except csv.Error:
        return []


def _find_header(lines: Sequence[str], first: int, separators: str) -> _Header | None:
    """Return the first line that has headings for a job column and a time column.

    Return None if there is no such line, or if a data row comes first.
    """
    for number, line in enumerate(lines[first : first + HEADER_LINES_MAX], first + 1):
        if line.lstrip().startswith("#"):
            continue
        for separator in separators:
            cells = _split(line, separator)
            is_data_row = any(_IS_TIME.fullmatch(cell) for cell in cells[1:])
            if is_data_row:
                return None
            # Normalize the headings: "Started at (UTC)" becomes "startedat".
            headings = [re.sub(r"\([^()]*\)|[\W_]", "", cell.lower()) for cell in cells]
            name = _find_column(headings, NAME_HEADINGS)
            time = _find_column(headings, TIME_HEADINGS)
            if name is not None and time is not None:
                # The date may have a column of its own, apart from the time of day.
                day = _find_column(headings, ("startdate", "date", "day"))
                separate_day = None if day == time else day
                tenant = _find_column(headings, ("tenant",))
                return _Header(number, separator, name, time, separate_day, tenant)
    return None


def _find_column(headings: list[str], known: Sequence[str]) -> int | None:
    """Return the position of the first of the ``known`` headings that is present, or None."""
    return next((headings.index(heading) for heading in known if heading in headings), None)


def _table_rows(lines: Sequence[str], header: _Header) -> Iterator[tuple[int, str, Sequence[str]]]:
    """Yield the rows below a header. A quoted cell, such as an error message, may span several lines."""
    body = map(_blank_comment, lines[header.line :])
    reader = csv.reader(body, delimiter=header.separator, skipinitialspace=True, strict=True)
    while True:
        number = header.line + reader.line_num + 1
        try:
            # Keyed by column, so that ``get`` copes with a short row.
            cells = dict(enumerate(cell.strip() for cell in next(reader)))
        except StopIteration:
            return
        except csv.Error:
            cells = {-1: "malformed"}  # Not blank, but without a name or a time, so the row is reported.
        line = lines[number - 1].strip()
        repeats_header = line == lines[header.line - 1].strip()
        if not any(cells.values()) or _is_blank(line) or repeats_header:
            continue

        yield number, _read_name(cells, header), _read_time_cells(cells, header)


def _read_name(cells: dict[int, str], header: _Header) -> str:
    name = cells.get(header.name, "")
    if name and header.tenant is not None and cells.get(header.tenant):
        return f"{cells[header.tenant]}/{name}"
    return name


def _read_time_cells(cells: dict[int, str], header: _Header) -> Sequence[str]:
    """Return the parts of a row's start time, such as ["2026-03-29", "09:00"], or [] if the row has no time."""
    time = cells.get(header.time, "")
    if header.day is not None and _CLOCK.fullmatch(time):
        return [cells.get(header.day, ""), time]
    if not time:
        return []
    # The time may continue in the next cell.
    return _join_time(time, cells.get(header.time + 1, ""))


def _blank_comment(line: str) -> str:
    """Return "" for a comment line. Keep one with a quote, which may close a cell that spans several lines."""
    is_comment = line.lstrip().startswith("#") and '"' not in line
    return "" if is_comment else line


def _split_line(line: str, separators: str) -> tuple[str, Sequence[str]]:
    """Return the name and the time's cells of a line without a header, or ("", []). Try CSV, then free form."""
    for separator in separators:
        padded = [*_split(line, separator), "", "", ""]
        name, time, following = padded[:3]
        if _IS_TIME.fullmatch(time):
            return name, _join_time(time, following)
    found = _LINE.fullmatch(line) if len(line) <= LINE_MAX else None
    if found is None:
        return "", []
    name, time = found.groups()
    return name, [time.rstrip(",;| \t")]


def _join_time(time: str, following: str) -> list[str]:
    """Return the cells that make up a start time, which may continue in the ``following`` cell.

    That cell may hold the time of day, or a fraction of a second and a UTC offset.
    """
    if _DAY.fullmatch(time) and _CLOCK.fullmatch(following):
        return [time, following]
    if _FRACTION_AND_OFFSET.fullmatch(following):  # The decimal comma in 09:00:02,123Z was taken for a separator.
        return [f"{time},{following}"]
    return [time]


def _parse_time(cells: Sequence[str], zone: str | None) -> int:
    """Parse Unix seconds, Unix milliseconds, or a date and time. An error quotes the cells as the file has them."""
    written = " ".join(cells)
    is_unix_time = _IS_TIME.fullmatch(written) and "-" not in written
    if is_unix_time:
        is_millis = written.isdigit() and len(written) == times.MILLIS_DIGITS
        return int(written) if is_millis else round(float(written) * 1_000)
    # Python's logging writes a comma before the milliseconds.
    text = re.sub(r"(?<=:\d\d),(?=\d)", ".", written)
    try:
        return times.parse_moment(text, zone)
    except ValueError as error:
        as_in_file = " with ".join(repr(cell[:QUOTED_MAX]) for cell in cells)
        raise ValueError(times.problem_of(error).replace(repr(text), as_in_file)) from error
