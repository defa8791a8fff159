"""Decides whether a node may start with an expired certificate, and so without its peer listener.

Only a voter whose stored membership has no other node may. The settings cannot show that, because they need not list
the members that were added later. For the same reason an empty node must be able to listen (consensus/history.py).
"""

from __future__ import annotations

from sidecar.config.settings import LOG_FILE, Settings
from sidecar.consensus.log_store import SqliteLogStore
from sidecar.consensus.ports import NOT_A_VOTER_YET, StoreError
from sidecar.server.second_cluster import MARKER
from sidecar.server.stored_members import read_contacts, read_log
from sidecar.tls.contexts import CertificateError, CertificateExpired

_MUST_LISTEN = "it must first listen for an existing cluster, because its data directory is {}"


def require_single(settings: Settings, expired: CertificateExpired, *, may_be_running: bool = False) -> None:
    """Raise CertificateError unless the node may start. Raise StoreError if its data cannot be read."""
    try:
        obstacle = _find_obstacle(settings, may_be_running)
    except OSError as error:
        raise StoreError(f"{error.filename or settings.data_dir}: {error.strerror or error}") from error
    if obstacle:
        raise CertificateError(f"{expired}. This node needs a valid certificate: {obstacle}") from expired


def _find_obstacle(settings: Settings, may_be_running: bool) -> str:
    if not (settings.data_dir / LOG_FILE).exists():
        return _MUST_LISTEN.format("empty")
    if (settings.data_dir / MARKER).exists():
        return _MUST_LISTEN.format("that of a second cluster")
    return read_log(settings, lambda store: _find_stored_obstacle(settings, store), may_be_running=may_be_running)


def _find_stored_obstacle(settings: Settings, store: SqliteLogStore) -> str:
    if not len(store) or store.amnesiac_term == NOT_A_VOTER_YET:
        return _MUST_LISTEN.format("empty or restored")
    others = read_contacts(settings, store).addresses
    return f"its cluster also has {', '.join(sorted(others))}" if others else ""
