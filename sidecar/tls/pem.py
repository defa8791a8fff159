"""Reads names and dates from certificates, for messages and warnings. All trust decisions are left to OpenSSL.

The ``ssl`` module cannot read these fields from a file, and ``cryptography`` would add 10 MB to each sidecar. RFC 5280,
section 4.1, defines the format.
"""

from __future__ import annotations

import base64
import datetime
import re
import ssl
from collections.abc import Iterator
from typing import NamedTuple

_BLOCK = re.compile(rb"-----BEGIN (?:X509 )?CERTIFICATE-----([^-]*)-----END ")
# DER tags.
_VERSION = 0xA0
_EXTENSIONS = 0xA3
_URI = 0x86
_SHORT_TIME = 0x17
_ALTERNATIVE_NAMES = b"\x55\x1d\x11"  # 2.5.29.17


class Certificate(NamedTuple):
    """The parsed fields of a certificate. ``issuer`` and ``subject`` stay encoded because they are only compared."""

    der: bytes
    issuer: bytes
    subject: bytes
    begins: datetime.datetime
    ends: datetime.datetime
    uris: list[str]


def certificates(pem: bytes) -> list[Certificate]:
    """Parse all certificates in PEM data. Raise ValueError if there are none, or if one is corrupt."""
    found = [base64.b64decode(block) for block in _BLOCK.findall(pem)]
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=b"".join(found))  # Validates the encoding.
        return [_certificate(der) for der in found]
    except (ssl.SSLError, IndexError) as error:
        raise ValueError("a certificate is damaged") from error


def _certificate(der: bytes) -> Certificate:
    (whole,) = _contents(der)
    signed, _algorithm, _signature = _contents(whole)
    # The version is optional. Without it, the following fields have fixed positions.
    fields = [content for tag, content in _elements(signed) if tag != _VERSION]
    _serial, _algorithm, issuer, validity, subject, *_ = fields
    begins, ends = (_time(tag, content.decode()) for tag, content in _elements(validity))
    extensions = dict(_elements(signed)).get(_EXTENSIONS)
    return Certificate(der, issuer, subject, begins, ends, _uris(extensions) if extensions else [])


def _uris(extensions: bytes) -> list[str]:
    """Return the URIs among the subject alternative names in a certificate's encoded extensions."""
    # Both the extensions and the names are wrapped in one SEQUENCE, which ``_contents(...)[0]`` opens.
    for extension in _contents(_contents(extensions)[0]):
        kind, *_critical, value = _contents(extension)
        if kind == _ALTERNATIVE_NAMES:
            return [name.decode() for tag, name in _elements(_contents(value)[0]) if tag == _URI]
    return []


def _time(tag: int, text: str) -> datetime.datetime:
    """Parse an X.509 time. The short form has a two-digit year, which stands for 1950 to 2049."""
    if tag == _SHORT_TIME:
        century = "20" if text[:2] < "50" else "19"
        text = century + text
    return datetime.datetime.fromisoformat(f"{text[:8]}T{text[8:]}").replace(tzinfo=datetime.UTC)


def _contents(der: bytes) -> list[bytes]:
    return [content for _, content in _elements(der)]


def _elements(der: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the tag and content of each top-level DER element."""
    while der:
        tag = der[0]
        size = der[1]
        start = 2
        if size & 0x80:  # Long form: the low seven bits give the number of length bytes.
            start += size & 0x7F
            size = int.from_bytes(der[2:start])
        yield tag, der[start : start + size]
        der = der[start + size :]
