"""Formats API values for terminal output."""

from __future__ import annotations

import datetime
import json
import re
import shlex
from typing import Any

# Maximum number of characters of a result to print.
CONTENT_MAX = 10_000


def as_json(value: Any, *, ascii_only: bool = False) -> str:
    """Format a value as one line of JSON, escaping characters that are unsafe to send to a terminal."""
    text = json.dumps(value, ensure_ascii=ascii_only)
    if text.isprintable():
        return text
    # A character is safe if ``one_line`` leaves it unescaped.
    return "".join(c if one_line(c) == c else _escape_for_json(c) for c in text)


def author(identity: str, actor: str) -> str:
    """Name who did something. The unverified ``actor`` is quoted, so that it cannot pass for an identity."""
    is_anonymous = identity == "anybody"  # all callers on a listener without authentication
    if not actor or actor == identity:
        return "an unknown user" if is_anonymous else one_line(identity)
    if is_anonymous or not identity:
        return as_json(actor)
    return f"{one_line(identity)} as {as_json(actor)}"


def _escape_for_json(character: str) -> str:
    """Return the character as JSON escapes, one for each of its two-byte UTF-16 units."""
    units = character.encode("utf-16-be", "surrogatepass")
    return "".join(f"\\u{units[at : at + 2].hex()}" for at in range(0, len(units), 2))


def pluralize(number: int, noun: str) -> str:
    """Format a count with its noun: ``1 run``, ``2 runs``."""
    return f"{number} {noun}{'' if number == 1 else 's'}"


def wall(ms: int) -> str:
    """Format a wall-clock time in UTC, with milliseconds."""
    moment = datetime.datetime.fromtimestamp(ms / 1_000, datetime.UTC)
    return moment.strftime("%Y-%m-%d %H:%M:%S.") + f"{ms % 1_000:03d}Z"


def enum(message: Any, field: str) -> str:
    """Format an enum field of a message: ``RECORD_STATE_IN_PROGRESS`` becomes ``in progress``."""
    kind = message.DESCRIPTOR.fields_by_name[field].enum_type
    return enum_word(kind, kind.values_by_number[getattr(message, field)].name)


def enum_word(kind: Any, name: str) -> str:
    """Format the name of an enum value as lower-case words, without the enum's prefix."""
    prefix = kind.values[0].name.removesuffix("UNSPECIFIED")  # The first value is like RECORD_STATE_UNSPECIFIED.
    return name.removeprefix(prefix).lower().replace("_", " ")


def quote(text: str) -> str:
    """Quote text for a shell, if it needs quotes."""
    return text if re.fullmatch(r"[\w@%+=:,./-]+", text) else shlex.quote(text)


def pasteable(text: str) -> str:
    """Like ``quote``, but the result is always one line of printable characters."""
    if text.isprintable():
        return quote(text)
    # Bash and zsh decode $'...', so control characters survive without being sent to the terminal.
    escaped = "".join(map(_escape_for_shell, text))
    return f"$'{escaped}'"


def _escape_for_shell(character: str) -> str:
    if character.isprintable() and character not in "\\'!":
        return character
    return "".join(f"\\x{byte:02x}" for byte in character.encode())


def qualified_name(thing: Any, name: str, *, everywhere: bool) -> str:
    """Return a shell-quoted name for a listing, prefixed with the tenant if the listing covers all tenants."""
    return quote(f"{thing.tenant}/{name}" if everywhere else name)


def content(data: bytes) -> str:
    """Format a program's result as text, or as hexadecimal if it is not UTF-8, and truncate it if it is long.

    The text is not escaped. Pass it through ``foreign`` before printing it.
    """
    try:
        text = data.decode()
    except UnicodeDecodeError:
        text = "0x" + data.hex()
    whole = len(text) <= CONTENT_MAX
    return text if whole else f"{text[:CONTENT_MAX]}… ({len(data):,} bytes; use --json for the full content)"


def one_line(text: str) -> str:
    from tenure._base.escaping import one_line  # Imported late so that `tenure version` does not load the client.

    return one_line(text)


def foreign(text: str, indent: int = 2) -> str:
    """Make text from another program safe to print: escape control characters, and indent further lines."""
    from tenure._base.escaping import escape_lines

    return escape_lines(text, indent)
