"""Makes one short line from a payload, so that a person can tell which work an occurrence is.

Rules
  * An excerpt is as secret as its payload. Put it only into a field that viewers never get (visibility.py).
  * A text is masked before it is cut, because half a credential is no longer recognized.
  * Apart from parsing JSON, the work does not grow with the payload.
"""

from __future__ import annotations

import json
import re
import string
from collections import deque
from collections.abc import Iterator
from functools import lru_cache
from itertools import islice
from typing import NamedTuple

from tenure._base.credentials import MASK, is_credential, mask_text

from sidecar.text.display import one_line

EXCERPT_CHARS_MAX = 64
VALUE_CHARS_MAX = 40
LABEL_CHARS_MAX = 22
FIELDS_MAX = 3
# How much is examined: the values of a payload, the items of a list, and the characters of a text and of a name.
VALUES_MAX = 120
ITEMS_MAX = 3
TEXT_CHARS_MAX = 600
NAME_CHARS_MAX = 64

# Numbers keep their spelling.
_DECODER = json.JSONDecoder(parse_int=str, parse_float=str, parse_constant=str, strict=False)
_KEY_CHARACTERS = f"{string.ascii_letters}{string.digits}_.~+/=-"
_SUBJECTS = "customer|order|user|account|client|ticket|invoice|email|sender|recipient"
_ATTRIBUTES = "id|key|name|number|no|ref|address|value"
_SUBJECT = re.compile(rf"(?:(?:{_SUBJECTS})s?|\bfrom|\bto)(?:[-_.]?(?:{_ATTRIBUTES})s?)?$", re.IGNORECASE)
_IDENTIFIER = re.compile(r"(?:(?i:(?:\b|_)(?:id|key|name|number|ref|subject|title|url|path))|Id|ID|Name)s?$")
# These names say little without the name of their parent.
_ATTRIBUTE = re.compile(_ATTRIBUTES, re.IGNORECASE)
# A key that gives only the type of its value, as in {"$date": ...} or {"S": ...}.
_TYPE_TAG = re.compile(r"\$\w+|__\w+__|[A-Z]")
_MENTION = re.compile(rf"\b(?:{_SUBJECTS})\W{{1,3}}[\w-]{{0,12}}\d|(?<![^\s<])[\w.+-]++@\w", re.IGNORECASE)
# A name before its value: in a header, a form, XML, JSON inside a text, or a command line.
_NAMED = re.compile(
    r"""(?<![\w-])(?:(--[\w-]++|(?i:bearer)) |((?:(?i:api|access|secret|private) )?[\w-]++)[\\"' ]*+[:=>] ?)"""
)

_WORD_BOUNDARY = re.compile(r"(?<=[a-z0-9])(?=[A-Z])|[\W_]+")
_PERSONAL_NAME = re.compile(
    r"(?:^|_)(?:(?:(?:credit|debit)?card|pan|cv[vc]2?|csc|iban|ssn|social_security|pin|t?otp|passcode|passport"
    r"|bank_account)(?:_?(?:number|num|no|code))?|(?:cc|routing|account)_?num(?:ber)?"
    r"|(?:security|verification|sort)_code|(?:tax|national)_id)s?$"
)
_CARD = re.compile(r"(?<![\w-])[2-6]\d{3}(?:\d{10,15}|(?:[ -]\d{4}){3}|[ -]\d{6}[ -]\d{4,5})(?![\w-])")
_IBAN = re.compile(r"\b[A-Z]{2}\d\d(?:[A-Z0-9]{11,30}|(?: [A-Z0-9]{4}){2,7}(?: \d{1,3})?)\b", re.ASCII)
_SSN = re.compile(r"(?<![\w-])\d{3}-\d\d-\d{4}(?![\w-])")
_SPOKEN_CODE = re.compile(r"\b((?:pin|cv[vc]2?|ssn|otp)(?: code| number)?(?: is)? )\d+", re.IGNORECASE)
# One in ten long ids has the checksum of a card, so the name before it decides.
_ID_NAME = re.compile(
    r"(?:(?i:(?:order|invoice|ticket|tracking)s?[-_. ]?(?:number|no|ref)?|(?:\b|_)id)|Id|ID)s?\W{0,4}$"
)


class _Field(NamedTuple):
    label: str
    value: str


def excerpt_of(payload: bytes | None) -> str:
    """Return the most telling fields of JSON, a part of a text, or else the payload's size."""
    if not payload:
        return ""
    try:
        text = payload.decode().removeprefix("\ufeff")
    except UnicodeDecodeError:
        text = None
    if text is None or "\0" in text:  # Credentials in UTF-16 would not be recognized.
        return f"{len(payload):,} bytes of binary data"
    try:
        value = _DECODER.decode(text)
    except (ValueError, RecursionError):
        value = text
    excerpt = _excerpt_of_text(value) if isinstance(value, str) else _excerpt_of_fields(value)
    return f"{len(payload):,} bytes of text" if set(excerpt) - set(", ") == {"…"} else excerpt


