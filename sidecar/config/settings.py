"""The definitions of all settings of a sidecar.

Each setting uses the same name everywhere: ``heartbeat_ms`` in the file, ``TENURE_HEARTBEAT_MS`` in the environment,
and ``--heartbeat-ms`` as a flag. The name ends with the unit. No setting holds a secret: keys are stored in files, and
the settings hold only their paths.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from sidecar.config.values import (
    format_value,
    one_of,
    parse_address,
    parse_base_url,
    parse_bool,
    parse_id,
    parse_list,
    parse_mode,
    parse_optional_path,
    parse_otlp_endpoint,
    parse_path,
    parse_peers,
    parse_tenants,
    parse_text,
    parse_urls,
    whole_number,
)
from sidecar.core.kernel.commands import LIVE_RECORD_BYTES_MAX, LIVE_RECORDS_MAX, UNLIMITED, Limits
from sidecar.core.kernel.defaults import latest_defaults
from sidecar.host.data_dirs import SYSTEM_DATA_DIR, default_data_dirs

PREFIX = "TENURE_"
DEFAULT_SOCKET = "/run/tenure/tenure.sock"
LOG_FILE = "log.sqlite3"  # in the data directory


@dataclass(frozen=True)
class Setting:
    """The parser, default and help text of a setting. Only numeric settings have ``bounds``."""

    read: Callable[[object], object]
    default: object
    description: str
    bounds: tuple[int, int] | None = None


def _setting(read: Callable[[object], object], default: object, description: str) -> Any:
    """Define a setting. The return type is Any, so that the field can be annotated with the type of its value."""
    return Setting(read, default, description)


def _number(default: int, least: int, most: int, description: str) -> Any:
    def read(value: object) -> int:
        number = whole_number(value)
        if number is None or not least <= number <= most:
            raise ValueError(f"must be a whole number from {least} to {most}")
        return number

    return Setting(read, default, description, (least, most))


def _limit(name: str, description: str, most: int = UNLIMITED) -> Any:
    """Define a limit on the replicated state. The leader's value applies, so all nodes must use the same value."""
    return _number(getattr(latest_defaults(Limits), name), 1, most, description)


