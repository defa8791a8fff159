"""Fills protobuf messages from YAML mappings, guided by their descriptors. Errors are collected, not raised."""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from decimal import Decimal
from enum import Enum, auto
from functools import cache
from typing import TYPE_CHECKING, Any

from sidecar.files import times, yaml_nodes
from sidecar.files.yaml_nodes import Entry, Items, Text, as_list, is_null
from sidecar.text import decoding, durations

if TYPE_CHECKING:
    from google.protobuf.descriptor import Descriptor, EnumDescriptor, FieldDescriptor
    from google.protobuf.message import Message

    AnyDescriptor = Descriptor | Any

_FLOAT = re.compile(r"-?\d{1,19}(?:\.0|(?:\.\d{1,19})?[eE][+-]?\d{1,2})", re.ASCII)
_WHOLE_NUMBER = re.compile(r"[+-]?\d{1,19}")
LISTED_MAX = 10
# Terms that other schedulers use, mapped to their equivalents in Tenure.
VALUE_SYNONYMS = {
    "forbid": "skip", "replace": "cancel_running", "concurrent": "allow", "queue": "buffer_all", "none": "skip",
    "dry": "shadow", "dry_run": "shadow", "exactly_once": "at_least_once", "hold": "hold_for_person",
    "coalesce": "latest", "ignore": "skip", "fire_once": "latest",
}  # fmt: skip

KEY_SYNONYMS = {"timezone": "zone", "time_zone": "zone", "tz": "zone"}
# The Python client's names for fields, where they differ from the API's.
ALIASES = {"timeout": "run_timeout"}


@dataclass(frozen=True)
class Problem:
    file: str
    line: int
    text: str

    def __str__(self) -> str:
        return f"{self.file}:{self.line}: {self.text}"


@dataclass
class Report:
    """The errors found in one file."""

    file: str
    problems: list[Problem] = field(default_factory=list)

    def add(self, line: int, text: str) -> None:
        self.problems.append(Problem(self.file, line, text))


class Form(Enum):
    TEXT = auto()
    NUMBER = auto()
    TRUTH = auto()
    DURATION = auto()
    MOMENT = auto()
    CHOICE = auto()
    MESSAGE = auto()
    TEXTS = auto()


@cache
def forms_of(descriptor: AnyDescriptor) -> dict[str, tuple[FieldDescriptor, Form]]:
    """Map each key that a file may use to its field and the expected form of its value.

    Repeated fields are included only if they hold strings.
    """
    forms: dict[str, tuple[FieldDescriptor, Form]] = {}
    for each in descriptor.fields:
        name: str = each.name
        if each.is_repeated and each.type == each.TYPE_STRING:
            forms[name] = (each, Form.TEXTS)
            continue
        if each.is_repeated or each.type == each.TYPE_BYTES:
            continue
        if each.message_type is not None:
            forms[name] = (each, Form.MESSAGE)
        elif each.enum_type is not None:
            forms[name] = (each, Form.CHOICE)
        elif each.type == each.TYPE_BOOL:
            forms[name] = (each, Form.TRUTH)
        elif each.type == each.TYPE_STRING:
            forms[name] = (each, Form.TEXT)
        else:
            forms[name] = (each, Form.NUMBER)
            # A time or a duration also gets a key without its unit, which takes text such as "10m".
            if name.endswith("_wall_ms"):
                forms[name.removesuffix("_wall_ms")] = (each, Form.MOMENT)
            elif name.endswith("_ms"):
                short = name.removesuffix("_ms")
                forms[short] = (each, Form.DURATION)
                if short in ALIASES:
                    forms[ALIASES[short]] = (each, Form.DURATION)
    return forms


