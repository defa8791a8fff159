"""DNS lookups for webhooks.

A lookup cannot be cancelled, and blocks its thread until the resolver gives up. In the event loop's small thread pool,
a few such lookups would delay all other webhooks, the metrics and the connections to peers. So each host is looked up
in a thread of its own, which all concurrent callers share. ``hooks_allowed`` bounds the number of hosts.
"""

from __future__ import annotations

import asyncio
import socket
import threading
from concurrent.futures import Future


class HostLookups:
    def __init__(self) -> None:
        self._latest: dict[str, Future[list[str]]] = {}

    async def addresses(self, host: str) -> list[str]:
        """Return the IP addresses of a host. Raise OSError or ValueError if it has none."""
        lookup = self._latest.get(host)
        if lookup is None or lookup.done():
            lookup = Future()
            lookup.set_running_or_notify_cancel()  # A caller that times out must not cancel it for the others.
            threading.Thread(target=_look_up, args=(host, lookup), name="webhook-lookup", daemon=True).start()
            self._latest[host] = lookup
        return await asyncio.wrap_future(lookup)


def _look_up(host: str, lookup: Future[list[str]]) -> None:
    try:
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except (OSError, ValueError) as error:
        lookup.set_exception(error)
    else:
        lookup.set_result([str(address[0]) for *_, address in found])
