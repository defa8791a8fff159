"""The keys in the file ``hooks_key``, and signatures as https://www.standardwebhooks.com defines them.

Each line has a key, optionally followed by the URL prefix of the receiver that it belongs to. A message is signed with
all keys of the longest prefix that covers its URL. Keys without a prefix sign all other messages.
"""

from __future__ import annotations

import base64
import hmac
from collections.abc import Sequence
from dataclasses import dataclass, field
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


def read_keys(file: Path) -> list[Key]:
    """Read the signing keys. Raise ValueError, with a message for the user, if that fails."""
    try:
        with file.open("rb") as opened:
            content = opened.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise ValueError(f"hooks_key cannot be read: {error.strerror}") from error
    if len(content) > FILE_BYTES_MAX:
        raise ValueError(f"hooks_key must not be larger than {FILE_BYTES_MAX // 1024} KiB")
    lines = enumerate(content.decode("ascii", "replace").splitlines(), 1)
    keys = [_parse_key(line, f"line {number} of hooks_key") for number, line in lines if line.strip()]
    if not keys:
        raise ValueError("hooks_key is empty; 'openssl rand -base64 32' writes a key")
    return keys


def _parse_key(line: str, where: str) -> Key:
    encoded, *rest = line.split()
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


def sign(keys: Sequence[Key], url: str, message_id: str, at_s: int, body: bytes) -> str:
    """Return the value of the header Webhook-Signature. Raise ValueError if there is no key for the URL."""
    fitting = [key for key in keys if not key.url_prefix or covers(key.url_prefix, url)]
    if not fitting:
        raise ValueError("hooks_key has no key for this URL; add one with its prefix, or one without a prefix")
    longest = max(map(_specificity, fitting))
    signed = b".".join((message_id.encode(), str(at_s).encode(), body))
    digests = (hmac.digest(key.secret, signed, "sha256") for key in fitting if _specificity(key) == longest)
    return " ".join(f"v1,{base64.b64encode(digest).decode()}" for digest in digests)


def _specificity(key: Key) -> int:
    return len(urlsplit(key.url_prefix).path.rstrip("/")) if key.url_prefix else -1
