"""Looks up the host names of a sidecar's own listeners before it starts.

Binding a name blocks the event loop, so with a hung resolver the process would log nothing and ignore signals.
"""

from __future__ import annotations

import asyncio

from sidecar.config.settings import Settings
from sidecar.config.values import split_address
from sidecar.host.host_lookups import HostLookupError, HostLookups, SlowLookupError
from sidecar.observability import logs

WAIT_S = 2.0

log = logs.Log("tenure.server")


def count_agent_listeners(settings: Settings, lookups: HostLookups) -> int:
    """Return the number of addresses on which agents can connect. Call this after ``look_up_listeners``."""
    addresses = [settings.socket, settings.agent_socket]
    if settings.grpc_listen:
        addresses += lookups.last_known(split_address(settings.grpc_listen)[0]) or [settings.grpc_listen]
    return sum(map(bool, addresses))


async def look_up_listeners(settings: Settings, lookups: HostLookups, stopping: asyncio.Event) -> bool:
    """Wait until each lookup has ended, and log the slow ones. Return False if ``stopping`` interrupts one."""
    addresses = {
        # Without a certificate, a node listens for peers on loopback or not at all.
        "peer_listen": settings.peer_bind if settings.peer_tls_cert else "",
        "grpc_listen": settings.grpc_listen,
        "http_listen": settings.http_listen,
        "page_listen": settings.page_listen,
    }

    async def look_up(setting: str, host: str) -> bool:
        is_logged = False
        while True:
            try:
                await lookups.addresses(host, WAIT_S)
            except SlowLookupError as slow:
                if stopping.is_set():
                    return False
                if not is_logged:
                    log.warning(
                        "waiting to listen", why=str(slow), remedy=f"an IP address in {setting} needs no lookup"
                    )
                    is_logged = True
                continue
            except HostLookupError:
                pass  # The listener reports this, and decides whether the sidecar can start without it.
            return True

    hosts = {setting: split_address(address)[0] for setting, address in addresses.items() if address}
    return all(await asyncio.gather(*(look_up(setting, host) for setting, host in hosts.items() if host)))
