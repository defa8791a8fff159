"""The decorator ``idempotent``: a function that takes effect once per key, inside or outside a run."""

from __future__ import annotations

import contextvars
import functools
import inspect
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any, ParamSpec, TypeVar, cast

from tenure._base import errors
from tenure._base.durations import Seconds
from tenure._base.notices import warn_once
from tenure._base.runtime.drivers import IN_LOOP, IN_THREAD, Driver, run_blocking
from tenure._base.serialization import JsonSerializer, Serializer
from tenure._durable.call_fingerprints import Callee, CallFingerprint
from tenure._durable.calls import Call, current_call, idempotent_call
from tenure._durable.error_policy import ErrorPolicy
from tenure._durable.idempotency import EffectOptions, check_one_write, perform, reject_generator
from tenure._durable.inputs import Inputs, Sources
from tenure._durable.routes import ErrorStatus, RouteOptions
from tenure._inspection.codec.route_responses import RouteSerializer
from tenure._inspection.identity.captured import find_instance
from tenure._jobs.active_run import ActiveRun
from tenure._jobs.views import find_run
from tenure._session.records.dedup import (
    Attempt,
    BeginResult,
    Classify,
    ErrorOutcome,
    OwnerLoss,
    SyncAttempt,
    SyncBeginResult,
    state_of,
)

P = ParamSpec("P")
T = TypeVar("T")

NAMES_MAX = 12  # Each takes seven bytes in every key's record.
_PASS_PAYLOAD = "pass payload= a function that returns the data to compare"