@dataclass(frozen=True, init=False)
class Settings:
    """A sidecar's settings.

    The constructor validates each value separately. ``load`` also runs the checks that involve several settings.
    """

    # Identity.
    single: bool = _setting(
        parse_bool,
        False,
        "run a cluster of one node, which needs no other setting; two such nodes elect two leaders",
    )
    node_id: str = _setting(parse_id, "", "permanent id of this node; must be listed in peers")
    cluster_id: str = _setting(
        parse_id, "", "id of the cluster, the same on all nodes; data and peers from another cluster are rejected"
    )
    peers: dict[str, str] = _setting(
        parse_peers, {}, "this node and the other bootstrap nodes, or some members when joining: n1=host:port,n2=..."
    )
    bootstrap: bool = _setting(parse_bool, False, "create a new cluster; ignored if this node already has data")
    bootstrap_listen_ms: int = _number(
        6_000, 0, 3_600_000, "with peer certificates: how long to listen for an existing cluster before creating one"
    )
    data_dir: Path = _setting(parse_path, SYSTEM_DATA_DIR, "directory for the log, the snapshots and the finished keys")
    # Peers.
    peer_listen: str = _setting(
        parse_address, "", "address to listen on for peers; default: this node's entry in peers"
    )
    insecure: bool = _setting(parse_bool, False, "allow plaintext connections for peers and agents, on loopback only")
    peer_tls_cert: Path | None = _setting(
        parse_optional_path, None, "this node's certificate for peer connections, PEM"
    )
    peer_tls_key: Path | None = _setting(parse_optional_path, None, "private key of peer_tls_cert, PEM")
    peer_tls_ca: Path | None = _setting(
        parse_optional_path, None, "CA certificate that signs this cluster's nodes, PEM"
    )
    # Relay.
    join: tuple[str, ...] = _setting(
        parse_list,
        (),
        "run as a relay (a non-voting sidecar) that forwards calls to these voters' grpc_listen addresses",
    )
    join_tls_cert: Path | None = _setting(
        parse_optional_path, None, "agent certificate that the relay presents to the voters, PEM"
    )
    join_tls_key: Path | None = _setting(parse_optional_path, None, "private key of join_tls_cert, PEM")
    join_tls_ca: Path | None = _setting(
        parse_optional_path, None, "CA certificate that signs the voters' grpc_tls_cert, PEM"
    )
    # Agents.
    agent_socket: str = _setting(
        parse_text, DEFAULT_SOCKET, "Unix socket for the agents of one tenant; empty to disable"
    )
    agent_tenant: str = _setting(parse_text, "", "tenant of agent_socket; default: the first entry in tenants")
    operator_socket: str = _setting(
        parse_text, "", "Unix socket for operators, with full access; default: operator.sock in data_dir"
    )
    operator_group: str = _setting(
        parse_text, "", "group that may use operator_socket; empty allows only the sidecar's own user"
    )
    socket: str = _setting(parse_text, "", "a single Unix socket with full access, instead of the two sockets")
    socket_mode: int = _setting(parse_mode, 0o660, "file mode of the agent socket, in octal")
    socket_group: str = _setting(
        parse_text, "", "group of the agent socket, by name or number; empty for the sidecar's own group"
    )
    grpc_listen: str = _setting(parse_address, "", "TCP address for agents; empty to disable")
    grpc_default_role: str = _setting(
        one_of("none", "token", "viewer", "agent", "operator", "admin"),
        "none",
        "role of grpc_listen clients without a certificate that names a role; "
        "none rejects them, token requires an access token; default if socket is set: admin",
    )
    grpc_tls_cert: Path | None = _setting(parse_optional_path, None, "server certificate for grpc_listen, PEM")
    grpc_tls_key: Path | None = _setting(parse_optional_path, None, "private key of grpc_tls_cert, PEM")
    grpc_tls_client_ca: Path | None = _setting(
        parse_optional_path, None, "CA certificate that signs client certificates, PEM; if unset, none are requested"
    )
    http_listen: str = _setting(
        parse_address, "127.0.0.1:8321", "HTTP address for metrics and health checks; empty to disable"
    )
    page_listen: str = _setting(
        parse_address,
        "127.0.0.1:8322",
        "HTTP address of the dashboard; empty to disable; default where another node may need that port: any free port",
    )
    page_hosts: tuple[str, ...] = _setting(parse_list, (), "host names under which a proxy may request the dashboard")
    page_url: str = _setting(
        parse_base_url, "", "public URL of the dashboard, for links in notifications: https://tenure.example.org"
    )
    hooks_allowed: tuple[str, ...] = _setting(
        parse_urls,
        (),
        "URL prefixes that webhooks may be sent to, such as https://hooks.example.org/tenure",
    )
    hooks_key: Path | None = _setting(
        parse_optional_path,
        None,
        "file with the keys that sign generic webhooks, and with receivers' credentials: one per line",
    )
    otlp_endpoint: str = _setting(
        parse_otlp_endpoint,
        "",
        "URL for traces, such as http://localhost:4318, or env for the OTEL_ endpoint variables (needs the otel extra)",
    )
    metrics_jobs_max: int = _number(1_000, 0, 100_000, "maximum jobs with their own metric series; tenants alternate")
    tenants: tuple[str, ...] = _setting(parse_tenants, ("default",), "tenants that agents may use")
    require_deadline: bool = _setting(parse_bool, True, "reject requests without a deadline")
    # Timing.
    heartbeat_ms: int = _number(
        100, 10, 10_000, "interval between leader heartbeats; up to 2.5 times as long while there are no writes"
    )
    election_min_ms: int = _number(
        800, 50, 60_000, "minimum election timeout; halved if the leader shows no sign of life"
    )
    election_max_ms: int = _number(1_600, 60, 120_000, "maximum election timeout")
    renewal_window_ms: int = _number(100, 0, 1_000, "window in which session renewals are batched into one log entry")
    drain_timeout_ms: int = _number(25_000, 0, 600_000, "how long to keep serving agents after SIGTERM")
    exit_after_clients_ms: int = _number(
        0, 0, 3_600_000, "for batch pods: exit this long after the cluster's last agent has left; 0 to disable"
    )
    # Overload.
    inflight_max: int = _number(10_000, 1, 1_000_000, "maximum requests in progress")
    queue_max: int = _number(10_000, 1, 1_000_000, "maximum requests queued for the leader's log")
    rpcs_max: int = _number(20_000, 1, 1_000_000, "maximum open gRPC calls and streams per listener")
    watchers_max: int = _number(1_000, 1, 100_000, "maximum open watches")
    shed_latency_ms: int = _number(1_000, 10, 60_000, "average commit latency at which less new work starts")
    shed_lag_ms: int = _number(200, 10, 10_000, "event loop lag at which less new work starts")
    # Log.
    snapshot_entries: int = _number(50_000, 100, 10_000_000, "number of log entries that triggers a snapshot")
    snapshot_bytes: int = _number(8 << 20, 1 << 20, 1 << 34, "log size that triggers a snapshot")
    entry_bytes_max: int = _number(
        1 << 20, 256 << 10, 2 << 20, "maximum size of a log entry, which holds a batch of requests"
    )
    disk_reserve_bytes: int = _number(64 << 20, 0, 1 << 40, "free disk space below which this node is not ready")
    # Backups.
    backup_dir: Path | None = _setting(
        parse_optional_path, None, "directory for this node's scheduled backups, preferably on another disk"
    )
    backup_every_ms: int = _number(86_400_000, 60_000, 31_536_000_000, "interval between backups")
    backups_kept: int = _number(7, 1, 10_000, "number of this node's backups to keep; the oldest are deleted")
    # Monitoring.
    skew_max_ms: int = _number(1_000, 1, 3_600_000, "clock skew between nodes above which the leader logs a warning")
    schedule_skew_max_ms: int = _number(
        10_000, 100, 3_600_000, "clock skew from the majority at which the leader stops firing schedules"
    )
    schedule_lag_max_ms: int = _number(30_000, 1_000, 3_600_000, "schedule lag at which the leader reports not ready")
    compare_ms: int = _number(
        600_000, 1_000, 86_400_000, "interval at which nodes compare their states; set the same value on all nodes"
    )
    # Upgrades.
    upgrade_after_ms: int = _number(
        86_400_000,
        0,
        31_536_000_000,
        "how long all nodes must run a new release before its features are enabled permanently",
    )
    feature_level_max: int = _number(
        0, 0, 1_000, "highest feature level to use, from 10; on one node, it caps the whole cluster; 0 for no limit"
    )
    accept_mismatch: int = _number(
        0,
        0,
        1 << 53,
        "lets a single node start although the checksum of this log entry does not match; may lose writes",
    )
    log_level: str = _setting(one_of("debug", "info", "warning", "error"), "info", "minimum severity to log")
    log_format: str = _setting(one_of("json", "console"), "json", "format of log lines")
    # Limits on the replicated state.
    limits_sessions_max: int = _limit("sessions_max", "maximum live agent sessions")
    limits_sessions_per_tenant_max: int = _limit("sessions_per_tenant_max", "maximum live agent sessions per tenant")
    limits_leases_max: int = _limit("leases_max", "maximum leases that are held or waited for, and maximum holders")
    limits_waiters_per_lease_max: int = _limit("waiters_per_lease_max", "maximum agents waiting for one lease")
    limits_waiters_max: int = _limit("waiters_max", "maximum agents waiting for leases, in total")
    limits_records_max: int = _limit(
        "records_max", "maximum idempotency records; by default, only the disk limits finished keys"
    )
    limits_record_bytes_max: int = _limit(
        "record_bytes_max",
        "maximum size of all idempotency keys, results and errors; by default, as above",
    )
    limits_step_bytes_max: int = _limit("step_bytes_max", "maximum total size of stored step results")
    limits_requests_max: int = _limit("requests_max", "maximum results of unary calls kept for retries")
    limits_stream_requests_max: int = _limit(
        "stream_requests_max", "unacknowledged results kept for each session; keep it above 2,500"
    )
    limits_request_retention_ms: int = _limit(
        "request_retention_ms", "how long the result of a unary call is kept for retries", 86_400_000
    )
    limits_request_retention_min_ms: int = _limit(
        "request_retention_min_ms", "minimum age at which such a result may be evicted for a newer one", 86_400_000
    )
    limits_events_max: int = _limit("events_max", "past events kept per tenant for 'tenure watch --from'", 1_000_000)
    limits_jobs_max: int = _limit("jobs_max", "maximum jobs", 1_000_000)
    limits_job_bytes_max: int = _limit(
        "job_bytes_max", "maximum total size of job revisions, and of the data of unfinished and held occurrences"
    )
    limits_job_revisions_max: int = _limit("job_revisions_max", "number of revisions per job kept for rollback", 1_000)
    limits_occurrences_max: int = _limit("occurrences_max", "maximum unfinished and held occurrences")
    limits_starts_per_second_max: int = _limit("starts_per_second_max", "maximum runs started per second", 10_000)
    limits_switches_max: int = _limit("switches_max", "maximum active switches", 1_000_000)

    def __init__(self, **given: object) -> None:
        if unknown := given.keys() - SETTINGS.keys():
            raise TypeError(f"there is no setting {', '.join(sorted(unknown))}")
        vars(self)["_given"] = frozenset(given)
        if parse_bool(given.get("single", False)):
            given = self._add_single_defaults(given)
        given = self._add_listener_defaults(given)
        # The class is frozen, so its attributes cannot be assigned.
        vars(self).update({name: info.read(given.get(name, info.default)) for name, info in SETTINGS.items()})

    def is_given(self, name: str) -> bool:
        return name in vars(self)["_given"]

    @staticmethod
    def _add_single_defaults(given: dict[str, object]) -> dict[str, object]:
        """Add the defaults of ``single``. Its data stores the two ids, so they can never change."""
        directory = parse_path(given.get("data_dir", default_data_dirs()[0]))
        # The machine's default socket belongs with the machine's data. Other users could not create it.
        socket = DEFAULT_SOCKET if directory == SYSTEM_DATA_DIR else str(directory.absolute() / "tenure.sock")
        defaults = {"node_id": "n1", "cluster_id": "main", "data_dir": directory, "agent_socket": socket}
        settings = {"bootstrap": True, **defaults, **given}
        # Every member has a peer address, but this one is never opened.
        return {"peers": {settings["node_id"]: "127.0.0.1:7070"}, **settings}

    @staticmethod
    def _add_listener_defaults(given: dict[str, object]) -> dict[str, object]:
        """Add the default settings for the listeners.

        If only ``socket`` is set, agents and operators share that socket.
        """
        if given.get("join"):  # A relay has no data directory to hold an operator socket.
            return given
        has_separate_sockets = "agent_socket" in given or "operator_socket" in given
        if "socket" in given and not has_separate_sockets:
            return {"agent_socket": "", "operator_socket": "", "grpc_default_role": "admin", **given}
        directory = Path(str(given.get("data_dir") or SETTINGS["data_dir"].default))
        return {"operator_socket": str(directory.absolute() / "operator.sock"), **given}

    @property
    def limits(self) -> Limits:
        """The limits. If one on records is set, it also replaces the default for the records in memory."""
        given = {name.removeprefix("limits_"): getattr(self, name) for name in SETTINGS if name.startswith("limits_")}
        for name, default in (("records_max", LIVE_RECORDS_MAX), ("record_bytes_max", LIVE_RECORD_BYTES_MAX)):
            given[f"live_{name}"] = default if given[name] == UNLIMITED else given[name]
        return Limits(**given)

    @property
    def explicit_limits(self) -> tuple[str, ...]:
        """The fields of ``limits`` that were set. The others have the defaults of the cluster's feature level."""
        return tuple(name for name in Limits.__struct_fields__ if self.is_given(f"limits_{name}"))

    @property
    def peer_ids(self) -> tuple[str, ...]:
        """The ids of the other nodes in ``peers``."""
        return tuple(node for node in self.peers if node != self.node_id)

    @property
    def peers_plaintext(self) -> bool:
        """True if peer connections use plaintext. Configured certificates take precedence over ``insecure``."""
        return self.insecure and not (self.peer_tls_cert or self.peer_tls_key or self.peer_tls_ca)

    @property
    def peer_bind(self) -> str:
        """The address on which this node listens for peers."""
        return self.peer_listen or self.peers.get(self.node_id, "")


SOCKETS = ("agent_socket", "operator_socket", "socket")
SETTINGS = {name: info for name, info in vars(Settings).items() if isinstance(info, Setting)}
PATHS = frozenset(
    {*SOCKETS} | {name for name, info in SETTINGS.items() if info.read in (parse_path, parse_optional_path)}
)


def variable(name: str) -> str:
    return PREFIX + name.upper()


def flag(name: str) -> str:
    return "--" + name.replace("_", "-")


def is_tuning(name: str) -> bool:
    """Return True for the numeric settings (timing, load and limits), which most clusters never change."""
    return SETTINGS[name].bounds is not None


def format_defaults() -> dict[str, str]:
    """Return the formatted default of every setting, by name."""
    return {name: format_setting(name, info.default) for name, info in SETTINGS.items()}


def format_setting(name: str, value: object) -> str:
    return f"{value:04o}" if SETTINGS[name].read is parse_mode else format_value(value)
