"""Normalization of the names of leases, keys, jobs and tenants, and the check of a group's name."""

from __future__ import annotations

import re
import unicodedata
from hashlib import blake2b

from tenure._base import errors

_PLAIN = re.compile(r"[a-z0-9]+([._-][a-z0-9]+)*")
PLAIN_MAX = 64
GROUP_BYTES_MAX = 256


def normalize_name(name: str | bytes, field: str = "name") -> str:
    """Decode a name and normalize it to NFC as the cluster does, so that names that look alike are equal.

    Raises InvalidArgument if the name is neither text nor UTF-8 bytes.
    """
    if isinstance(name, (bytes, bytearray)):
        try:
            name = name.decode()
        except UnicodeDecodeError:
            raise errors.InvalidArgument(f"{field} is not UTF-8: {name!r}", facts={"field": field}) from None
    if not isinstance(name, str):
        raise errors.InvalidArgument(f"{field} must be text, not {type(name).__name__}", facts={"field": field})
    return name if name.isascii() else unicodedata.normalize("NFC", name)


def file_name(text: str) -> str:
    """Make text safe for a file name or an HTTP header. Different texts stay different, even if case is ignored."""
    if len(text) <= PLAIN_MAX and _PLAIN.fullmatch(text):
        return text
    start = re.sub("[^A-Za-z0-9]+", "-", text[:PLAIN_MAX]).strip("-")
    return f"{start}-{blake2b(text.encode(errors='surrogatepass'), digest_size=8).hexdigest()}".lstrip("-")


def group_name(group: object) -> str:
    """Return a group as the API takes it, where "" means none. An empty name would silently lose the order."""
    if group is None:
        return ""
    if not isinstance(group, str) or not group or "\0" in group:
        message = f'group must be text that is not empty and has no NUL, not {group!r:.80}: pass one such as "ticket-7"'
        raise errors.InvalidArgument(f"{message}, or omit it", facts={"field": "group"})
    if (size := len(group.encode())) > GROUP_BYTES_MAX:
        message = f"group has {size} bytes, and the limit is {GROUP_BYTES_MAX}: pass an ID or a hash"
        raise errors.InvalidArgument(message, facts={"field": "group"})
    return group


def job_name(name: str, tenant: str) -> str:
    """Return NAME from NAME or TENANT/NAME. Raise ValueError if TENANT is not the client's tenant."""
    prefix, slash, rest = normalize_name(name, "job").rpartition("/")
    if not rest or "/" in prefix:
        raise ValueError(f"a job is written NAME or TENANT/NAME, not {name!r}")
    if slash and prefix != tenant:
        raise ValueError(f"job {name!r} is in tenant {prefix!r}, but this client uses {tenant!r}: connect(tenant=...)")
    return rest
