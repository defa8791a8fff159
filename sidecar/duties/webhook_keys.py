"""The keys and credentials in the file ``hooks_key``, and signatures as https://www.standardwebhooks.com defines them.

Each line has a key, optionally followed by the URL prefix of the receiver that it belongs to. A message is signed with
all keys of the longest prefix that covers its URL. Keys without a prefix sign all other messages.

A line that starts with Basic or Bearer has the credentials for a prefix. They are kept here and not in a webhook's URL,
so that they never enter the cluster's state, from which they could be shown.
"""

from __future__ import annotations

import base64
import hmac
import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from urllib.parse import urlsplit

from sidecar.duties.webhook_urls import check_url, covers

SECRET_BYTES_MIN = 24
SECRET_PREFIX = "whsec_"
FILE_BYTES_MAX = 262_144


@dataclass(frozen=True)
class Key:
    secret: bytes = field(repr=False)
    url_prefix: str = field(repr=False)
    is_credential: bool = False  # ``secret`` is then the value of the header Authorization


def read_keys(file: Path) -> list[Key]:
    """Read the keys and credentials. Raise ValueError, with a message for the user, if that fails."""
    try:
        with file.open("rb") as opened:
            content = opened.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise ValueError(f"hooks_key cannot be read: {error.strerror}") from error
    if len(content) > FILE_BYTES_MAX:
        raise ValueError(f"hooks_key must not be larger than {FILE_BYTES_MAX // 1024} KiB")
    return _parse_file(content)


@lru_cache(maxsize=1)
def _parse_file(content: bytes) -> list[Key]:
    lines = enumerate(content.decode(errors="replace").splitlines(), 1)
    keys = [_parse_key(line, f"line {number} of hooks_key") for number, line in lines if line.strip()]
    if not keys:
        raise ValueError("hooks_key is empty; 'openssl rand -base64 32' writes a key")
    return keys


def _parse_key(line: str, where: str) -> Key:
    """Parse a line with a signing key or with credentials. ``where`` names the line in errors."""
    encoded, *rest = line.split()
    if encoded.lower() in ("basic", "bearer"):
        return _parse_credentials(line, where)
    try:
        secret = base64.b64decode(encoded.removeprefix(SECRET_PREFIX), validate=True)
    except ValueError:
        raise ValueError(f"{where} must be base64, as 'openssl rand -base64 32' writes it") from None
    if len(secret) < SECRET_BYTES_MIN:
        raise ValueError(f"{where} must have {SECRET_BYTES_MIN} bytes or more")
    url_prefix = " ".join(rest)
    if url_prefix and check_url(url_prefix):
        raise ValueError(f"{where} must have one key, and after it at most one URL prefix")
    return Key(secret, url_prefix)


def _parse_credentials(line: str, where: str) -> Key:
    found = re.fullmatch(
        r"\s*(?:basic\s+(?P<login>[^:]*:.*?)|bearer\s+(?P<token>[!-~]+))\s+(?P<url>\S+)\s*", line, re.IGNORECASE
    )
    if found is None or check_url(found["url"]):
        raise ValueError(f"{where} must be 'Basic USER:PASSWORD URL' or 'Bearer TOKEN URL', where URL is a prefix")
    if found["login"]:
        encoded = base64.b64encode(found["login"].encode()).decode()
        header = f"Basic {encoded}"
    else:
        header = f"Bearer {found['token']}"
    return Key(header.encode(), found["url"], is_credential=True)


def keys_for(file: Path | None, url: str) -> list[Key]:
    """Return the keys that sign a message to a URL. Raise ValueError if there are none."""
    if file is None:
        raise ValueError("the generic format is signed, and the setting hooks_key is not set")
    signing_keys = [key for key in read_keys(file) if not key.is_credential]
    keys = _best_matches(signing_keys, url)
    if not keys:
        raise ValueError("hooks_key has no key for this URL; add one with its prefix, or one without a prefix")
    return keys


def authorization_for(file: Path | None, url: str) -> str:
    """Return the value of the header Authorization, or "" for none. Raise ValueError if the file is unusable."""
    if file is None:
        return ""
    credentials = [key for key in read_keys(file) if key.is_credential]
    found = _best_matches(credentials, url)
    # If several lines have the same prefix, the last one applies.
    return found[-1].secret.decode() if found else ""


def sign(keys: Iterable[Key], message_id: str, at_s: int, body: bytes) -> str:
    """Return the value of the header Webhook-Signature."""
    signed = b".".join((message_id.encode(), str(at_s).encode(), body))
    return " ".join(f"v1,{base64.b64encode(hmac.digest(key.secret, signed, 'sha256')).decode()}" for key in keys)


def _best_matches(keys: Iterable[Key], url: str) -> list[Key]:
    """Return the keys with the longest prefix that covers ``url``."""
    fitting = [key for key in keys if not key.url_prefix or covers(key.url_prefix, url)]
    longest = max(map(_specificity, fitting), default=0)
    return [key for key in fitting if _specificity(key) == longest]


def _specificity(key: Key) -> int:
    """Rank a key by the length of its prefix's path. A key without a prefix ranks lowest."""
    return len(urlsplit(key.url_prefix).path.rstrip("/")) if key.url_prefix else -1
