"""Parses, resolves and probes sidecar addresses, opens gRPC channels, and explains connection failures."""

from __future__ import annotations

import asyncio
import errno
import ipaddress
import logging
import os
import socket
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import quote

import grpc
import grpc.aio

from tenure._base.errors import ConnectError
from tenure._base.runtime import forks
from tenure._base.socket_id import read_socket_id

log = logging.getLogger("tenure")

DEFAULT_ADDRESS = "unix:/run/tenure/tenure.sock"
ADDRESS_VARIABLE = "TENURE_ADDRESS"
# The environment variable that holds the client's access token.
TOKEN_VARIABLE = "TENURE_TOKEN"

# The sidecar accepts at most one ping every 10 s. With these values, a dead peer is detected within 30 s.
KEEPALIVE_TIME_MS = 20_000
KEEPALIVE_TIMEOUT_MS = 10_000
# Durations for DNS lookups, in seconds. LOOKUP_TIMEOUT is the timeout for a name without a cached result, and
# LOOKUP_KNOWN for a name with one. A lookup that takes longer than LOOKUP_SLOW logs a warning.
LOOKUP_TIMEOUT = 15.0
LOOKUP_KNOWN = 0.1
LOOKUP_SLOW = 1.0
MESSAGE_BYTES_MAX = 16 * 1024 * 1024

CHANNEL_OPTIONS: Sequence[tuple[str, int | str]] = (
    ("grpc.keepalive_time_ms", KEEPALIVE_TIME_MS),
    ("grpc.keepalive_timeout_ms", KEEPALIVE_TIMEOUT_MS),
    # gRPC's ping timeout defaults to one minute. The keepalive timeout above has no effect unless the ping timeout is
    # lowered too.
    ("grpc.http2.ping_timeout_ms", KEEPALIVE_TIMEOUT_MS),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
    # Disable gRPC's retries, because the client retries by itself, with the same request id and within the caller's
    # timeout.
    ("grpc.enable_retries", 0),
    ("grpc.initial_reconnect_backoff_ms", 100),
    # gRPC also uses this value as its connect timeout, so it must be long enough for a sidecar that is briefly busy.
    ("grpc.min_reconnect_backoff_ms", 5_000),
    ("grpc.max_reconnect_backoff_ms", 1_000),
    # Give each channel its own connection, so that a new stream never reuses a dead one.
    ("grpc.use_local_subchannel_pool", 1),
    # The sidecar is nearby, so ignore proxy settings in the environment.
    ("grpc.enable_http_proxy", 0),
)
SOCKET_OPTIONS: Sequence[tuple[str, int | str]] = (
    ("grpc.default_authority", "localhost"),
    # Use a fixed flow-control window, which saves the pings that gRPC would send to size it. Older versions of gRPC
    # then use 64 KiB whatever the second option requests, which is enough for a local socket but not for TCP.
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.lookahead_bytes", 4 * 1024 * 1024),
)


@dataclass(frozen=True, slots=True)
class Address:
    """A sidecar address: ``unix:/path`` or ``host:port``."""

    target: str
    # The IP address that `probe` resolved the host name to, as a gRPC target. It saves gRPC a second DNS lookup.
    found_at: str = field(default="", compare=False)
    # The access token to present there. None means TOKEN_VARIABLE.
    token: str | None = field(default=None, compare=False, repr=False)

    @property
    def path(self) -> str | None:
        """The path of the Unix socket, or None for TCP."""
        return self.target.removeprefix("unix:") if self.target.startswith("unix:") else None

    @property
    def host(self) -> str:
        return self.target.rpartition(":")[0].strip("[]")

    @property
    def port(self) -> int:
        return int(self.target.rpartition(":")[2])

    @property
    def named(self) -> bool:
        """True if the host is a name that needs a DNS lookup."""
        if self.path is not None:
            return False
        try:
            ipaddress.ip_address(self.host)
        except ValueError:
            return True
        return False

    @property
    def local(self) -> bool:
        """True if traffic to this address stays on this machine."""
        if self.path is not None or self.host == "localhost":
            return True
        try:
            return ipaddress.ip_address(self.host).is_loopback
        except ValueError:
            return False

    def __str__(self) -> str:
        return self.target