def suggest_key(key: str, known: Iterable[str], elsewhere: Mapping[str, str]) -> str:
    """Return a suggestion to append to the error for an unknown key.

    ``elsewhere`` maps keys of other sections to the section that they belong in.
    """
    known = list(known)
    lookalike_hint = decoding.lookalike(key)  # about a character that only resembles an ASCII one
    if lookalike_hint:
        return f"; {lookalike_hint}"
    if key in elsewhere:
        return f"; it belongs under {elsewhere[key]}"
    plain = key.lower().replace("-", "_")
    if plain in KEY_SYNONYMS:
        return f"; did you mean {KEY_SYNONYMS[plain]}?"
    near = difflib.get_close_matches(plain, known, n=1, cutoff=0.6)
    if near:
        return f"; did you mean {near[0]}?"
    return f"; valid keys are {', '.join(known)}" if len(known) <= LISTED_MAX else ""


class Fields:
    """Reads YAML values into messages, and records each field's line number in ``lines`` under the field's path."""

    def __init__(self, report: Report, lines: dict[str, int], zone: str | None = None) -> None:
        self._report = report
        self._lines = lines
        self._zone = zone

    def fill(
        self, message: Message, entries: Mapping[str, Entry], path: str, where: str, elsewhere: Mapping[str, str]
    ) -> None:
        """Set the fields of ``message`` from ``entries``.

        ``path`` is the prefix of the field paths, and is empty or ends with a dot. ``where`` names the section in
        errors.
        """
        forms = forms_of(message.DESCRIPTOR)
        given: dict[str, str] = {}  # the key that set each field, such as "timeout" or "timeout_ms"
        for key, entry in entries.items():
            if key not in forms:
                self._report.add(entry.line, f"{key!r} is not a key of {where}{suggest_key(key, forms, elsewhere)}")
                continue
            descriptor, form = forms[key]
            if descriptor.name in given:
                self._report.add(entry.line, f"{given[descriptor.name]} and {key} are the same; use only one")
                continue
            given[descriptor.name] = key
            self._lines[path + descriptor.name] = entry.line

            if form is Form.MESSAGE:
                self._fill_nested(message, descriptor, entry, path)
            elif form is Form.TEXTS:
                texts = [self.text(Entry(node.line, node), key) for node in as_list(entry.value)]
                getattr(message, descriptor.name).extend(text for text in texts if text is not None)
            else:
                value = self.read(entry, key, form, descriptor.enum_type)
                self._set(message, descriptor, value, entry, key)

    def _fill_nested(self, message: Message, descriptor: FieldDescriptor, entry: Entry, path: str) -> None:
        """Fill a field that is itself a message from a nested mapping. Even an empty mapping makes it present."""
        if not isinstance(entry.value, yaml_nodes.Mapping):
            self._report.add(entry.line, f"{descriptor.name} must be a mapping")
            return
        inner = getattr(message, descriptor.name)
        inner.SetInParent()
        self.fill(inner, entry.value.entries, f"{path}{descriptor.name}.", descriptor.name, {})

    def _set(self, message: Message, descriptor: FieldDescriptor, meant: Any, entry: Entry, key: str) -> None:
        """Set a field to a parsed value. None stands for an invalid value that was already reported."""
        if meant is None:
            return
        try:
            setattr(message, descriptor.name, meant)
        except ValueError:
            self._report.add(entry.line, f"{key} is {meant}; that number is too large")

    # ---- value parsers: each reports an invalid value and returns None for it ------------------------------------

    def read(self, entry: Entry, key: str, form: Form, kind: EnumDescriptor | None = None) -> Any:
        if form is Form.CHOICE:
            assert kind is not None
            return self.choice(entry, key, kind)
        reads = {
            Form.TEXT: self.text, Form.NUMBER: self.number, Form.TRUTH: self.boolean, Form.DURATION: self.duration,
            Form.MOMENT: self.moment,
        }  # fmt: skip
        return reads[form](entry, key)

    def plain(self, entry: Entry, key: str, wanted: str) -> str | None:
        """Return the text of a scalar. Reject lists, mappings, null, and text in typographic quotes.

        ``wanted`` describes the expected value in the error.
        """
        node = entry.value
        if not isinstance(node, Text):
            found = "list" if isinstance(node, Items) else "mapping"
            self._report.add(entry.line, f"{key} is a {found}; it must be {wanted}")
            return None
        if is_null(node):
            self._report.add(entry.line, f"{key} has no value; omit the key to use the default")
            return None
        # YAML does not strip typographic quotes. They are probably a pasting mistake, except in a description.
        if node.plain and key != "description" and decoding.in_quotes(node.text):
            typed = decoding.lookalike(node.text)
            self._report.add(entry.line, f"{key} is {node.text}, with these quotes as a part of it: {typed}")
            return None
        return node.text

    def text(self, entry: Entry, key: str) -> str | None:
        return self.plain(entry, key, "text")

    def number(self, entry: Entry, key: str) -> int | None:
        """Parse a whole number. Reject a ``_wall_ms`` timestamp that looks like Unix seconds."""
        text = self.plain(entry, key, "a whole number")
        if text is None:
            return None
        digits = _without_exponent(text.replace("_", ""))
        if not digits.isascii() or not _WHOLE_NUMBER.fullmatch(digits):
            self._report.add(entry.line, f"{key} is {text!r}; it must be a whole number")
            return None
        number = int(digits)
        if not key.endswith("_wall_ms"):
            return number
        meant = times.seconds_taken_for_ms(number)
        if meant:
            message = f"{key} is {number}, which is {times.rfc3339(number)} in milliseconds"
            self._report.add(
                entry.line, f"{message}; if you meant seconds, write {key.removesuffix('_wall_ms')}: {meant}"
            )
            return None
        return number

    def boolean(self, entry: Entry, key: str) -> bool | None:
        text = self.plain(entry, key, "true or false")
        if text is None:
            return None
        if text.lower() not in ("true", "false"):
            self._report.add(entry.line, f"{key} is {text!r}; it must be true or false")
            return None
        return text.lower() == "true"

    def duration(self, entry: Entry, key: str) -> int | None:
        text = self.plain(entry, key, "a duration")
        try:
            return None if text is None else durations.parse_duration(_without_exponent(text))
        except ValueError as error:
            self._report.add(entry.line, f"{key}: {error}")
            return None

    def moment(self, entry: Entry, key: str) -> int | None:
        text = self.plain(entry, key, "a time")
        try:
            return None if text is None else times.parse_moment(text, self._zone)
        except ValueError as error:  # also raised for an unknown zone
            self._report.add(entry.line, f"{key}: {error}")
            return None

    def choice(self, entry: Entry, key: str, kind: EnumDescriptor) -> int | None:
        """Parse a word into its enum number. For an unknown word, suggest a synonym or a similar one."""
        text = self.plain(entry, key, "one word")
        if text is None:
            return None
        words = words_of(kind)
        word = text.lower().replace("-", "_")
        if word in words:
            return words[word]
        suggestion = _suggest_word(word, words)
        self._report.add(entry.line, f"{key} is {text!r}; it must be one of {', '.join(words)}{suggestion}")
        return None


