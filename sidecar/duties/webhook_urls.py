"""Validates webhook URLs, and compares them with the prefixes in ``hooks_allowed``."""

from __future__ import annotations

from collections.abc import Sequence
from urllib.parse import SplitResult, urlsplit

PORTS = {"http": 80, "https": 443}


def check_url(target: str) -> str:
    """Return the reason why ``target`` is not a valid webhook URL, or "" if it is valid."""
    try:
        _split_url(target)
    except ValueError as error:
        return str(error)
    return ""


def check_allowed(target: str, allowed: Sequence[str]) -> str:
    """Return the reason why webhooks must not be sent to ``target``, or "" if they may."""
    if wrong := check_url(target):
        return wrong
    if any(covers(entry, target) for entry in allowed):
        return ""
    wanted = _split_url(target)
    where = f"{wanted.scheme}://{wanted.netloc}"
    # The entries are not listed, because their paths may be secrets of other tenants.
    if allowed:
        return f"the setting hooks_allowed does not cover {where} with this path"
    return f"the setting hooks_allowed does not cover {where}: it is empty"


def covers(prefix: str, target: str) -> bool:
    """Return whether a URL has the scheme, host and port of ``prefix``, and is at or below its path."""
    entry = _split_url(prefix)
    wanted = _split_url(target)
    same = (entry.scheme, entry.hostname, port_of(entry)) == (wanted.scheme, wanted.hostname, port_of(wanted))
    return same and f"{wanted.path}/".startswith(f"{entry.path.rstrip('/')}/")


def _split_url(url: str) -> SplitResult:
    """Split a webhook URL. Raise ValueError unless it is a plain HTTP or HTTPS URL."""
    parts = urlsplit(url)
    is_plain_text = url.isascii() and url.isprintable() and " " not in url
    if parts.scheme not in PORTS or not parts.hostname or not is_plain_text:
        raise ValueError("it is not an http or https URL")
    if parts.username is not None:
        raise ValueError(
            "a webhook URL must not contain a user name; put credentials into the sidecar's hooks_key file"
        )
    # Such segments, also percent-encoded, could lead out of an allowed prefix.
    if "/../" in f"{parts.path}/" or "/./" in f"{parts.path}/" or "%2e" in url.lower():
        raise ValueError("a webhook URL must not contain '.' or '..' path segments")
    try:
        port_of(parts)
    except ValueError:  # The original error quotes the "port", which in https://user:pass/word@host is a password.
        raise ValueError("its port is not a number from 0 to 65535") from None
    return parts


def port_of(parts: SplitResult) -> int:
    return parts.port or PORTS[parts.scheme]
