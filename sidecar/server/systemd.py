"""Tells systemd that the sidecar has started, so that ``systemctl start`` fails if it cannot."""

from __future__ import annotations

import os
import socket

from sidecar.observability.logs import Log

log = Log("tenure.server")

SEND_TIMEOUT_S = 5.0


def notify_started() -> None:
    """Notify the socket in NOTIFY_SOCKET, if there is one. Call this once the listeners are open.

    It must not wait for a leader: hosts are started one after another, and the first has no majority.
    """
    address = os.environ.get("NOTIFY_SOCKET")
    if not address:
        return
    is_abstract = address.startswith("@")
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as connection:
            connection.settimeout(SEND_TIMEOUT_S)
            connection.connect(f"\0{address[1:]}" if is_abstract else address)
            connection.send(b"READY=1")
    except OSError as error:
        log.warning(
            "cannot notify systemd of the start; make NOTIFY_SOCKET reachable, or unset it outside a unit",
            notify_socket=address,
            error=error.strerror or str(error),
        )
