"""The synchronous client, a thin wrapper that calls the asynchronous client from threads.

Both clients run on the event loop of the library's I/O thread (runtime/loop.py). A thread cannot be cancelled, so code
under a lease must check ``lease.valid`` or call ``lease.raise_if_lost()`` before each important step, or pass the
fencing token along. If the lease was lost, LeaseLost is raised when the ``with`` block ends.
"""

from __future__ import annotations

import functools
import inspect
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import copy_context
from datetime import timedelta
from importlib import import_module
from types import TracebackType
from typing import Any, Concatenate, ParamSpec, TypeVar, Unpack

from tenure._api import wiring
from tenure._api.client import Client, ConnectOptions, IdempotentOptions, abandon, connect
from tenure._api.client import state_of as client_state_of
from tenure._api.jobs.calls import FINISH_TIMEOUT, JobDecorator
from tenure._api.jobs.messages import ShortTraceback
from tenure._api.jobs.options import HandlerOptions
from tenure._api.jobs.payloads import encode_payload
from tenure._base import durations, errors
from tenure._base.default_waits import LIMIT_WAIT_S
from tenure._base.durations import Seconds
from tenure._base.runtime import forks
from tenure._base.runtime import loop as io_loop
from tenure._base.runtime.mailbox import for_callback
from tenure._base.values import Event, EventKind, TokenCheck
from tenure._session.connection.session import LeaseEvent
from tenure._session.leases.lease import Lease, state_of
from tenure._session.leases.state import LeaseState
from tenure._session.records.dedup import OwnerLoss, SyncBeginResult
from tenure._session.records.records import begin_in_thread, begin_record
from tenure._session.serving.handler_calls import is_async
from tenure._session.switches import SwitchState

P = ParamSpec("P")
T = TypeVar("T")


class SyncLease:
    """A `Lease` for a thread, which cannot be cancelled and must check `cancelled`.

    Its methods block, and its callbacks run in another thread.
    """

    def __init__(self, lease: Lease) -> None:
        self._lease = lease
        self._io_thread = state_of(lease).connection.io_thread

    @property
    def name(self) -> str:
        return self._lease.name

    @property
    def token(self) -> int:
        """See `Lease.token`."""
        return self._lease.token

    @property
    def session_id(self) -> str:
        return self._lease.session_id

    @property
    def valid(self) -> bool:
        """See `Lease.valid`."""
        # A dismissal asks a thread to stop, even if its lease is still held.
        return self._lease.valid and state_of(self._lease).dismissal is None

    @property
    def cancelled(self) -> bool:
        """True once the holder must stop: its lease has ended or is about to, or its agent is shutting down."""
        return state_of(self._lease).cancel_event.is_set() or not self.valid

    def wait_cancelled(self, seconds: Seconds | None) -> bool:
        """Sleep for ``seconds``, or until `cancelled` is true. Return True if the holder must stop."""
        timeout = durations.seconds(seconds, "seconds")
        if not self.cancelled:
            state_of(self._lease).cancel_event.wait(timeout)
        return self.cancelled

    @property
    def safe_until(self) -> float:
        return self._lease.safe_until

    def remaining(self) -> float:
        """See `Lease.remaining`."""
        return self._lease.remaining()

    @property
    def lost(self) -> errors.LeaseLost | None:
        # A thread that was asked to stop (a dismissal) sees its lease as lost, even if it is still held.
        return self._lease.lost or state_of(self._lease).dismissal

    def raise_if_lost(self) -> None:
        """See `Lease.raise_if_lost`."""
        self._io_thread.owner.check()
        if (lost := self.lost) is not None:
            raise lost

    def heartbeat(self) -> None:
        """See `Lease.heartbeat`."""
        self._lease.heartbeat()

    @property
    def last_checkpoint(self) -> bytes | None:
        """See `Lease.last_checkpoint`."""
        return self._lease.last_checkpoint

    def checkpoint(self, state: object, *, timeout: Seconds | None = None) -> None:
        """See `Lease.checkpoint`."""
        self._io_thread.run(lambda: self._lease.checkpoint(state, timeout=timeout))

    def on_jeopardy(self, callback: Callable[[SyncLease], object]) -> None:
        """See `Lease.on_jeopardy`."""
        self._call_back("jeopardy", callback)

    def on_lost(self, callback: Callable[[SyncLease], object]) -> None:
        """See `Lease.on_lost`."""
        self._call_back("lost", callback)

    def _call_back(self, event: LeaseEvent, callback: Callable[[SyncLease], object]) -> None:
        state_of(self._lease).call_back(event, callback, self, self._io_thread.callbacks)

    def check(self, *, timeout: Seconds | None = None) -> TokenCheck:
        """See `Lease.check`."""
        return self._io_thread.run(lambda: self._lease.check(timeout=timeout))

    def release(self, *, timeout: Seconds | None = None) -> bool:
        """See `Lease.release`."""
        return self._io_thread.run(lambda: self._lease.release(timeout=timeout))

    def set_metadata(self, metadata: str, *, timeout: Seconds | None = None) -> None:
        """See `Lease.set_metadata`."""
        self._io_thread.run(lambda: self._lease.set_metadata(metadata, timeout=timeout))

    def transfer(self, to_session: str, *, timeout: Seconds | None = None) -> int:
        """See `Lease.transfer`."""
        return self._io_thread.run(lambda: self._lease.transfer(to_session, timeout=timeout))

    def __repr__(self) -> str:
        return "<Sync" + repr(self._lease).removeprefix("<")