# If set, every client connects to these addresses. The fake cluster sets it (testing/cluster.py).
override: tuple[Address, ...] | None = None


def parse_addresses(address: str | Sequence[str] | None) -> tuple[Address, ...]:
    """Parse ``address``, or else ``TENURE_ADDRESS``, or else the default. Raise ValueError if it is malformed."""
    if override is not None:
        return override
    if address is None:
        address = os.environ.get(ADDRESS_VARIABLE) or DEFAULT_ADDRESS
    parts = address.split(",") if isinstance(address, str) else list(address)
    found = tuple(_parse(part.strip()) for part in parts if part.strip())
    if not found:
        raise ValueError(f"no address in {address!r}; use unix:/path/of/the.sock or host:port")
    return found


def _parse(text: str) -> Address:
    if text.startswith("unix:"):
        path = text.removeprefix("unix:").removeprefix("//")
        if not path.startswith("/"):
            raise ValueError(
                f"address {text!r}: the path of a unix socket must be absolute, as in unix:/run/tenure/tenure.sock"
            )
        return Address(f"unix:{path}")
    if text.startswith("/"):
        return Address(f"unix:{text}")
    host, _, port = text.rpartition(":")
    is_number = port.isascii() and port.isdigit()
    is_valid = host and is_number and 0 < int(port) < 65536
    if not is_valid:
        raise ValueError(f"address {text!r}: use unix:/path/of/the.sock or host:port")
    return Address(text)


def open_channel(address: Address, credentials: grpc.ChannelCredentials | None) -> grpc.aio.Channel:
    options = list(CHANNEL_OPTIONS)
    found_at = address.found_at
    # gRPC parses the target as a URI, so '#', '?' and '%' in the path must be escaped.
    target = address.target if address.path is None else f"unix:{quote(address.path)}"
    if address.path is not None:
        options += SOCKET_OPTIONS
        # A unix socket never uses TLS.
        credentials = None
    elif found_at:
        # gRPC dials the IP address that the probe has found, but requests must still name the host.
        options.append(("grpc.default_authority", address.target))
    if token := (os.environ.get(TOKEN_VARIABLE) if address.token is None else address.token):
        credentials = _add_access_token(credentials, address, token)
    if credentials is None:
        return grpc.aio.insecure_channel(found_at or target, options=options)
    if found_at and address.path is None:
        # The certificate is checked against the host name, and not against that IP address.
        options.append(("grpc.ssl_target_name_override", address.host))
    return grpc.aio.secure_channel(found_at or target, credentials, options=options)


def _add_access_token(tls: grpc.ChannelCredentials | None, address: Address, token: str) -> grpc.ChannelCredentials:
    # gRPC refuses to send an access token over an insecure channel. Without TLS, use its local credentials.
    kind = grpc.LocalConnectionType.LOCAL_TCP if address.path is None else grpc.LocalConnectionType.UDS
    call_credentials = grpc.access_token_call_credentials(token)
    return grpc.composite_channel_credentials(tls or grpc.local_channel_credentials(kind), call_credentials)


@dataclass(frozen=True, slots=True)
class ProbeResult:
    """The result of a connection attempt. If nothing is listening, ``problem`` explains why."""

    listening: bool
    # True only if the listening process has certainly exited. That process may have been a forwarder.
    gone: bool
    problem: str = ""
    # The resolved address (see `Address.found_at`). Empty unless the host is a name.
    found_at: str = ""
    # The value for `Attach.socket_id`. Empty for TCP.
    socket_id: str = ""


