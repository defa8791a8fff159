"""Finds listeners that stayed behind when a node's address in ``peers`` changed.

Address translation or a proxy can make such settings correct, so they never keep a sidecar from starting.
"""

from __future__ import annotations

import ipaddress

from sidecar.config.settings import Settings
from sidecar.config.values import is_loopback, split_address


def describe_stale_listeners(settings: Settings) -> list[str]:
    """Return a message for each listener that does not cover this node's address."""
    own = settings.peers.get(settings.node_id)
    if not own:
        return []
    host, port = split_address(own)
    differs = f"but peers gives {settings.node_id} the address {own}"
    found = []
    if not _covers(settings.peer_bind, host) or split_address(settings.peer_bind)[1] != port:
        every = "[::]" if ":" in host else "0.0.0.0"
        found.append(
            f"peer_listen is {settings.peer_listen}, {differs}. Other nodes cannot connect unless that address leads "
            f"there. Remove peer_listen, or set it to {every}:{port}"
        )
    if serves_clients_as_node(settings) and not _covers(settings.grpc_listen, host):
        found.append(f"grpc_listen is {settings.grpc_listen}, {differs}. If the node has moved, change grpc_listen too")
    return found


def is_left_on_loopback(settings: Settings) -> bool:
    """Return True if the node listens for peers only on loopback, although they call another host."""
    if not settings.peer_listen:
        return False
    host, _ = split_address(settings.peers[settings.node_id])
    return is_loopback(split_address(settings.peer_listen)[0]) and not _covers(settings.peer_listen, host)


def serves_clients_as_node(settings: Settings) -> bool:
    """Return True if clients receive the node's peer certificate, as in the files of ``tenure config init``."""
    return bool(settings.grpc_listen and settings.grpc_tls_cert) and settings.grpc_tls_cert == settings.peer_tls_cert


def normalize_host(host: str) -> str:
    """Return one spelling for hosts that are the same without a lookup."""
    try:
        return str(ipaddress.ip_address(host))
    except ValueError:
        return "127.0.0.1" if host.lower() == "localhost" else host.lower()


def _covers(listener: str, host: str) -> bool:
    bound = normalize_host(split_address(listener)[0])
    return bound in ("::", normalize_host(host)) or (bound == "0.0.0.0" and ":" not in host)
