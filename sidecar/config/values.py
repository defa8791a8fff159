"""Parses and formats the value of a single setting."""

from __future__ import annotations

import grp
import ipaddress
import re
from collections.abc import Callable, Mapping
from pathlib import Path

from sidecar.core.kernel.field_bounds import TENANT_BYTES_MAX

HTTP_URL = re.compile(
    r"https?://[A-Za-z0-9._-]+(:\d{1,5})?(/[\w.~/-]*)?|https?://\[[0-9a-fA-F:]+\](:\d{1,5})?(/[\w.~/-]*)?", re.ASCII
)
# The value of otlp_endpoint that leaves the URL to OpenTelemetry's own variables.
OTLP_FROM_ENV = "env"
_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
TENANT_NAME = re.compile(rf"[A-Za-z0-9._-]{{1,{TENANT_BYTES_MAX}}}")
_WHOLE = re.compile(r"([+-]?[0-9]+(?:_[0-9]+)*)(?:\.0+)?")
_TRUE = (1, "1", "true", "t", "yes", "y", "on")
_FALSE = (0, "0", "false", "f", "no", "n", "off")

ID_ALLOWED = "1 to 64 letters, digits, '.', '_' or '-', starting with a letter or digit"
ADDRESS_ALLOWED = "host:port, with an IPv6 host in brackets"


def split_address(address: str) -> tuple[str, int]:
    """Split ``host:port`` into its parts. Raise ValueError, naming the expected format, if it is malformed."""
    host, _, port = address.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        raise ValueError(f"must be {ADDRESS_ALLOWED}")  # an IPv6 host without brackets
    is_odd_host = any(character.isspace() or character in "[]" for character in host)
    is_numeric_port = port.isascii() and port.isdigit()
    if not host or is_odd_host or not is_numeric_port or int(port) > 65_535:
        raise ValueError(f"must be {ADDRESS_ALLOWED}")
    return host, int(port)


def is_id(value: str) -> bool:
    return _ID.fullmatch(value) is not None


def is_loopback(host: str) -> bool:
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


# Each parser below takes a value from a flag, an environment variable or the settings file. If the value is invalid,
# the parser raises a ValueError that describes the allowed values.


def parse_text(value: object) -> str:
    if not isinstance(value, str):
        raise ValueError("must be text, in quotes")
    return value


def parse_bool(value: object) -> bool:
    word = value.lower() if isinstance(value, str) else value
    if word not in _TRUE + _FALSE:
        raise ValueError("must be true or false")
    return word in _TRUE


def whole_number(value: object) -> int | None:
    """Return the integer in a value such as 5, 5.0 or "5_000", or None if it is not a whole number."""
    if isinstance(value, str):
        found = _WHOLE.fullmatch(value)
        return int(found[1]) if found else None
    return int(value) if isinstance(value, int | float) and value % 1 == 0 else None


def one_of(*choices: str) -> Callable[[object], object]:
    def read(value: object) -> object:
        word = value.lower() if isinstance(value, str) else value
        if word not in choices:
            raise ValueError(f"must be one of {', '.join(choices)}")
        return word

    return read


def parse_otlp_endpoint(value: object) -> str:
    text = parse_text(value)
    return OTLP_FROM_ENV if text.lower() == OTLP_FROM_ENV else text


def parse_path(value: object) -> Path:
    return value if isinstance(value, Path) else Path(parse_text(value))


def parse_optional_path(value: object) -> Path | None:
    return None if value in ("", None) else parse_path(value)


def _split_peers(value: str) -> dict[str, str]:
    peers: dict[str, str] = {}
    for part in parse_list(value):
        node, equals, address = part.partition("=")
        if not equals:
            raise ValueError("must be a list like n1=host:port,n2=host:port,n3=host:port")
        if node in peers:
            raise ValueError(f"names the node {node} twice")
        peers[node] = address
    return peers


def parse_list(value: object) -> tuple[str, ...]:
    if isinstance(value, str):
        return tuple(filter(None, (part.strip() for part in value.split(","))))
    if not isinstance(value, list | tuple):
        raise ValueError("must be a list or comma-separated text")
    return tuple(map(parse_text, value))


def parse_mode(value: object) -> int:
    """Parse a file mode. Text is read as octal. TOML's numbers 0o660 and 660 both mean 0660."""
    if isinstance(value, str) and re.fullmatch(r"0?[0-7]{3}", value):
        return int(value, 8)
    mode = None if isinstance(value, str) else whole_number(value)
    if mode is None:
        raise ValueError("must be an octal mode like 0660")
    # As a decimal number, 660 exceeds the permission bits, so its digits were meant as octal.
    if mode > 0o777 and re.fullmatch(r"[0-7]{3}", str(mode)):
        return int(str(mode), 8)
    return mode


def parse_address(value: object) -> str:
    """Return ``host:port`` unchanged after validating it. An empty address is allowed."""
    if address := parse_text(value):
        split_address(address)
    return address


def parse_id(value: object) -> str:
    name = parse_text(value)
    if name and not is_id(name):
        raise ValueError(f"must be {ID_ALLOWED}")
    return name


def parse_peers(value: object) -> dict[str, str]:
    peers = dict(value) if isinstance(value, Mapping) else _split_peers(parse_text(value))
    for node, address in peers.items():
        parse_id(node)
        _, port = split_address(parse_text(address))
        if port == 0:
            raise ValueError(f"the address of {node} needs a port from 1 to 65535")
    return peers


def parse_tenants(value: object) -> tuple[str, ...]:
    tenants = parse_list(value)
    for tenant in tenants:
        if not TENANT_NAME.fullmatch(tenant):
            allowed = f"1 to {TENANT_BYTES_MAX} letters, digits, '.', '_' or '-'"
            raise ValueError(f"each tenant must be {allowed}; {tenant!r} is not")
    if not tenants:
        raise ValueError("must name at least one tenant")
    # Drop duplicates but keep the order, because the first tenant is the default for agents.
    return tuple(dict.fromkeys(tenants))


def parse_base_url(value: object) -> str:
    """Parse an optional URL to which paths are appended, and remove its trailing slash."""
    url = parse_text(value)
    if url and not HTTP_URL.fullmatch(url):
        raise ValueError("must be a URL such as https://tenure.example.org, without a query or a fragment")
    return url.rstrip("/")


def parse_urls(value: object) -> tuple[str, ...]:
    addresses = parse_list(value)
    for each in addresses:
        if HTTP_URL.fullmatch(each):
            continue
        if "@" in each:
            raise ValueError("must be URLs without a user name; credentials belong in the file hooks_key")
        raise ValueError(f"must be URLs such as https://hooks.example.org/tenure; {each!r} is not")
    return addresses


def format_value(value: object) -> str:
    """Format a value the way it would be written in an environment variable."""
    match value:
        case None | "":
            return "(none)"
        case bool():
            return "true" if value else "false"
        case dict():
            return ",".join(f"{key}={item}" for key, item in value.items()) or "(none)"
        case tuple() | list():
            return ",".join(str(item) for item in value) or "(none)"
    return str(value)


def group_id(group: str) -> int | None:
    """Return the id of a group given by name or number, or None if no group has that name."""
    if group.isascii() and group.isdigit():
        return int(group)
    try:
        return grp.getgrnam(group).gr_gid
    except KeyError:
        return None