def _suggest_word(word: str, known: Mapping[str, int]) -> str:
    """Return a suggestion to append to the error for an unknown word, or "" if no known word is close."""
    synonym = VALUE_SYNONYMS.get(word)
    if synonym in known:
        return f"; did you mean {synonym}?"
    near = difflib.get_close_matches(word, known, n=1)
    return f"; did you mean {near[0]}?" if near else ""


def _without_exponent(text: str) -> str:
    """Rewrite a whole number such as ``6e4`` or ``3.0`` as plain digits. Return any other text unchanged."""
    if not _FLOAT.fullmatch(text):
        return text
    number = Decimal(text)
    if number != number.to_integral_value():
        return text
    return str(int(number))


def words_of(kind: EnumDescriptor) -> dict[str, int]:
    """Map an enum's names in files to its numbers, omitting UNSPECIFIED.

    For example, ``OVERLAP_POLICY_BUFFER_ONE`` is written ``buffer_one``.
    """
    prefix = kind.values[0].name.removesuffix("UNSPECIFIED")
    return {each.name.removeprefix(prefix).lower(): each.number for each in kind.values if each.number}


def format_enum(kind: EnumDescriptor, number: int) -> str:
    return next((word for word, each in words_of(kind).items() if each == number), str(number))


def join_names(names: Sequence[str]) -> str:
    return " and ".join(names)
