"""A lease with the interface of redis-py's ``Lock``. During a migration, it also takes the old lock in Redis.

The lease is acquired before the Redis lock. Migrated replicas therefore queue in Tenure, and only one of them at a time
competes for the Redis lock with the replicas that have not migrated yet.
"""

from __future__ import annotations

import asyncio
import logging
import math
import re
import threading
import time
from contextlib import suppress
from fnmatch import fnmatchcase
from types import SimpleNamespace
from typing import Any, ClassVar, Generic, Self, TypeVar, cast

from redis.exceptions import LockError, LockNotOwnedError, RedisError

from tenure._api.agent import Agent, borrow_client
from tenure._api.client import Client
from tenure._api.fencing import run_without_loop
from tenure._api.sync import SyncClient, SyncLease, unwrap_lease
from tenure._base import errors
from tenure._base.durations import seconds
from tenure._base.runtime.drivers import await_if_needed
from tenure._session.leases.lease import Lease, state_of
from tenure.redis.change_over import LOCKS, ChangeOver, note
from tenure.redis.clients import require_client, script, text

log = logging.getLogger("tenure")

L = TypeVar("L", Lease, SyncLease)

# ARGV: the prefix of Tenure's lock values, the fencing token, and the TTL in ms (0 for none).
# The script takes over the lock of an earlier lease holder, because that holder has been replaced. It uses APPEND
# instead of SET, so that the watcher can distinguish new replicas from old ones.
TAKE = """
local holder = redis.call('GET', KEYS[1])
if holder then
  if holder:sub(1, #ARGV[1]) ~= ARGV[1] then return 'old' end
  local token = holder:sub(#ARGV[1] + 1)  -- compared as text, because Lua rounds numbers above 2^53
  if #token > #ARGV[2] or (#token == #ARGV[2] and token > ARGV[2]) then return 'newer' end
  redis.call('DEL', KEYS[1])
end
redis.call('APPEND', KEYS[1], ARGV[1] .. ARGV[2])
if ARGV[3] ~= '0' then redis.call('PEXPIRE', KEYS[1], ARGV[3]) end
return 'taken'
"""


class _Hold:
    """One grant of the lease and, during a migration, the matching redis-py lock."""

    def __init__(self, lease: Lease | SyncLease) -> None:
        self.lease = lease
        self.state = state_of(unwrap_lease(lease))
        self.old: Any = None
        self.until = math.inf

    @property
    def valid(self) -> bool:
        return self.lease.valid and time.monotonic() < self.until

    def expire_at(self, until: float) -> None:
        """Have the I/O thread release the lease at ``until``, even if the holder hangs or never releases it."""
        self.until = until
        io_thread = self.state.connection.io_thread
        io_thread.post(io_thread.deadlines.add, self, until, self.state.start_release)

    async def release(self) -> bool:
        """Release the Redis lock and the lease. Return whether both were still held."""
        valid = self.valid
        io_thread = self.state.connection.io_thread
        io_thread.post(io_thread.deadlines.discard, self)
        try:
            if self.old is not None:
                await await_if_needed(self.old.release())
        except LockNotOwnedError:
            valid = False
        finally:
            released = await await_if_needed(self.lease.release())
        return valid and released


