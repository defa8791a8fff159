"""Decides whether the end of a stream may shorten its session. Voters and relays share this rule.

The sidecar cannot see what is on the other side of a connection. If that is a forwarder, such as socat or ``ssh -L``,
the connection can end while the agent keeps running, notices nothing, and relies on its TTL. So the client must prove
that there is no forwarder: its attach names the socket file that it dialed, and that must be the listener's own file.
The kernel then connects the two processes directly, and only the client can close the client's end.

A client whose dial is refused within 250 ms of its stream's end assumes that the sidecar's exit ended the stream, and
keeps its TTL. So the process that owns the socket shortens a session only if it still runs OUTLIVE_S after that end.
"""

from __future__ import annotations

from tenure.v1 import session_pb2

OUTLIVE_S = 0.4  # the clients' 250 ms, and 150 ms for them to notice that the stream has ended


def agreed_to_grace(attach: session_pb2.Attach, socket_id: str) -> bool:
    """Return whether the client has agreed to the disconnect grace period, and is connected directly.

    ``socket_id`` identifies the listener's socket file, and is empty for TCP.
    """
    return bool(socket_id) and attach.socket_id == socket_id


def rule_of(agreed: bool) -> session_pb2.DisconnectRule.ValueType:
    """Return the rule that the attach response reports, so that the client computes the same deadline."""
    return session_pb2.DISCONNECT_RULE_GRACE if agreed else session_pb2.DISCONNECT_RULE_TTL
