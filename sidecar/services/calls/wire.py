"""What voters and relays must agree on about connections."""

from __future__ import annotations

# A relay calls /relayed.tenure.v1.LeaseService/GetLease. Release 0.1.0 has no roles, and cuts a session short when a
# TCP connection breaks. It does not know these names, so it can never serve a relay.
RELAYED = "relayed."
# Metadata of a relayed call: the tenant of the relay's socket.
RELAYED_TENANT = "tenure-relayed-tenant"

ATTACH_WAIT_S = 10.0
SILENCE_MAX_S = 7.0  # clients send a keepalive at least every five seconds
MESSAGE_BYTES_MAX = 4 << 20
# Calls that Python has not yet taken from gRPC. By default gRPC cancels some from the thousandth on, without a reason.
CALLS_WAITING_MAX = 20_000

# For grpc.aio.server: the bound of a message (RESOURCE_EXHAUSTED beyond it, by gRPC itself), pings of quiet clients
# tolerated every five seconds and a dead one found in half a minute, and never two servers on one port.
SERVER_OPTIONS: tuple[tuple[str, int], ...] = (
    ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
    # What clients take. A session with 10,000 leases and many switches needs more than 4 MiB to be told of.
    ("grpc.max_send_message_length", 4 * MESSAGE_BYTES_MAX),
    ("grpc.keepalive_time_ms", 15_000),
    ("grpc.keepalive_timeout_ms", 10_000),
    ("grpc.http2.ping_timeout_ms", 10_000),  # a minute by default, and then the timeout above alone ends nothing
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.http2.min_ping_interval_without_data_ms", 5_000),
    ("grpc.http2.max_ping_strikes", 0),
    ("grpc.so_reuseport", 0),
    ("grpc.server.max_pending_requests", CALLS_WAITING_MAX),
    ("grpc.server.max_pending_requests_hard_limit", CALLS_WAITING_MAX),
)
