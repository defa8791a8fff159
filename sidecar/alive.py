"""``python -m sidecar.alive``: the container's health check, which tests whether the sidecar is alive.

It imports very little, because it runs twice a minute even on a busy machine. It finds the sidecar's settings in the
arguments of process 1, the environment and the settings file.
"""

from __future__ import annotations

import os
import socket
import sys

TIMEOUT_S = 10.0
SOCKET = "/run/tenure/tenure.sock"
HTTP_LISTEN = "127.0.0.1:8321"


def setting(name: str, default: str, arguments: list[str]) -> str:
    """Look up a setting with the same precedence as ``sidecar.config``, which is too slow to import here."""
    flag = "--" + name.replace("_", "-")
    for argument, following in zip(arguments, [*arguments[1:], ""], strict=True):
        if argument == flag:
            return following
        if argument.startswith(f"{flag}="):
            return argument.partition("=")[2]
    variable = f"TENURE_{name.upper()}"
    if variable in os.environ:
        return os.environ[variable]
    # The settings file cannot name itself. This also ends the recursion.
    file = "" if name == "config" else setting("config", "", arguments)
    if file:
        import tomllib

        with open(file, "rb") as opened:
            return str(tomllib.load(opened).get(name, default))
    return default


def is_alive(arguments: list[str]) -> bool:
    """Return True if ``/healthz`` returns 200. If HTTP is disabled, check that the socket accepts a connection."""
    address = setting("http_listen", HTTP_LISTEN, arguments)
    if not address:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(TIMEOUT_S)
            connection.connect(setting("socket", "", arguments) or setting("agent_socket", SOCKET, arguments))
        return True
    host, _, port = address.rpartition(":")
    # A listener on all addresses is reached through loopback.
    host = {"0.0.0.0": "127.0.0.1", "[::]": "::1"}.get(host, host.strip("[]"))
    with socket.create_connection((host, int(port)), TIMEOUT_S) as connection:
        connection.sendall(b"GET /healthz HTTP/1.0\r\n\r\n")
        return b" 200 " in connection.recv(64)


def main() -> None:
    with open("/proc/1/cmdline", "rb") as process:
        arguments = process.read().decode(errors="replace").split("\0")
    try:
        sys.exit(0 if is_alive(arguments) else "the sidecar's liveness check failed")
    except OSError as error:
        sys.exit(f"the sidecar does not answer: {error}")


if __name__ == "__main__":
    main()