def _blocking(
    method: Callable[Concatenate[Client, P], Coroutine[Any, Any, T]], *, short_traceback: bool = False, needs: str = ""
) -> Callable[Concatenate[SyncClient, P], T]:
    """Turn a coroutine method of `Client` into a method of `SyncClient` that waits for the result.

    The client's frames are removed from the traceback of a rejected job definition. With ``short_traceback``, they are
    removed from that of every TypeError and ValueError. ``needs`` is a module that the I/O thread must not load.
    """

    def call(self: SyncClient, /, *args: P.args, **kwargs: P.kwargs) -> T:
        bound: Callable[P, Coroutine[Any, Any, T]] = getattr(self._client, method.__name__)
        is_in_run = wiring.is_in_run()
        if needs:
            import_module(needs)

        async def work() -> T:
            wiring.called_in_run.set(is_in_run)
            return await bound(*args, **kwargs)

        with ShortTraceback(only_rejections=not short_traceback):
            # A job's payload may run the user's serializers, which must not block the I/O thread.
            if kwargs.get("payload") is not None:
                kwargs["payload"] = encode_payload(kwargs["payload"])
            return self._io_thread.run(work)

    copy_description(method, call, f"SyncClient.{method.__name__}")
    return call


def _blocking_iterator(
    method: Callable[Concatenate[Client, P], AsyncIterator[T]],
) -> Callable[Concatenate[SyncClient, P], Iterator[T]]:
    """Like `_blocking`, for a method that returns an asynchronous iterator."""

    def call(self: SyncClient, /, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        inspect.signature(method).bind(self, *args, **kwargs)  # reject wrong arguments now, not at the first item
        bound: Callable[P, AsyncIterator[T]] = getattr(self._client, method.__name__)
        return self._io_thread.iterate_blocking(lambda: bound(*args, **kwargs))

    copy_description(method, call, f"SyncClient.{method.__name__}")
    return call


def copy_description(method: Callable[..., object], wrapper: Any, qualified_name: str) -> None:
    """Give a wrapper its name, and the method's signature and docstring, for ``help()`` and for warnings.

    ``functools.wraps`` is not used, because it also sets ``__wrapped__``. Code that inspects that attribute would then
    treat a blocking wrapper as an async function.
    """
    signature = inspect.signature(method)
    if not inspect.isasyncgenfunction(wrapper):  # "AsyncIterator[T]" becomes "Iterator[T]"
        signature = signature.replace(return_annotation=signature.return_annotation.removeprefix("Async"))
    wrapper.__signature__ = signature
    wrapper.__name__ = qualified_name.rpartition(".")[2]
    wrapper.__qualname__ = qualified_name
    wrapper.__doc__ = method.__doc__


class SyncClient:
    """A blocking `Client`. Create it with `tenure.connect_sync`. Many threads can share it.

    It takes only plain functions, and its leases, attempts and limits are `SyncLease`, `SyncAttempt` and `SyncLimit`.
    Callbacks run in another thread, and `idempotent` functions in the caller's. `watch` has no ``all_tenants``.
    """

    def __init__(self, client: Client) -> None:
        self._client = client
        self._state = client_state_of(client)
        self._io_thread = self._state.connection.io_thread
        # The thread that runs the ``with`` block of each lease.
        self._block_threads: dict[SyncLease, threading.Thread] = {}
        self._closing = False

    # ---- lifecycle -----------------------------------------------------------------------------------------------

    def close(self) -> None:
        """Close the client and end its session.

        This first waits for lease blocks and idempotent calls in other threads, and only then releases their leases and
        keys. It also asks job handlers to stop (``run.cancelled``) and waits for them.
        """
        if not self._io_thread.owner.is_current:
            return  # this is a forked child, and the client belongs to the parent
        if self._state.in_handler_thread:
            raise RuntimeError("close() was called inside a handler of this client: leave it first")
        thread = threading.current_thread()
        if thread in list(self._block_threads.values()):
            raise RuntimeError("close() was called inside a lease block of this client: exit the block first")
        self._closing = True
        self._io_thread.run(lambda: self._state.close(thread))

    def __enter__(self) -> SyncClient:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    @property
    def closing(self) -> bool:
        """True once `close` has been called. Code in a lease block should then finish, because `close` waits for it."""
        return self._closing

    @property
    def session_id(self) -> str:
        return self._client.session_id

    @property
    def node_id(self) -> str:
        return self._client.node_id

    @property
    def tenant(self) -> str:
        return self._client.tenant

    # ---- jobs --------------------------------------------------------------------------------------------------

    def job(self, name: str, *, replace: bool = False, **define: Unpack[HandlerOptions]) -> JobDecorator:
        """See `Agent.job`."""
        return JobDecorator(functools.partial(_register_plain, self._client.job(name, replace=replace, **define)))

    def on_every_replica(self, name: str, *, replace: bool = False, **define: Unpack[HandlerOptions]) -> JobDecorator:
        """See `Agent.on_every_replica`."""
        return JobDecorator(
            functools.partial(_register_plain, self._client.on_every_replica(name, replace=replace, **define))
        )

    def work(self, *, slots: int = 1, finish_timeout: Seconds | None = FINISH_TIMEOUT) -> None:
        """Serve the jobs like `Agent.work`, and block until `stop_work`, `close` in another thread, or a signal.

        A KeyboardInterrupt is raised again after the graceful shutdown. A second one ends the shutdown immediately.
        """
        self._state.need_session()
        with ShortTraceback(only_rejections=True):
            self._state.serving.serve_in_thread(slots, finish_timeout)

    def stop_work(self) -> None:
        """See `Client.stop_work`."""
        self._io_thread.owner.check()
        self._client.stop_work()

    apply_job = _blocking(Client.apply_job, short_traceback=True)
    edit_job = _blocking(Client.edit_job, short_traceback=True, needs="tenure._api.jobs.edits")
    get_job = _blocking(Client.get_job, needs="tenure._api.jobs.edits")
    list_jobs = _blocking_iterator(Client.list_jobs)
    trigger_job = _blocking(Client.trigger_job)
    wait_for_result = _blocking(Client.wait_for_result)
    retry_job = _blocking(Client.retry_job)
    delete_job = _blocking(Client.delete_job)
    get_occurrence = _blocking(Client.get_occurrence)
    cancel_occurrence = _blocking(Client.cancel_occurrence)
    set_budget = _blocking(Client.set_budget)
    get_budget = _blocking(Client.get_budget)
    delete_budget = _blocking(Client.delete_budget)
    preview_job = _blocking(Client.preview_job)
    occurrences = _blocking(Client.occurrences)
    explain = _blocking(Client.explain)

    # ---- switches ----------------------------------------------------------------------------------------------

    def switch_state(self, job: str | None = None) -> SwitchState:
        """See `Client.switch_state`."""
        return self._client.switch_state(job)

    @property
    def went_on_unknown(self) -> int:
        """See `Client.went_on_unknown`."""
        return self._client.went_on_unknown

    def limit(
        self, name: str, *, tokens: int = 0, wait: Seconds = LIMIT_WAIT_S, priority: int | None = None
    ) -> wiring.limits.SyncLimit:
        """See `Agent.limit`."""
        return wiring.limits.SyncLimit(
            self._client.limit(name, tokens=tokens, wait=wait, priority=priority), self._io_thread
        )

    set_switch = _blocking(Client.set_switch)
    clear_switch = _blocking(Client.clear_switch)

    # ---- leases ------------------------------------------------------------------------------------------------

    @contextmanager
    def lease(
        self,
        name: str,
        *,
        wait: Seconds | None = 0.0,
        priority: int = 0,
        capacity: int = 1,
        lock_delay_ms: int | timedelta = 0,
        metadata: str = "",
        timeout: Seconds | None = None,
    ) -> Generator[SyncLease]:
        """See `Agent.lease`."""
        self._io_thread.owner.check()
        lease = self._acquire(name, wait, priority, capacity, lock_delay_ms, metadata, timeout, _no_way_to_stop)
        self._block_threads[lease] = threading.current_thread()
        try:
            yield lease
        except BaseException as error:
            lost = self._leave_block(lease)
            if lost is not None and not isinstance(error, errors.LeaseLost):
                error.add_note(str(lost))
            raise
        if (lost := self._leave_block(lease)) is not None:
            raise lost

    def _leave_block(self, lease: SyncLease) -> errors.LeaseLost | None:
        """Release the lease at the end of its ``with`` block. Return the error if it was lost in the meantime."""
        if not self._io_thread.owner.is_current:
            return None  # a forked child is leaving its parent's block, and must not release the parent's lease
        try:
            return self._io_thread.run(state_of(lease._lease).leave_block)
        finally:
            self._block_threads.pop(lease, None)

    def acquire(
        self,
        name: str,
        *,
        wait: Seconds | None = 0.0,
        priority: int = 0,
        capacity: int = 1,
        lock_delay_ms: int | timedelta = 0,
        metadata: str = "",
        timeout: Seconds | None = None,
    ) -> SyncLease:
        """See `Client.acquire`."""
        return self._acquire(name, wait, priority, capacity, lock_delay_ms, metadata, timeout)

    def _acquire(self, *arguments: Any) -> SyncLease:
        # `undo` releases a lease that is granted after the caller was interrupted.
        state = self._io_thread.run(lambda: self._state.acquire(*arguments), undo=LeaseState.give_up)
        return SyncLease(Lease(state))

    def on_granted(self, callback: Callable[[SyncLease], object]) -> None:
        """See `Client.on_granted`."""
        callbacks = self._io_thread.callbacks
        self._state.leases.on_granted = for_callback(lambda state: callback(SyncLease(Lease(state))), callbacks)

    def on_session_lost(self, callback: Callable[[str], object]) -> None:
        """See `Client.on_session_lost`."""
        self._state.connection.on_session_lost = for_callback(callback, self._io_thread.callbacks)

    check = _blocking(Client.check)
    revoke_lease = _blocking(Client.revoke_lease)
    get_lease = _blocking(Client.get_lease)
    retire_election = _blocking(Client.retire_election)
    list_leases = _blocking_iterator(Client.list_leases)

    def watch(
        self, from_revision: int = 0, *, kinds: Iterable[EventKind] = (), subject_prefix: str = ""
    ) -> Iterator[Event]:
        """See `Client.watch`."""
        watch = functools.partial(self._client.watch, from_revision, kinds=tuple(kinds), subject_prefix=subject_prefix)
        return self._io_thread.iterate_blocking(watch)

    observe = _blocking_iterator(Client.observe)

    # ---- idempotency keys ----------------------------------------------------------------------------------------

    def begin(
        self,
        key: str,
        payload: object = None,
        *,
        fingerprint: bytes | None = None,
        exclude: Iterable[str] = (),
        retention_ms: int | timedelta | None = None,
        on_owner_loss: OwnerLoss = "unknown",
        wait: Seconds | None = 0.0,
        fence: SyncLease | None = None,
        timeout: Seconds | None = None,
    ) -> SyncBeginResult:
        """See `Client.begin`."""
        self._state.need_session()
        begin = functools.partial(
            begin_record,
            self._state.connection,
            key,
            payload,
            fingerprint=fingerprint,
            exclude=exclude,
            retention_ms=retention_ms,
            on_owner_loss=on_owner_loss,
            wait=wait,
            fence=fence._lease if fence is not None else None,
            timeout=timeout,
            admit=functools.partial(wiring.admit_key, copy_context()),
        )
        return begin_in_thread(self._io_thread, begin)

    get_record = _blocking(Client.get_record)
    effects_in_doubt = _blocking(Client.effects_in_doubt)
    settle_effect = _blocking(Client.settle_effect)
    list_approvals = _blocking(Client.list_approvals)
    decide_approval = _blocking(Client.decide_approval)

    def idempotent(
        self, *, key: Callable[..., str], **options: Unpack[IdempotentOptions]
    ) -> Callable[[Callable[P, T]], Callable[P, T]]:
        """See `Agent.idempotent`."""
        idempotency = wiring.idempotent.Idempotency(key, self._state.agent_name, **options)

        def decorate(function: Callable[P, T]) -> Callable[P, T]:
            _reject_async(function)
            return idempotency.decorate_sync(self.begin, function)

        return decorate


def connect_sync(address: str | Sequence[str] | None = None, **options: Unpack[ConnectOptions]) -> SyncClient:
    """Open a `SyncClient`, with the arguments of `tenure.connect`. Close it, or use it as a context manager."""
    forks.mark_used()
    connecting = connect(address, **options)

    async def open_client() -> Client:
        return await connecting

    return SyncClient(io_loop.current().run(open_client, undo=abandon))


def unwrap_lease(lease: Lease | SyncLease) -> Lease:
    return lease._lease if isinstance(lease, SyncLease) else lease


def _reject_async(function: Callable[..., Any]) -> None:
    if is_async(function):
        raise TypeError("a coroutine function needs the asynchronous client: tenure.connect()")


def _register_plain(decorator: JobDecorator, function: Callable[..., Any]) -> None:
    _reject_async(function)
    decorator(function)


def _no_way_to_stop() -> None:
    """Do nothing, because a thread cannot be cancelled. The block must check ``lease.cancelled``."""