def _excerpt_of_text(text: str) -> str:
    """Return the start of a text, or skip to an order or an address that would otherwise be cut off."""
    masked = _mask(text)
    mention = _MENTION.search(masked) if len(masked) > EXCERPT_CHARS_MAX else None
    if mention and mention.end() > VALUE_CHARS_MAX:
        masked = f"…{masked[mention.start() :]}"
    return _cut(masked, EXCERPT_CHARS_MAX)


def _excerpt_of_fields(document: object) -> str:
    shown: list[str] = []
    for label, value in sorted(_walk(document), key=_rank)[:FIELDS_MAX]:
        part = _cut(_mask(value, label), VALUE_CHARS_MAX)
        if label:
            part = f"{_cut(_mask(label), LABEL_CHARS_MAX)}={part}"
        if len(", ".join((*shown, part))) <= EXCERPT_CHARS_MAX:
            shown.append(part)
    return ", ".join(shown)


def _walk(document: object) -> Iterator[_Field]:
    """Yield a document's values, outermost first. Whatever has the name of a credential is masked as a whole."""
    queue = deque([("", document)])
    left = VALUES_MAX
    while queue:
        label, value = queue.popleft()
        if isinstance(value, dict | list):
            children = list(islice(_list_children(label, value), left))
            left -= len(children)
            queue += children
        elif isinstance(value, bool):
            yield _Field(label, str(value).lower())
        elif isinstance(value, str) and value:
            yield _Field(label, value)


def _list_children(label: str, parent: dict[str, object] | list[object]) -> Iterator[tuple[str, object]]:
    if isinstance(parent, list):
        for item in parent[:ITEMS_MAX]:
            yield label, item
            if _names_credential(item):  # as in ["Authorization", ...] or ["--token", ...]
                return
        return
    # As in {"name": "API_KEY", "value": ...}.
    is_secret_pair = any(_names_credential(parent.get(key)) for key in ("name", "key", "type", "Name", "Key"))
    for name, value in parent.items():
        is_secret = _names_credential(name) or (is_secret_pair and name in ("value", "Value"))
        yield _label_child(label, name), MASK if is_secret else value


def _label_child(parent: str, name: str) -> str:
    if len(name) > NAME_CHARS_MAX or (parent and _TYPE_TAG.fullmatch(name)):
        return parent
    needs_parent = 0 < len(parent) <= NAME_CHARS_MAX and _ATTRIBUTE.fullmatch(name)
    return f"{parent}.{name}" if needs_parent else name


def _names_credential(name: object) -> bool:
    return isinstance(name, str) and _is_secret_name(name[-NAME_CHARS_MAX:])


@lru_cache(maxsize=1_024)
def _is_secret_name(name: str) -> bool:
    return is_credential(name) or bool(_PERSONAL_NAME.search(_WORD_BOUNDARY.sub("_", name).lower()))


def _rank(field: _Field) -> tuple[bool, bool, int]:
    return field.value in (MASK, "true", "false"), len(field.value) > 2 * VALUE_CHARS_MAX, _rank_label(field.label)


@lru_cache(maxsize=1_024)
def _rank_label(label: str) -> int:
    if _SUBJECT.search(label):
        return 0
    return 1 if _IDENTIFIER.search(label) else 2


def _mask_numbers(text: str, label: str) -> str:
    """Mask the numbers of cards, bank accounts and persons by their form, unless they are named as an id."""

    def mask(found: re.Match[str], is_valid: bool = True) -> str:
        before = found.string[: found.start()] or label
        return MASK if is_valid and not _ID_NAME.search(before[-NAME_CHARS_MAX:]) else found[0]

    text = _IBAN.sub(lambda found: mask(found, " " in found[0] or _has_iban_checksum(found[0])), text)
    text = _CARD.sub(lambda found: mask(found, _has_card_checksum(found[0])), text)
    return _SPOKEN_CODE.sub(rf"\g<1>{MASK}", _SSN.sub(mask, text))


def _has_card_checksum(number: str) -> bool:
    digits = [int(each) for each in reversed(number) if each.isdecimal()]
    return (sum(digits[::2]) + sum(sum(divmod(2 * each, 10)) for each in digits[1::2])) % 10 == 0


def _has_iban_checksum(iban: str) -> bool:
    return int("".join(str(int(each, 36)) for each in iban[4:] + iban[:4])) % 97 == 1


def _mask(text: str, label: str = "") -> str:
    """Return the start of a text on one line, without credentials."""
    masked = _mask_numbers(mask_text(" ".join(text[:TEXT_CHARS_MAX].split())), label)
    if len(text) > TEXT_CHARS_MAX:
        # The last word is incomplete, so it may be the unrecognized start of a key or of a URL's password.
        words, space, last = masked.rpartition(" ")
        masked = f"{words}{space}{last.partition('://')[0]}".rstrip(_KEY_CHARACTERS) + "…"
    for named in _NAMED.finditer(masked):
        if _names_credential(named[1] or named[2]):
            return masked[: named.end()] + MASK  # Nothing tells where such a value ends.
    return masked


def _cut(text: str, most: int) -> str:
    escaped = one_line(text[: most + 1])
    return escaped if len(escaped) <= most else f"{escaped[: most - 1]}…"
