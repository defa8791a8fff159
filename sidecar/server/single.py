"""``tenure serve --single``: rejects the data of a larger cluster, and prints how to connect."""

from __future__ import annotations

import contextlib
import os
import shlex
import sys
from collections.abc import Collection

from sidecar.config.settings import DEFAULT_SOCKET, LOG_FILE, Settings
from sidecar.consensus.files import ForeignStore, LockedStore, write_all
from sidecar.consensus.log_store import SqliteLogStore
from sidecar.consensus.members import Contacts
from sidecar.consensus.ports import StoreError
from sidecar.server.second_cluster import MARKER
from sidecar.server.stored_members import BusyStore, read_contacts, read_log

NO_PEERS = (
    "this node runs with --single, so it has no peer address or certificate. What to do: restart it with files from "
    "'tenure config init', which keeps its data; see docs/operate/one-machine.md#grow-to-three-nodes"
)


def require_alone(settings: Settings, store: SqliteLogStore, contacts: Contacts) -> None:
    """Raise StoreError if the data shows that this node has peers. Call this before the store is written."""
    _reject_peers(settings, store.met, contacts)


def _reject_peers(settings: Settings, met: Collection[str], contacts: Contacts) -> None:
    # Once the log lists the members, a node that this one has met may have been removed.
    others = contacts.addresses if contacts.index else met
    if others:
        raise _rejection(settings, f"a cluster that also has {', '.join(sorted(others))}")
    if (settings.data_dir / MARKER).exists():
        raise _rejection(settings, "a node that a larger cluster counts as its member")


def check_data(settings: Settings) -> None:
    """Raise StoreError if a start would reject the data. Data that this user cannot read is not checked."""
    if not os.access(settings.data_dir / LOG_FILE, os.R_OK):
        return
    try:
        met, contacts = read_log(settings, lambda log: (log.met, read_contacts(settings, log)), may_be_running=True)
    except BusyStore:
        return  # The next start checks it.
    except ForeignStore as error:
        raise explain(settings, error) from error
    _reject_peers(settings, met, contacts)


def explain(settings: Settings, error: ForeignStore | LockedStore) -> StoreError:
    """Replace the store's advice to change the directory or the peers, which here would create a second cluster."""
    if isinstance(error, LockedStore):
        return StoreError(
            f"{settings.data_dir}: in use by another process (process id {error.process_id}). What to do: connect all "
            "replicas to that sidecar, or stop it first. Two single nodes would elect two leaders"
        )
    rejection = _rejection(settings, error.owner)
    if error.identity is None:
        return rejection
    flags = f"--node-id {error.identity.node_id} --cluster-id {error.identity.cluster_id}"
    return StoreError(f"{rejection}. If it is the only node of its cluster, you can instead add {flags}")


def _rejection(settings: Settings, owner: str) -> StoreError:
    return StoreError(
        f"{settings.data_dir}: --single cannot use this data, which belongs to {owner}. A node that left its peers "
        "would elect a second leader. The store was not changed. What to do: start the node without --single, with "
        "its own settings: tenure serve --config FILE"
    )


def announce_new_cluster(settings: Settings) -> None:
    _print(
        f"Creating a NEW cluster in {settings.data_dir}. It has no jobs, and its fencing tokens start at 1.",
        "If you expected existing data, stop now, and check the user and the container's volume.",
    )


def print_connections(settings: Settings, dashboard: str, http_port: int) -> None:
    lines = [f"Tenure runs as the single node {settings.node_id} of cluster {settings.cluster_id}."]
    lines.append(f"  data       {settings.data_dir}")
    if settings.agent_socket:
        note = "  # the default" if settings.agent_socket == DEFAULT_SOCKET else ""
        lines.append(f"  agents     export TENURE_ADDRESS={shlex.quote(f'unix:{settings.agent_socket}')}{note}")
    if settings.operator_socket:
        lines.append(f"  operators  tenure status --address {shlex.quote(f'unix:{settings.operator_socket}')}")
    lines.append(f"  dashboard  {dashboard}")
    if http_port:
        lines.append(f"  metrics    http://{settings.http_listen.rpartition(':')[0]}:{http_port}/metrics")
    _print(*lines, "Connect all replicas to this sidecar: two single nodes are two clusters, and elect two leaders.")


def _print(*lines: str) -> None:
    """Print to standard output, which no log level hides. The sidecar keeps running if nobody reads it."""
    with contextlib.suppress(OSError):
        # A buffer would keep what it could not write, and fail again at exit.
        if sys.stdout is not None:
            write_all(sys.stdout.fileno(), os.fsencode("\n".join(lines) + "\n"))