class _Lock(Generic[L]):
    _is_synchronous: ClassVar[bool]

    def __init__(
        self,
        client: Agent | Client | SyncClient,
        name: str | bytes,
        timeout: float | None = None,
        sleep: float = 0.1,
        blocking: bool = True,
        blocking_timeout: float | None = None,
        thread_local: bool = True,
        raise_on_release_error: bool = True,
        *,
        also: Any = None,
        pattern: str = "",
    ) -> None:
        """Create a lock. ``client`` is a Tenure agent or client; the other positional arguments are redis-py's.

        Pass a redis-py client as ``also`` for as long as old replicas still take this lock in Redis. A ``pattern`` such
        as ``order:*`` lets many lock names share one `ChangeOver` record.
        """
        kind = SyncClient if self._is_synchronous else Client
        other = "AsyncLock" if self._is_synchronous else "Lock"
        if not isinstance(client, (Agent, kind)):
            needs = f"a tenure.Agent or a tenure.{kind.__name__}, not {type(client).__name__}"
            raise TypeError(f"{type(self).__name__} needs {needs}; pass a Redis client as also=")
        if pattern and not fnmatchcase(text(name), pattern):
            raise errors.InvalidArgument(f"the pattern {pattern!r} must match {name!r}", facts={"field": "pattern"})
        self.name = name
        self.timeout = seconds(timeout, "timeout") if timeout else None
        self.sleep = sleep
        self.blocking = blocking
        self.blocking_timeout = blocking_timeout
        self.raise_on_release_error = raise_on_release_error
        self.redis = None if also is None else require_client(also, blocking=self._is_synchronous, otherwise=other)
        self._tenure = client
        # The default pattern matches only this name, so its wildcards are escaped.
        self._pattern = pattern or re.sub(r"[*?\[\\]", r"\\\g<0>", text(name))
        self._local = threading.local() if thread_local else SimpleNamespace()

    @property
    def lease(self) -> L:
        """The lease behind the lock. Use it for fenced writes, or read its ``token``."""
        return cast(L, self._hold.lease)

    @property
    def _hold(self) -> _Hold:
        hold: _Hold | None = getattr(self._local, "hold", None)
        if hold is None:
            raise LockError(f"the lock {self.name!r} is not held here: acquire it first")
        return hold

    def _lost_error(self, hold: _Hold) -> Any:
        why = hold.lease.lost or "its timeout has passed, or Redis has lost it"
        return LockNotOwnedError(f"the lock {self.name!r} is no longer held here: {why}")

    async def _client(self, wait: float = 0.0) -> Any:
        if not isinstance(self._tenure, Agent):
            return self._tenure
        return await borrow_client(self._tenure, blocking=self._is_synchronous, wait=wait)

    async def _acquire(self, sleep: float, blocking: bool | None, wait: float | None, token: str | bytes) -> bool:
        """Take the lease, and during a migration also the Redis lock. Return False if the wait ends first."""
        wait = self.blocking_timeout if wait is None else wait
        blocking = self.blocking if blocking is None else blocking
        wait = seconds(wait, "blocking_timeout") if blocking else 0.0
        deadline = time.monotonic() + wait
        while True:
            client = await self._client(max(deadline - time.monotonic(), 0.0))
            left = max(deadline - time.monotonic(), 0.0)
            try:
                hold = _Hold(await await_if_needed(client.acquire(self.name, wait=left, metadata=text(token))))
            except errors.LeaseHeld:
                return False
            taken_at = await self._complete_or_release(hold, sleep, deadline)
            if taken_at is not None:
                if self.timeout:
                    hold.expire_at(taken_at + self.timeout)
                self._local.hold = hold
                return True
            # The Redis lock was not taken: either time ran out, or the lease was lost during the wait for Redis. If
            # there is time for another try, start again with the lease.
            if time.monotonic() + sleep > deadline:
                return False

    async def _complete_or_release(self, hold: _Hold, sleep: float, deadline: float) -> float | None:
        """Finish an acquisition that has its lease: during a migration, also take the Redis lock.

        Return the time at which the lock's timeout starts. On failure, release the lease and return None.
        """
        taken_at = None
        try:
            taken_at = time.monotonic() if self.redis is None else await self._take_old(hold, sleep, deadline)
        finally:
            if taken_at is None:
                with suppress(RedisError):
                    await hold.release()
        return taken_at

    async def _take_old(self, hold: _Hold, sleep: float, deadline: float) -> float | None:
        """Take the lock in Redis, and return when it was taken. Return None after a timeout or if the lease is lost."""
        assert self.redis is not None
        ours = f"tenure:{hold.state.connection.options.tenant}:"
        token = hold.lease.token
        await note(self.redis, "used", self._pattern)
        # The script below takes the lock. redis-py's object gets the same value, so that it can extend and release it.
        hold.old = self.redis.lock(self.name, timeout=self.timeout, thread_local=False)
        hold.old.local.token = f"{ours}{token}".encode()
        life_ms = math.ceil((self.timeout or 0) * 1000)
        while hold.valid:
            asked = time.monotonic()  # The lock's timeout cannot start earlier than this.
            answer = text(await script(self.redis, TAKE, [self.name], ours, token, life_ms))
            if answer == "taken":
                return asked
            is_held_by_old_replica = answer == "old"
            if is_held_by_old_replica:
                await note(self.redis, "old_seen", self._pattern)
            if time.monotonic() + sleep > deadline:
                break
            pause = time.sleep if self._is_synchronous else asyncio.sleep
            await await_if_needed(pause(sleep))
        return None

    async def _release(self) -> None:
        hold = self._hold
        self._local.hold = None
        if not await hold.release():
            raise self._lost_error(hold)

    async def _locked(self) -> bool:
        if self.redis is not None and await await_if_needed(self.redis.exists(self.name)):
            return True
        client = await self._client()
        lease = await await_if_needed(client.get_lease(self.name))
        return bool(lease.holder_count)

    async def _owned(self) -> bool:
        hold: _Hold | None = getattr(self._local, "hold", None)
        if hold is None:
            return False
        if hold.old is not None and not await await_if_needed(hold.old.owned()):
            return False
        return hold.valid

    async def _extend(self, more: float | None, replace: bool) -> bool:
        """Add ``more`` seconds to the timeout, or restart it with ``replace``, both in Redis and for the lease."""
        hold = self._hold
        if self.timeout is None:
            raise LockError(f"the lock {self.name!r} has no timeout, so it needs no extension")
        more = seconds(more, "additional_time")
        until = (time.monotonic() if replace else hold.until) + more
        if hold.valid and hold.old is not None:
            await await_if_needed(hold.old.extend(more, replace_ttl=replace))
        if not hold.valid:  # Check again, because the lock may have expired during the call to Redis.
            raise self._lost_error(hold)
        hold.expire_at(until)
        return True

    async def _enter(self) -> Self:
        if not await self._acquire(self.sleep, blocking=None, wait=None, token=""):
            raise LockError(f"the lock {self.name!r} did not become free in time")
        return self

    async def _exit(self) -> None:
        try:
            await self._release()
        except LockError as error:
            if self.raise_on_release_error:
                raise
            log.warning("%s", error)

    async def _change_over(self) -> ChangeOver | None:
        row = None if self.redis is None else await await_if_needed(self.redis.hget(LOCKS, self._pattern))
        return ChangeOver.of(self._pattern, row) if row else None


