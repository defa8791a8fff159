"""Connection settings that voters and relays share."""

from __future__ import annotations

# Relays call methods under this prefix, as in /relayed.tenure.v1.LeaseService/GetLease.
RELAYED = "relayed."
# The metadata key in which a relay names the tenant that the agent's socket belongs to.
RELAYED_TENANT = "tenure-relayed-tenant"
# The metadata keys with which a relay declares that it applies the rule of disconnects.py to its agents, and that an
# empty request reports the end of its agent's stream. A voter rejects a relay that does not declare both.
RELAY_DECLARATIONS = ("tenure-relay-checks-socket", "tenure-relay-reports-end")
# The metadata key in which a relay names the identity of its cluster. A voter with another identity rejects the call.
RELAYED_CLUSTER = "tenure-relayed-cluster"
RELAY_REMEDY = (
    "What to do: restart this relay if the cluster was replaced on purpose, or if the relay first used a second "
    "cluster that has since been removed; otherwise see 'tenure status' there"
)

ATTACH_WAIT_S = 10.0
SILENCE_MAX_S = 7.0  # a longer silence means a stalled client: keepalives come at least every five seconds
MESSAGE_BYTES_MAX = 4 << 20
# A client may send this much of a call before the sidecar reads it. gRPC widens the window for a read.
WINDOW_BYTES = 32 << 10
# gRPC hands over the calls of all other methods one by one, from one queue. Each further queue slows every call down.
OWN_QUEUES = {"tenure.v1.SessionService": ("Connect", "RenewSession"), "tenure.v1.LeaseService": ("ReleaseLease",)}
# The limit on calls queued inside gRPC. By default, gRPC starts to cancel calls at 1,000 and gives no reason.
CALLS_WAITING_MAX = 20_000

# Options for grpc.aio.server. They limit the message size (gRPC returns RESOURCE_EXHAUSTED above it), allow idle
# clients to ping every five seconds, detect a dead client within 30 seconds, and prevent two servers from sharing a
# port.
SERVER_OPTIONS: tuple[tuple[str, int], ...] = (
    ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
    # Clients accept messages up to this same size. It must exceed 4 MiB, because the attach response (the first
    # response on an agent stream) is larger than that for a session with 10,000 leases and many switches.
    ("grpc.max_send_message_length", 4 * MESSAGE_BYTES_MAX),
    ("grpc.keepalive_time_ms", 15_000),
    ("grpc.keepalive_timeout_ms", 10_000),
    ("grpc.http2.ping_timeout_ms", 10_000),  # its default of one minute would override keepalive_timeout_ms
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.http2.min_ping_interval_without_data_ms", 5_000),
    ("grpc.http2.max_ping_strikes", 0),
    # Use a fixed flow-control window. To size the window itself, gRPC would follow the keepalives of idle agents with
    # pings, which doubles the wakeups of its threads.
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.lookahead_bytes", WINDOW_BYTES),
    ("grpc.so_reuseport", 0),
    ("grpc.server.max_pending_requests", CALLS_WAITING_MAX),
    ("grpc.server.max_pending_requests_hard_limit", CALLS_WAITING_MAX),
)