async def probe(address: Address, timeout: float, *, has_alternatives: bool = False) -> ProbeResult:
    """Check whether something is listening at an address. Network errors are returned in the result, never raised.

    ``timeout`` limits only the connection attempt. The DNS lookup has its own timeouts (see `_resolve`). With
    ``has_alternatives``, a slow lookup fails the probe early, and continues for a later one.
    """
    try:
        if address.path is not None:
            return _probe_socket(address.path)
        candidates = await _resolve(address, has_alternatives)
        async with asyncio.timeout(timeout):
            found_at = await _connect_first(address, candidates)
    except TimeoutError:
        problem = f"{address}: no answer to a connection attempt within {timeout:g} s"
        return ProbeResult(listening=False, gone=False, problem=problem)
    except OSError as error:
        # Only these errors prove that no sidecar is there. After any other, it may just be unreachable.
        gone = error.errno in (errno.ECONNREFUSED, errno.ENOENT)
        return ProbeResult(listening=False, gone=gone, problem=advice(address, error))
    return ProbeResult(listening=True, gone=False, found_at=found_at)


def _probe_socket(path: str) -> ProbeResult:
    """Connect to a Unix socket and disconnect. BlockingIOError means a full backlog, which also shows a listener."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as sock, suppress(BlockingIOError):
        sock.setblocking(False)
        sock.connect(path)
        forks.close_in_child(sock.getpeername())
    return ProbeResult(listening=True, gone=False, socket_id=read_socket_id(path))


# The results of getaddrinfo: family, type, protocol, canonical name and socket address.
_Candidates = list[tuple[Any, ...]]


class _Lookup:
    """One DNS lookup that several callers share.

    A lookup can be slow, because a resolver tries its second server only after 5 s.
    """

    def __init__(self, address: Address) -> None:
        self.loop = asyncio.get_running_loop()
        self._address = address
        self.started_at = self.loop.time()
        self.candidates: asyncio.Future[_Candidates] = self.loop.create_future()
        self.candidates.add_done_callback(self._on_done)
        # In the event loop's thread pool, a hung lookup would delay other lookups and the process's exit.
        threading.Thread(target=self._look_up, name="tenure-lookup", daemon=True).start()

    def _look_up(self) -> None:
        with suppress(RuntimeError):  # The event loop has closed.
            try:
                found = socket.getaddrinfo(self._address.host, self._address.port, type=socket.SOCK_STREAM)
            except Exception as error:  # noqa: BLE001 - the callers raise it
                self.loop.call_soon_threadsafe(self.candidates.set_exception, error)
            else:
                self.loop.call_soon_threadsafe(self.candidates.set_result, found)

    def _on_done(self, candidates: asyncio.Future[_Candidates]) -> None:
        _lookups.pop(self._address, None)
        took = self.loop.time() - self.started_at
        if took >= LOOKUP_SLOW:
            log.warning("%s: the DNS lookup took %.1f s; a name server is not responding", self._address, took)
        if not candidates.cancelled() and candidates.exception() is None:
            _cache[self._address] = candidates.result()


_cache: dict[Address, _Candidates] = {}
_lookups: dict[Address, _Lookup] = {}


async def _resolve(address: Address, has_alternatives: bool) -> _Candidates:
    """Resolve the host name. If the lookup is slow or fails, return the cached result if there is one."""
    # Share a lookup that is still running, unless it belongs to another event loop.
    lookup = _lookups.get(address)
    if lookup is None or lookup.loop is not asyncio.get_running_loop():
        lookup = _lookups[address] = _Lookup(address)
    cached = _cache.get(address)
    if cached is not None:
        await asyncio.wait({lookup.candidates}, timeout=LOOKUP_KNOWN)
        has_succeeded = lookup.candidates.done() and lookup.candidates.exception() is None
        return lookup.candidates.result() if has_succeeded else cached
    timeout = lookup.started_at + LOOKUP_SLOW - lookup.loop.time() if has_alternatives else LOOKUP_TIMEOUT
    await asyncio.wait({lookup.candidates}, timeout=timeout)
    if not lookup.candidates.done():
        raise socket.gaierror(socket.EAI_AGAIN, f"no name server has answered for {address.host} yet")
    return lookup.candidates.result()


async def _connect_first(address: Address, candidates: _Candidates) -> str:
    """Try the candidate IP addresses in turn, and return the gRPC target of the first that accepts a connection.

    Return "" if ``address`` is already an IP address.
    """
    loop = asyncio.get_running_loop()
    last: OSError | None = None
    for family, kind, protocol, _, where in candidates:
        with socket.socket(family, kind, protocol) as sock:
            sock.setblocking(False)
            try:
                await loop.sock_connect(sock, where)
            except OSError as error:
                last = error
                continue
        forks.close_in_child(where)
        ip, port, *_ = where
        if ip == address.host:
            return ""
        return f"ipv6:[{ip}]:{port}" if family == socket.AF_INET6 else f"ipv4:{ip}:{port}"
    raise last or OSError(errno.EHOSTUNREACH, f"{address.host} has no address")


def advice(address: Address, error: OSError) -> str:
    """Return a message that explains a connection error and how to fix it."""
    path = address.path
    if path is None:
        if error.errno == errno.ECONNREFUSED:
            return f"{address}: nothing listens there; is the sidecar running, with TENURE_GRPC_LISTEN set?"
        return f"{address}: {error.strerror or error}"
    if error.errno == errno.ENOENT:
        directory = Path(path).parent
        hint = "" if directory.is_dir() else f" (if this runs in a container, mount {directory})"
        return (
            f"{address}: there is no such socket{hint}; start the sidecar, or set its address with {ADDRESS_VARIABLE}. "
            "'tenure serve --single' prints its address, and 'tenure dev -- COMMAND' sets it for a trial"
        )
    if error.errno in (errno.EACCES, errno.EPERM):
        return (
            f"{address}: not allowed to use this socket; join its group (TENURE_SOCKET_GROUP of the sidecar), "
            f"or set {ADDRESS_VARIABLE} if you run a sidecar of your own"
        )
    if error.errno == errno.ECONNREFUSED:
        return f"{address}: the socket exists but nothing is listening; the sidecar has stopped, start it again"
    return f"{address}: {error.strerror or error}"


def select_supported(addresses: tuple[Address, ...]) -> tuple[Address, ...]:
    """Return the addresses that this platform can dial. Raise ConnectError if there are none."""
    if _has_unix_sockets():
        return addresses
    if tcp := tuple(each for each in addresses if each.path is None):
        return tcp
    raise ConnectError(
        f"{addresses[0]} is a Unix socket, which Tenure cannot use on Windows. Run this program and its sidecar in "
        f"WSL 2 ('wsl --install'), or set {ADDRESS_VARIABLE} to a sidecar's host:port",
        reason="NO_SIDECAR",
    )


def require_unix_sockets(what: str) -> None:
    if not _has_unix_sockets():
        raise RuntimeError(f"{what} needs a Unix socket, so it does not run on Windows. Use WSL 2 ('wsl --install')")


def _has_unix_sockets() -> bool:
    return sys.platform != "win32" and hasattr(socket, "AF_UNIX")


def require_protected(
    addresses: Sequence[Address], credentials: grpc.ChannelCredentials | None, insecure: bool
) -> None:
    """Raise ConnectError if a remote address would be used without TLS, unless ``insecure`` allows that."""
    for address in addresses:
        if not address.local and credentials is None and not insecure:
            raise ConnectError(
                f"{address} is not on this machine: pass credentials=grpc.ssl_channel_credentials(...), "
                "or insecure=True to send everything in plain text",
                reason="PLAINTEXT_REFUSED",
            )
