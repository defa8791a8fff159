"""Runs inside a sidecar or a Python agent: scales its fixed limits down, and reports how many objects it keeps."""

from __future__ import annotations

import gc
import importlib
import socket
import sys
import threading


def scale(limits: dict[str, int]) -> None:
    for path, value in limits.items():
        module, _, name = path.rpartition(".")
        assert getattr(importlib.import_module(module), name) > value, path
        setattr(sys.modules[module], name, value)


def count_objects() -> int:
    """Count live allocations. Unlike the resident size, that does not depend on the allocator or on earlier peaks."""
    sys._clear_type_cache()  # It keeps thousands of attribute names alive.
    gc.collect()
    return sys.getallocatedblocks()


def serve_counts(path: str) -> None:
    """Answer each connection to the Unix socket ``path`` with the count."""
    listener = socket.create_server(path, family=socket.AF_UNIX)

    def serve() -> None:
        while True:
            with listener.accept()[0] as connection:
                connection.sendall(b"%d" % count_objects())

    threading.Thread(target=serve, daemon=True).start()
