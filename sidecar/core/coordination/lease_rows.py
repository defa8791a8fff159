"""The stored rows of leases. Their rules are in leases.py."""

from __future__ import annotations

from typing import Annotated

import msgspec

from sidecar.core.kernel.commands import RequestKey
from sidecar.core.kernel.levels import Feature, Since


class Transfer(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A graceful transfer that waits for the holder to stop."""

    to_session: str
    deadline_ms: int
    actor: str
    reason: str
    identity: str

    @property
    def is_offer(self) -> bool:
        """True if the cluster asked for it, to balance a family. An operator's transfer always has an actor."""
        return not self.actor


class Holder(msgspec.Struct, frozen=True, kw_only=True, array_like=True, gc=False):
    session: str
    token: int
    granted_ms: int
    lock_delay_ms: int = 0
    metadata: str = ""
    # The waiter name and request key of the acquire call that received this slot. CancelWait uses them to release the
    # slot only if it was granted to the call that is being cancelled. A shared grant (requests.py) has no waiter name,
    # and no request key either if two requests share it.
    waiter: str = ""
    request: RequestKey | None = None
    # The value of the cluster's kill counter when the slot was granted. If the lease, the tenant or the fleet is
    # killed at a higher value, the fencing token is stale.
    kill_epoch: int = 0
    steps_down: Annotated[bool, Since(Feature.ELECTIONS)] = False
    transfer: Annotated[Transfer | None, Since(Feature.ELECTIONS)] = None
    # True if a caller's transfer or a priority has chosen this leader, so that the balance leaves it alone.
    is_pinned: Annotated[bool, Since(Feature.FAMILIES)] = False


class Waiter(msgspec.Struct, frozen=True, kw_only=True, array_like=True, gc=False):
    session: str
    waiter: str
    priority: int
    queued_ms: int
    deadline_ms: int
    order: int  # cluster-wide arrival number, for FIFO order within a priority
    lock_delay_ms: int = 0
    metadata: str = ""
    # The key of the waiting request. When the wait ends, the grant or the rejection is cached under this key, so that a
    # retry receives it.
    request: RequestKey | None = None
    steps_down: Annotated[bool, Since(Feature.ELECTIONS)] = False


class WaiterRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A waiter in a snapshot. Inside a tuple, its added fields would be encoded even below their level."""

    tenant: str
    name: str
    waiter: Waiter


class Lease(msgspec.Struct, frozen=True, kw_only=True, array_like=True, gc=False):
    """A lease. Its row exists only while it has holders, waiters or lock delays."""

    tenant: str
    name: str
    capacity: int
    holders: tuple[Holder, ...] = ()  # ordered by fencing token
    # The queue, ordered by priority and then arrival. Only the copies that queries return have it. In stored rows it is
    # empty, because ``Leases`` keeps the queues separately.
    waiters: tuple[Waiter, ...] = ()
    # One entry per slot that is under a lock delay: the cluster time at which the delay ends. Sorted.
    delays: tuple[int, ...] = ()
    # The kill epoch of the last kill of this lease. It need not outlive the row, because no holder does.
    kill_floor: Annotated[int, Since(Feature.LEASE_SWITCHES)] = 0

    @property
    def delayed_until_ms(self) -> int:
        """The time at which the next lock delay ends, or 0 if there is none."""
        return self.delays[0] if self.delays else 0