class Idempotency:
    """The options of an idempotent function. The constructor rejects those that are invalid or have no effect."""

    def __init__(
        self,
        key: Callable[..., str],
        agent: str,
        *,
        payload: Callable[..., object] | None = None,
        retention_ms: int | timedelta | None = None,
        on_owner_loss: OwnerLoss | None = None,
        wait: Seconds | None = 0.0,
        serializer: Serializer | None = None,
        final_errors: tuple[type[BaseException], ...] = (),
        classify: Classify | None = None,
        other_errors: ErrorOutcome | None = None,
        one_write: bool = False,
        timeout: Seconds | None = None,
    ) -> None:
        check_one_write(one_write)
        may_repeat = on_owner_loss == "retry"
        _check_own_rules(classify, other_errors, may_repeat=may_repeat)
        self._key = key
        self._agent = agent
        self._payload = payload
        self._serializer = None if type(serializer) is JsonSerializer else serializer
        self._owner_loss = "unknown" if on_owner_loss is None else on_owner_loss
        self._begin_options = {
            "retention_ms": retention_ms,
            "on_owner_loss": self._owner_loss,
            "wait": wait,
            "timeout": timeout,
        }
        trusts_errors = other_errors == "not_done" and not may_repeat
        self._policy = ErrorPolicy(
            has_one_write=one_write or trusts_errors,
            final_errors=final_errors,
            classify=classify,
            trusts_other_errors=trusts_errors,
        )

    def decorate(
        self, begin: Callable[..., Awaitable[BeginResult]], function: Callable[P, Any]
    ) -> Callable[P, Coroutine[Any, Any, Any]]:
        """Wrap ``function`` in a coroutine function that takes effect once per key."""
        options = self._adapt_to(function)
        callee = Callee(function, self._agent)

        @functools.wraps(function)
        async def once(*args: P.args, **kwargs: P.kwargs) -> Any:
            key, hashed = self._identify(callee, args, kwargs)
            with _noting_full_store(key):
                begun = await begin(key, fingerprint=hashed, **self._begin_options)
            if not isinstance(begun, Attempt):
                return options.replay(begun)
            with _warning_of_changes(callee, hashed.inputs):
                return await self._perform(IN_LOOP, options, begun, functools.partial(function, *args, **kwargs))

        return once

    def decorate_sync(self, begin: Callable[..., SyncBeginResult], function: Callable[P, T]) -> Callable[P, T]:
        """Wrap ``function`` likewise. It runs in the caller's thread, because it may use thread-local state."""
        options = self._adapt_to(function)
        callee = Callee(function, self._agent)

        @functools.wraps(function)
        def once(*args: P.args, **kwargs: P.kwargs) -> T:
            key, hashed = self._identify(callee, args, kwargs)
            with _noting_full_store(key):
                begun = begin(key, fingerprint=hashed, **self._begin_options)
            if not isinstance(begun, SyncAttempt):
                return cast(T, options.replay(begun))
            bound = functools.partial(function, *args, **kwargs)
            with _warning_of_changes(callee, hashed.inputs):
                return cast(T, run_blocking(self._perform(IN_THREAD, options, begun, bound)))

        return once

    def _adapt_to(self, function: Callable[..., Any]) -> EffectOptions:
        """Return the options for a function. Raises TypeError for a generator."""
        reject_generator(function)
        serializer = self._serializer or RouteSerializer(function, exact=False)
        return EffectOptions(serializer, self._owner_loss, self._policy)

    def _identify(self, callee: Callee, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[str, CallFingerprint]:
        """Return the key and fingerprint of a call. Call this before the function can modify its arguments."""
        key = self._key(*args, **kwargs)
        if not isinstance(key, str):
            raise TypeError(f"the key of {callee.path} must be a string, not {type(key).__name__}")
        if self._payload is None:
            sources = _list_sources(callee, args, kwargs)
            payload: object = sources.arguments
        else:
            payload = self._payload(*args, **kwargs)
            sources = Sources({"payload": payload})
        inputs = Inputs(sources, names_max=NAMES_MAX)
        try:
            inputs.check_declared(f"{callee.path} ({key})", _PASS_PAYLOAD)
        except errors.UnsupportedType as error:
            if (run := find_run()) is not None:
                run.rejections.setdefault("", error)
            raise
        hashed = CallFingerprint.of(callee, inputs, payload, is_stated=self._payload is not None)
        if self._payload is not None:  # A lazy object needs the caller's context.
            hashed.read_unstated = functools.partial(contextvars.copy_context().run, _read_call, callee, args, kwargs)
        return key, hashed

    async def _perform(
        self, driver: Driver, options: EffectOptions, begun: Attempt | SyncAttempt, function: functools.partial[Any]
    ) -> Any:
        attempt = state_of(begun)
        options = RouteOptions.of_call(options, function)
        if self._owner_loss == "retry":
            return await perform(driver, options, attempt, function)
        call = Call(attempt.key, getattr(function.func, "__name__", attempt.key))
        token = idempotent_call.set(call)
        try:
            return await perform(driver, options, attempt, function, call)
        except ErrorStatus as error:
            return error.value
        finally:
            call.own_error = None  # An exception would keep the variables of its frames alive.
            idempotent_call.reset(token)


def _read_call(callee: Callee, args: tuple[Any, ...], kwargs: dict[str, Any]) -> CallFingerprint | None:
    try:
        inputs = Inputs(_list_sources(callee, args, kwargs), names_max=NAMES_MAX)
    except (TypeError, ValueError):  # The function has no signature, or the arguments do not fit it.
        return None
    if inputs.reader.undeclared:
        return None
    return CallFingerprint.of(callee, inputs, inputs.sources.arguments, is_stated=False)


def _list_sources(callee: Callee, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Sources:
    bound = inspect.signature(callee.function).bind(*args, **kwargs)
    passed = set(bound.arguments)
    bound.apply_defaults()
    instance = bound.arguments.pop("self") if next(iter(bound.arguments), "") == "self" else None
    instance = find_instance(callee.function, instance)
    return Sources(bound.arguments, instance, callee.read_variables(), defaults=bound.arguments.keys() - passed)


@contextmanager
def _warning_of_changes(callee: Callee, inputs: Inputs) -> Iterator[None]:
    """Warn if a call changes its object. A repeat brings new arguments, but may well meet the same object."""
    yield
    changes = [] if inputs.sources.instance is None else inputs.list_changes()
    if names := [each.name for each in changes if each.name.partition(".")[0] == "self"]:
        message = "%s has changed %s, so a repeat on this object raises RecordMismatch. If no work depends on that, "
        warn_once(message + _PASS_PAYLOAD, callee.path, ", ".join(names))


@contextmanager
def _noting_full_store(key: str) -> Iterator[None]:
    """Keep the caller's run and steps from succeeding if a full store rejects the key, until the call is made again."""
    run, call = find_run(), current_call.get()
    callers: list[ActiveRun | Call] = [] if run is None else [run, *(() if call is None else call.with_parents())]
    for each in callers:
        if isinstance(each.rejections.get(key), errors.LimitReached):
            del each.rejections[key]
    try:
        yield
    except errors.LimitReached as error:
        for each in callers:
            each.rejections[key] = error
        raise


def _check_own_rules(classify: Classify | None, other_errors: ErrorOutcome | None, *, may_repeat: bool) -> None:
    if other_errors not in (None, "in_doubt", "not_done"):
        message = f"other_errors must be 'in_doubt' or 'not_done', not {other_errors!r}"
        raise errors.InvalidArgument(message, facts={"field": "other_errors"})
    if classify is not None and (not callable(classify) or inspect.iscoroutinefunction(classify)):
        message = "classify must be a plain function that takes an error and returns 'in_doubt', 'not_done' or None"
        raise errors.InvalidArgument(message, facts={"field": "classify"})
    if may_repeat and (classify is not None or other_errors == "in_doubt"):
        message = (
            "classify and other_errors have no effect with on_owner_loss='retry', because every exception then frees "
            "the key. Remove them, or remove on_owner_loss"
        )
        raise errors.InvalidArgument(message, facts={"field": "classify"})
