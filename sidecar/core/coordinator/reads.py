"""The queries about sessions, leases, switches and records. They return frozen rows and never change the state."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Mapping
from typing import TYPE_CHECKING, Any, TypeVar

from sidecar.core.coordination.election_index import ElectionIndex
from sidecar.core.coordination.elections import Election, Elections
from sidecar.core.coordination.lease_rows import Holder, Lease
from sidecar.core.coordination.leases import Leases
from sidecar.core.coordination.ledger import Ledger
from sidecar.core.coordination.record_rows import Record, RecordState
from sidecar.core.coordination.records import Records
from sidecar.core.coordination.requests import Requests
from sidecar.core.coordination.restored import Restoration
from sidecar.core.coordination.sealed_records import Listing, Read, row_key
from sidecar.core.coordination.sessions import Session, Sessions
from sidecar.core.coordination.stalls import Stall, Stalls
from sidecar.core.coordination.switches import Switch, Switches
from sidecar.core.coordination.tenants import Quotas, Tenants, Usage
from sidecar.core.kernel.commands import Limits, RequestKey, Stamp
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.event_history import EventHistory
from sidecar.core.kernel.events import Event
from sidecar.core.kernel.levels import FeatureLevel
from sidecar.core.kernel.ordering import SortedKeys
from sidecar.core.kernel.results import Result

if TYPE_CHECKING:
    from sidecar.core.kernel.sealed_view import View

T = TypeVar("T")


class CoordinatorReads:
    """The read-only half of ``Coordinator``."""

    def bind(self, context: Context) -> None:
        """Point all queries at the parts of ``context``."""
        self._context = context
        self._sessions = context.part(Sessions)
        self._switches = context.part(Switches)
        self._leases = context.part(Leases)
        self._records = context.part(Records)
        self._ledger = context.part(Ledger)
        self.sealed = self._ledger.rows
        self._tenants = context.part(Tenants)
        self._restoration = context.part(Restoration)
        self._requests = context.part(Requests)

    # ---- the state as a whole ------------------------------------------------------------------------------------

    @property
    def limits(self) -> Limits:
        return self._context.limits

    @property
    def feature(self) -> FeatureLevel:
        """The cluster's feature level, and who raised it."""
        return self._context.feature

    @property
    def level(self) -> int:
        return self._context.level

    @property
    def stamp(self) -> Stamp:
        """The stamp of the last applied request. Its ``cluster_ms`` never decreases."""
        return self._context.stamp

    @property
    def revision(self) -> int:
        """The revision of the last event, or 0 before the first event."""
        return self._context.revision

    @property
    def last_token(self) -> int:
        return self._leases.last_token

    @property
    def nodes_served(self) -> dict[str, None]:
        """The ids of the nodes to which this process has seen a session connect. This is not replicated state."""
        return self._context.nodes_served

    @property
    def cluster_identity(self) -> str:
        """The random value that distinguishes this cluster from others with its id. Empty until a leader sets it."""
        return self._restoration.cluster_identity

    def is_restored_cluster(self) -> bool:
        return self._restoration.wall_ms > 0

    # ---- sessions and their requests -----------------------------------------------------------------------------

    def session(self, session: str) -> Session | None:
        return self._sessions.table.get(session)

    def sessions(self, tenant: str, after: str, limit: int) -> list[Session]:
        """Return a page of sessions, sorted by id."""
        return self._sessions.page(tenant, after, limit)

    @property
    def session_count(self) -> int:
        return len(self._sessions.table)

    @property
    def nodes_away(self) -> tuple[str, ...]:
        """The nodes that the leader cannot reach. Sessions connected to them get no new runs."""
        return self._sessions.nodes_away

    @property
    def stalls(self) -> Mapping[str, tuple[Stall, ...]]:
        """The stalls of each session that has any."""
        return self._context.part(Stalls).table

    def last_operation(self, session: str) -> int:
        """Return the highest known id of the session's stream operations, or 0 if there is none."""
        return self._requests.last_operation(session)

    def cached_result(self, tenant: str, request_id: str) -> Result | None:
        """Return the cached result of a unary request, or None."""
        answer = self._requests.unary.get((tenant, request_id))
        return None if answer is None else answer.result

    def latest_round(self, key: RequestKey, derived: RequestKey) -> int:
        """Return the round of a unary request that was answered last, or 0. ``derived`` is the key of any later one."""
        return self._requests.latest_round(key, derived)

    def request_results(self, tenant: str) -> int:
        """Return the number of results that are cached for a tenant's retries. Tenant "" means all tenants."""
        return self._requests.used[tenant] if tenant else len(self._requests)

    # ---- leases and elections ------------------------------------------------------------------------------------

    def session_leases(self, session: str) -> list[tuple[Lease, int]]:
        """Return the leases that a session holds, without their queues, each with its fencing token, by name."""
        return self._leases.held_by(session)

    def lease(self, tenant: str, name: str) -> Lease | None:
        """Return the lease, or None if it has no holder, waiter or lock delay."""
        return self._leases.view((tenant, name))

    def count_lease_users(self, tenant: str, name: str) -> int:
        """Count a lease's holders and waiters, without the cost of copying its queue."""
        return self._leases.count_users((tenant, name))

    def is_queued(self, tenant: str, name: str, session: str, waiter: str) -> bool:
        return (tenant, name, session, waiter) in self._leases.waiters

    def leases(self, tenant: str, prefix: str, after: str, limit: int) -> list[Lease]:
        """Return a page of leases, sorted by name."""
        return self._leases.page(tenant, prefix, after, limit)

    def election(self, tenant: str, name: str) -> Election | None:
        return self._context.part(Elections).table.get((tenant, name))

    def elections(self, tenant: str = "") -> list[Election]:
        """Return the elections of a tenant, or of all tenants. Each row has its current problem."""
        return self._context.part(Elections).of_tenant(tenant)

    @property
    def election_index(self) -> ElectionIndex:
        return self._context.part(ElectionIndex)

    def tenants_with_elections(self) -> list[str]:
        return sorted(self._context.part(Elections).count_by_tenant())

    @property
    def lease_order(self) -> SortedKeys:
        return self._leases.order

    def longest_queues(self, tenants: Container[str], limit: int) -> list[tuple[str, str]]:
        return self._leases.longest_queues(tenants, limit)

    # ---- records and switches ------------------------------------------------------------------------------------

    def record(self, tenant: str, key: str) -> Record | None:
        """Return the record of a key that a command has just named, or of a job's key. Others may raise NotFetched."""
        return self._records.look_up(tenant, key)

    def live_record(self, tenant: str, key: str) -> Record | None:
        """Return a record unless it is sealed, as finished plain records are."""
        return self._records.find(tenant, key)

    def plan_lookup(self, tenant: str, key: str) -> Read[Record | None]:
        return self._records.plan_lookup(tenant, key)

    def plan_page(self, tenant: str, prefix: str, after: str, limit: int, state: RecordState | None) -> Read[Listing]:
        """Return a read of a page of records, sorted by key. With ``state``, only records in that state count."""
        return self._records.plan_page(tenant, prefix, after, limit, state)

    def read_with(self, view: View, read: Callable[[], T]) -> T:
        """Run a read once. Its result counts only if the view then has no misses (kernel/sealed_view.py)."""
        self._ledger.view = view.start_run(self._context.now_ms)
        try:
            return read()
        finally:
            self._ledger.view = None

    def want_rows(self, commands: Iterable[Any]) -> bool:
        """Request the sealed rows that these commands may read. Return True if they can be applied now."""
        named = ((each.tenant, each.key) for each in commands if each.NAMES_RECORD and each.key)
        keys = (row_key(*key) for key in named if key not in self._records.table)
        return self.sealed.want(filter(None, keys), self._context.now_ms)

    @property
    def kill_epoch(self) -> int:
        return self._switches.kill_epoch

    def killed_by(self, tenant: str, kill_epoch: int) -> str:
        """Return the kill switch that invalidated fencing tokens and receipts from ``kill_epoch``, or "" if none did.

        The kill epoch is a counter that every kill increments.
        """
        return self._switches.killed_by(tenant, kill_epoch)

    def holder_killed_by(self, tenant: str, name: str, holder: Holder) -> str:
        """Return the kill switch that makes the fencing token of a lease's holder stale, or "" if there is none."""
        return self._leases.killed_by((tenant, name), holder)

    def switch_over_lease(self, tenant: str, name: str) -> Switch | None:
        """Return the strongest active switch of the fleet, the tenant or the lease itself."""
        has_own_switch = self._switches.of_lease(tenant, name) is not None
        return self._switches.effective(tenant, name if has_own_switch else "")

    def switch(self, tenant: str, switch: str) -> Switch | None:
        """Return an active or recently ended switch. Tenant "" means the fleet."""
        return self._switches.find(tenant, switch)

    def switches(self, tenant: str | None, include_ended: bool, after: str, limit: int) -> list[Switch]:
        """Return a page of switches, newest first. Tenant "" means the fleet, and None means all switches."""
        return self._switches.page(tenant, include_ended, after, limit)

    def switches_concerning(self, tenant: str) -> list[Switch]:
        """Return the active switches of the fleet, the tenant and the tenant's jobs."""
        return self._switches.concerning(tenant)

    def effective_switch(self, tenant: str, job: str) -> Switch | None:
        """Return the strongest active switch that covers a job. Job "" means the whole tenant."""
        return self._switches.effective(tenant, job)

    # ---- tenants -------------------------------------------------------------------------------------------------

    @property
    def usage(self) -> Mapping[str, Usage]:
        """The capacity of each kind of resource, and how much of it each tenant uses."""
        return self._tenants.usage

    @property
    def quotas(self) -> Mapping[str, Quotas]:
        """The quotas of each tenant. The key "" holds the defaults for tenants that are not listed."""
        return self._tenants.quotas

    def share(self, tenant: str, kind: str) -> int | None:
        """Return the tenant's quota for a kind of resource, or None if it has no quota."""
        return self._tenants.quota(tenant, kind)

    # ---- the change stream ---------------------------------------------------------------------------------------

    def first_revision(self) -> int:
        """Return the revision from which all events are stored, or ``revision + 1`` if no event is stored."""
        return self._context.history.first_revision()

    def events_from(self, revision: int, limit: int) -> list[Event]:
        """Return events in order, starting at ``revision``, which must be at least ``first_revision()``."""
        return self._context.history.events_from(revision, limit)

    @property
    def event_history(self) -> EventHistory:
        """The retained events, including each tenant's older ones. Code outside the core must not change it."""
        return self._context.history
