"""Helpers that the Postgres and Redis fences share: names, keys, errors, and support for sync and async clients."""

from __future__ import annotations

from collections.abc import Coroutine
from typing import Any, TypeVar, cast
from urllib.parse import quote

from tenure._api.run import Run
from tenure._api.sync import SyncLease, unwrap_lease
from tenure._base import errors
from tenure._session.connection import causes
from tenure._session.leases.lease import Lease, state_of

T = TypeVar("T")
Right = Run | Lease | SyncLease


def raise_if_over(right: Right) -> None:
    """Raise RunEnded or LeaseLost if this process already knows that it must not write."""
    if not isinstance(right, Right):
        raise TypeError(f"a fence needs a run or a lease (for a lock, pass lock.lease), not {type(right).__name__}")
    if isinstance(right, Run):
        right.raise_if_cancelled()
    elif not right.valid:
        right.raise_if_lost()
        # A lease that is neither valid nor lost was released.
        raise errors.LeaseLost(right.name, right.token, causes.RELEASED)


def fence_names(right: Right, chosen: str) -> list[str]:
    """Return the fences that a write must pass: the chosen one, or by default that of the lease, the job or the group.

    If a job's runs may overlap, each occurrence gets its own fence name. Otherwise a newer run would cause the writes
    of an older, still valid run to be rejected. A run with a group passes that fence too, after its group's, because
    it is the only one that a worker of release 0.10.0 uses.
    """
    if chosen:
        return [chosen]
    if isinstance(right, Run):
        occurrence = f"/{right.due_wall_ms}.{right.sequence}" if right.may_overlap else ""
        # Only a lease's default name can also have four parts, and its second part is "lease".
        of_group = [f"{right.tenant}/group/{right.job}/{quote(right.group)}"] if right.group else []
        return [*of_group, f"{right.tenant}/{right.job}{occurrence}"]
    tenant = state_of(unwrap_lease(right)).connection.options.tenant
    return [f"{tenant}/lease/{right.name}"]


def effect_key(right: Right, key: str) -> str:
    """Return the key under which an effect is recorded as done. It is the same in every attempt."""
    if isinstance(right, Run):
        return right.key(key) if key else right.idempotency_key
    if not key:
        raise errors.InvalidArgument("once() under a lease needs a key for the effect", facts={"field": "key"})
    return key


def stale_token_error(name: str, token: int, newest: int) -> errors.StaleToken:
    message = f"a newer holder of {name} has written with token {newest}; this one has token {token}, and must stop"
    return errors.StaleToken(message, reason="STALE_TOKEN", facts={"current_token": str(newest)})


def run_without_loop(call: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine without an event loop. The coroutine must use a blocking client, so that it never suspends."""
    try:
        call.send(None)
    except StopIteration as returned:
        return cast(T, returned.value)
    # The coroutine has suspended, so it needs an event loop.
    call.close()
    raise TypeError("this connection or function is asynchronous: use the function without _sync, and await it")
