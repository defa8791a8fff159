"""Escaping that keeps users' text from becoming a link, a mention or markup in a chat."""

from __future__ import annotations

import re
from collections.abc import Callable

ZERO_WIDTH_SPACE = "\u200b"
# Chats link bare domains, addresses and URLs, and expand @name, #channel and :emoji:. None of them has an escape
# sequence for that, so an invisible character breaks the pattern.
_AUTOMATIC = re.compile(r"[@#](?=\S)|:(?=[^\s\d])|(?<=\S)[.。](?=[^\W\d])|(?<=\d)\.(?=\d+\.\d)|\](?=[(\[])")
# Slack has no escape sequence for emphasis either, so similar characters replace its markers.
_SLACK = str.maketrans({"&": "&amp;", "<": "&lt;", ">": "&gt;", "*": "\u2217", "~": "\u223c", "`": "'"})
_OUTER_UNDERSCORE = re.compile(r"(?<![0-9A-Za-z])_|_(?![0-9A-Za-z])")
_MARKDOWN = re.compile(r"[\\*_~`|<>\[\]]")


def break_links(text: str) -> str:
    return _AUTOMATIC.sub(rf"\g<0>{ZERO_WIDTH_SPACE}", text)


def escape_slack(text: str) -> str:
    """Escape text for Slack, and for receivers such as Mattermost that read Slack's messages as Markdown."""
    return _OUTER_UNDERSCORE.sub("\uff3f", break_links(text).translate(_SLACK))


def escape_markdown(text: str) -> str:
    return _MARKDOWN.sub(r"\\\g<0>", break_links(text))


def label_command(label: str, command: str, escape: Callable[[str], str], code: str) -> str:
    """Return an escaped line that ends with a command. The command may contain only names that are ``is_plain``.

    Escaping would break a command, so one that needs it is put between the format's ``code`` marks instead.
    """
    return escape(label) + (command if escape(command) == command else code + command + code)


def is_plain(name: str) -> bool:
    """Return whether a name is short, and cannot end a code span, mention anybody or hold a URL."""
    return "://" not in name and re.fullmatch(r"[\w.-]{1,128}|[\w/: -]{1,128}", name) is not None
