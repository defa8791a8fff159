"""Chooses the proxy for a webhook from the variables HTTPS_PROXY and NO_PROXY, or their lower-case forms.

Loopback is always reached directly. So are http:// URLs: such receivers are internal, and a proxy could read the
secrets in their paths.
"""

from __future__ import annotations

import base64
import ipaddress
from collections.abc import Mapping
from dataclasses import dataclass, field
from urllib.parse import SplitResult, unquote_to_bytes, urlsplit

from sidecar.duties.webhook_urls import PORTS, port_of


@dataclass(frozen=True)
class Proxy:
    url: SplitResult  # without credentials
    authorization: str = field(default="", repr=False)


def find_proxy(url: SplitResult, environment: Mapping[str, str]) -> Proxy | None:
    """Return the proxy for a URL, or None for a direct connection. Raise ValueError if the proxy's URL is invalid."""
    proxy = _read_variable(environment, "HTTPS_PROXY")
    exceptions = _read_variable(environment, "NO_PROXY")
    if not proxy or url.scheme != "https":
        return None
    host = (url.hostname or "").rstrip(".")
    direct = ("localhost", "127.0.0.0/8", "::1", *exceptions.lower().replace(",", " ").split())
    if any(_matches(entry, host, port_of(url)) for entry in direct):
        return None
    return _parse_proxy(proxy)


def _read_variable(environment: Mapping[str, str], name: str) -> str:
    """Return an environment variable, preferring its lowercase spelling."""
    return (environment.get(name.lower()) or environment.get(name, "")).strip()


def _matches(entry: str, host: str, port: int) -> bool:
    """Return whether a NO_PROXY entry (*, a domain, an address or a network, maybe with a port) covers a host."""
    if entry == "*":
        return True
    has_port = entry.count(":") == 1 or "]:" in entry  # An IPv6 address has colons of its own.
    if has_port:
        entry, _, only_port = entry.rpartition(":")
        if only_port != str(port):
            return False
    try:
        address = ipaddress.ip_address(host)
    except ValueError:  # The host is a name. An entry covers its own domain and all subdomains.
        domain = entry.removeprefix("*").strip(".")
        return host == domain or host.endswith(f".{domain}")
    try:
        return address in ipaddress.ip_network(entry.strip("[]"), strict=False)
    except ValueError:  # The entry is a name, which covers no address.
        return False


def _parse_proxy(text: str) -> Proxy:
    """Split the value of HTTPS_PROXY into a URL and credentials. Raise ValueError if it is invalid."""
    try:
        url = urlsplit(text if "://" in text else f"http://{text}")
        # An "@" after the host means that a character of the password has ended the host early.
        after_host = url.path + url.query + url.fragment
        is_valid = url.scheme in PORTS and url.hostname and port_of(url) and "@" not in after_host
    except ValueError:  # Its message may contain the password.
        is_valid = False
    if not is_valid:
        raise ValueError("HTTPS_PROXY must be a URL such as http://USER:PASSWORD@HOST:3128, with percent-encoding")
    if url.username is None:
        return Proxy(url)
    credentials = base64.b64encode(unquote_to_bytes(f"{url.username}:{url.password or ''}")).decode()
    return Proxy(url._replace(netloc=url.netloc.rpartition("@")[2]), f"Basic {credentials}")