class Lock(_Lock[SyncLease]):
    """A replacement for redis-py's lock. Write ``Lock(agent, name, ...)`` instead of ``redis.lock(name, ...)``.

    The lock is released when its process's session ends, so it needs no ``timeout`` and cannot pass to another process.
    ``acquire`` raises Tenure's errors for an invalid name, an unreachable sidecar or a switch.
    """

    _is_synchronous = True

    def acquire(
        self,
        sleep: float | None = None,
        blocking: bool | None = None,
        blocking_timeout: float | None = None,
        token: str | bytes | None = None,
    ) -> bool:
        """Acquire the lock, and return whether that succeeded. Operators see ``token`` as the lease's metadata."""
        return run_without_loop(
            self._acquire(self.sleep if sleep is None else sleep, blocking, blocking_timeout, token or "")
        )

    def release(self) -> None:
        """Release the lock. Raises redis-py's LockNotOwnedError if the lock was already lost."""
        run_without_loop(self._release())

    def locked(self) -> bool:
        """Return whether any replica holds the lock."""
        return run_without_loop(self._locked())

    def owned(self) -> bool:
        """Return whether this object holds the lock."""
        return run_without_loop(self._owned())

    def extend(self, additional_time: float, replace_ttl: bool = False) -> bool:
        """Add ``additional_time`` seconds to the remaining time or, with ``replace_ttl``, replace that time."""
        return run_without_loop(self._extend(additional_time, replace_ttl))

    def reacquire(self) -> bool:
        """Reset the remaining time to ``timeout``."""
        return run_without_loop(self._extend(self.timeout, replace=True))

    def change_over(self) -> ChangeOver | None:
        """Return the lock's migration status, or None without ``also`` or before the first `acquire`."""
        return run_without_loop(self._change_over())

    def __enter__(self) -> Self:
        return run_without_loop(self._enter())

    def __exit__(self, *_: object) -> None:
        run_without_loop(self._exit())


class AsyncLock(_Lock[Lease]):
    """A replacement for the lock of ``redis.asyncio``, with the arguments of `Lock`."""

    _is_synchronous = False

    async def acquire(
        self,
        blocking: bool | None = None,
        blocking_timeout: float | None = None,
        token: str | bytes | None = None,
        sleep: float | None = None,
    ) -> bool:
        return await self._acquire(self.sleep if sleep is None else sleep, blocking, blocking_timeout, token or "")

    async def release(self) -> None:
        await self._release()

    async def locked(self) -> bool:
        return await self._locked()

    async def owned(self) -> bool:
        return await self._owned()

    async def extend(self, additional_time: float, replace_ttl: bool = False) -> bool:
        return await self._extend(additional_time, replace_ttl)

    async def reacquire(self) -> bool:
        return await self._extend(self.timeout, replace=True)

    async def change_over(self) -> ChangeOver | None:
        return await self._change_over()

    async def __aenter__(self) -> Self:
        return await self._enter()

    async def __aexit__(self, *_: object) -> None:
        await self._exit()
