"""Divides the process's limit on open files, so that no crowd of connections takes the files of other work.

Rules
  * Each listener has a fixed maximum of connections. Together they leave a reserve for the log, snapshots, peers,
    backups and webhooks. The peer transport bounds its own connections.
  * gRPC closes a connection beyond that maximum without a message. So new sessions are rejected a little earlier, with
    one. The remaining connections serve the existing sessions, each of which may yet open its second.
  * A connection that sends nothing is closed after HANDSHAKE_MS.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import resource
import time
from collections import Counter
from collections.abc import Callable

log = logging.getLogger("tenure.server")

LIMITS_WANTED = (1 << 20, 10_240)  # macOS may reject the first, although it reports no hard limit.
OWN_FILES = 96
PART = 16  # The operator socket gets this fraction of the limit, and the reserve gets as much on top of OWN_FILES.
HTTP_REQUESTS_MAX = 500
HTTP_SERVERS = 2
CROWDED = 7 / 8
HANDSHAKE_MS = 5_000
RECOUNT_S_PER_FILE = 0.000_1  # Counting lists every file, so a larger count is reused for longer.
LOG_EVERY_S = 60.0


def raise_limit() -> None:
    """Raise the soft limit as far as the hard limit allows. A sidecar starts no processes that would inherit it."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    for wanted in LIMITS_WANTED:
        allowed = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, allowed), hard))
            return


def limit_connections(most: int) -> tuple[tuple[str, int], ...]:
    """Return the options that bound a gRPC server's connections. gRPC counts each bound address separately."""
    return (("grpc.max_allowed_incoming_connections", most), ("grpc.server_handshake_timeout_ms", HANDSHAKE_MS))


class OpenFiles:
    def __init__(self, listeners: int = 1) -> None:
        """Divide the current limit. ``listeners`` is the number of addresses on which agents can connect."""
        self._limit = min(resource.getrlimit(resource.RLIMIT_NOFILE)[0], LIMITS_WANTED[0])
        self.operators_max = self._limit // PART
        # An HTTP server handles this many requests, and has as many connections that wait for theirs.
        self.requests_max = min(HTTP_REQUESTS_MAX, self.operators_max // 2)
        left = self._limit - OWN_FILES - 2 * self.operators_max - 2 * HTTP_SERVERS * self.requests_max
        self.clients_max = max(self.operators_max, left // max(1, listeners))
        self.warnings: list[str] = []
        self._streams: Counter[str] = Counter()
        self._recount_s = -math.inf
        self._logged_s = -math.inf

    def check(self) -> None:
        """Update ``warnings``, and log them. Raise OSError if the files cannot be counted."""
        now_s = time.monotonic()
        if now_s < self._recount_s:
            return
        count = len(os.listdir("/dev/fd"))
        self._recount_s = now_s + count * RECOUNT_S_PER_FILE
        self.warnings = []
        agents = min(count, max(self._streams.values(), default=0))  # Streams can share a connection.
        if max(count, 2 * agents) < CROWDED * self.clients_max:
            return
        self.warnings.append(
            f"the sidecar is short of connections: its limit of {self._limit:,} open files allows {self.clients_max:,} "
            "on each listener. Connect fewer clients, or restart it with a higher hard limit (ulimit -Hn, LimitNOFILE)"
        )
        if now_s >= self._logged_s + LOG_EVERY_S:
            self._logged_s = now_s
            log.warning(self.warnings[0])

    def find_shortage(self, listener: str | None = None) -> str:
        """Return why no new session fits, or "". ``listener`` is that of a session with a stream."""
        # gRPC does not report a listener's connections. An agent has at most two, so with fewer streams than this, the
        # crowd is elsewhere or is no crowd of streams.
        if listener is not None and 2 * self._streams[listener] < CROWDED * self.clients_max:
            return ""
        with contextlib.suppress(OSError):  # The maximum of connections still protects the reserve.
            self.check()
        return "".join(self.warnings)

    def count_stream(self, listener: str) -> Callable[[], None]:
        """Count an agent's stream, and return the function to call when it ends."""
        self._streams[listener] += 1
        return lambda: self._streams.subtract([listener])
