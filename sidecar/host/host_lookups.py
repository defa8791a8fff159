"""DNS lookups that block nothing else.

A lookup cannot be cancelled, and blocks its thread until the resolver gives up. In the event loop's small thread pools,
a few such lookups would delay all others, the metrics and the process's exit. So each host is looked up in a daemon
thread of its own, which concurrent callers share. The members and ``hooks_allowed`` bound the number of hosts.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import socket
import threading
from dataclasses import dataclass, field

# A lookup that has run this long may never end, so the next caller starts another beside it.
RESTART_AFTER_S = 30.0
THREADS_PER_HOST_MAX = 8


class HostLookupError(OSError):
    """A lookup has returned no address. The message names the host and the cause."""


class SlowLookupError(HostLookupError):
    """A lookup is still running."""


@dataclass
class _Host:
    addresses: list[str] = field(default_factory=list)
    threads: int = 0
    started_s: float = 0.0
    # Receives the error of the next lookup to end, or "" for a success. None if no caller has asked since the last one.
    outcome: asyncio.Future[str] | None = None


class HostLookups:
    def __init__(self) -> None:
        self._hosts: dict[str, _Host] = {}

    async def addresses(self, host: str, wait_s: float) -> list[str]:
        """Return the current IP addresses of a host, or raise HostLookupError. The lookup outlives ``wait_s``."""
        with contextlib.suppress(ValueError):
            ipaddress.ip_address(host)
            return [host]
        loop = asyncio.get_running_loop()
        state = self._hosts.setdefault(host, _Host())
        is_overdue = loop.time() - state.started_s >= RESTART_AFTER_S and state.threads < THREADS_PER_HOST_MAX
        if state.outcome is None or is_overdue:
            _start_lookup(host, state, loop)
        outcome = state.outcome = state.outcome or loop.create_future()
        await asyncio.wait([outcome], timeout=wait_s)
        if not outcome.done():
            raise SlowLookupError(
                f"the DNS lookup of {host} has taken more than {wait_s:g} s; check this host's name servers"
            )
        if error := outcome.result():
            raise HostLookupError(f"the DNS lookup of {host} failed: {error}")
        return state.addresses

    def last_known(self, host: str) -> list[str]:
        """Return the latest answer for a host, even one that came too late for its caller."""
        return self._hosts[host].addresses if host in self._hosts else []


def _start_lookup(host: str, state: _Host, loop: asyncio.AbstractEventLoop) -> None:
    def look_up() -> None:
        result: list[str] | Exception
        try:
            found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
            result = list(dict.fromkeys(_format_address(*address) for *_, address in found))
        except (OSError, ValueError) as error:
            result = error
        with contextlib.suppress(RuntimeError):  # The loop has closed.
            loop.call_soon_threadsafe(_record_result, state, result)

    try:
        threading.Thread(target=look_up, name="host-lookup", daemon=True).start()
    except RuntimeError as error:
        raise HostLookupError(f"the DNS lookup of {host} failed: {error}") from error
    state.threads += 1
    state.started_s = loop.time()


def _format_address(address: object, port: object, flow: object = 0, scope: object = 0) -> str:
    """Return the IP address of a socket address. A link-local IPv6 address needs its scope."""
    return f"{address}%{scope}" if scope else str(address)


def _record_result(state: _Host, result: list[str] | Exception) -> None:
    state.threads -= 1
    error = ""
    if isinstance(result, list):
        state.addresses = result
    else:
        error = "the host name is not valid" if isinstance(result, ValueError) else _describe(result)
        # Without an answer from a name server, the earlier answer is still the latest.
        if not (isinstance(result, socket.gaierror) and result.errno == socket.EAI_AGAIN):
            state.addresses = []
    if state.outcome is not None:
        state.outcome.set_result(error)
        state.outcome = None


def _describe(error: Exception) -> str:
    return error.strerror if isinstance(error, OSError) and error.strerror else repr(error)
