"""The decorator ``idempotent``: a function that takes effect once per key, inside or outside a run."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any, ParamSpec, TypeVar, cast

from tenure._base import errors
from tenure._base.durations import Seconds
from tenure._base.fingerprint import fingerprint, fingerprint_call, incomparable, register_definition
from tenure._base.runtime.drivers import IN_LOOP, IN_THREAD, Driver, run_blocking
from tenure._base.serialization import JsonSerializer, Serializer
from tenure._durable.calls import Call, current_call, idempotent_call
from tenure._durable.error_policy import ErrorPolicy
from tenure._durable.idempotency import EffectOptions, check_one_write, perform, reject_generator
from tenure._inspection.codec.results import ResultSerializer
from tenure._inspection.identity.arguments import digest
from tenure._inspection.identity.instances import naming_attributes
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

_PASS_PAYLOAD = "pass payload=lambda ...: to select the arguments to compare"


class _Callee:
    """An idempotent function, with the name and the definition that tell it apart from others."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self.function = function
        inner = inspect.unwrap(function.func if isinstance(function, functools.partial) else function)
        path = getattr(inner, "__qualname__", type(inner).__qualname__).rpartition("<locals>.")[2]
        # Python's ``send_mail`` may share a key with TypeScript's ``sendMail``.
        self.name = path.rpartition(".")[2].replace("_", "").lower()
        if self.name == "<lambda>":
            code = inner.__code__
            self.name = ""
            path = repr((code.co_code, code.co_names, [each for each in code.co_consts if isinstance(each, str)]))
        self.definition = register_definition(f"{getattr(inner, '__module__', '')} {path}")


class Idempotency:
    """The options of an idempotent function. The constructor rejects those that are invalid or have no effect."""

    def __init__(
        self,
        key: Callable[..., str],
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
        callee = _Callee(function)

        @functools.wraps(function)
        async def once(*args: P.args, **kwargs: P.kwargs) -> Any:
            key, hashed = self._identify(callee, args, kwargs)
            with _noting_full_store(key):
                begun = await begin(key, fingerprint=hashed, **self._begin_options)
            if not isinstance(begun, Attempt):
                return options.replay(begun)
            return await self._perform(IN_LOOP, options, begun, functools.partial(function, *args, **kwargs))

        return once

    def decorate_sync(self, begin: Callable[..., SyncBeginResult], function: Callable[P, T]) -> Callable[P, T]:
        """Wrap ``function`` likewise. It runs in the caller's thread, because it may use thread-local state."""
        options = self._adapt_to(function)
        callee = _Callee(function)

        @functools.wraps(function)
        def once(*args: P.args, **kwargs: P.kwargs) -> T:
            key, hashed = self._identify(callee, args, kwargs)
            with _noting_full_store(key):
                begun = begin(key, fingerprint=hashed, **self._begin_options)
            if not isinstance(begun, SyncAttempt):
                return cast(T, options.replay(begun))
            bound = functools.partial(function, *args, **kwargs)
            return cast(T, run_blocking(self._perform(IN_THREAD, options, begun, bound)))

        return once

    def _adapt_to(self, function: Callable[..., Any]) -> EffectOptions:
        """Return the options for a function. Raises TypeError for a generator, or for incomparable parameters."""
        reject_generator(function)
        if self._payload is None and (names := incomparable(function)):
            message = f"{function.__qualname__}: calls cannot be compared by {', '.join(names)}; {_PASS_PAYLOAD}"
            raise errors.UnsupportedType(message)
        serializer = self._serializer or ResultSerializer(function, exact=False)
        return EffectOptions(serializer, self._owner_loss, self._policy)

    def _identify(self, callee: _Callee, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[str, bytes]:
        """Return the key and fingerprint of a call. Call this before the function can modify its arguments."""
        function = callee.function
        key = self._key(*args, **kwargs)
        if not isinstance(key, str):
            raise TypeError(f"the key of {function.__qualname__} must be a string, not {type(key).__name__}")
        if self._payload is not None:
            return key, fingerprint(self._payload(*args, **kwargs))
        bound = inspect.signature(function).bind(*args, **kwargs)
        bound.apply_defaults()
        first_parameter = next(iter(bound.arguments), "")
        instance = function.__self__ if inspect.ismethod(function) else None
        if first_parameter == "self":
            instance = bound.arguments.pop("self")
        data = naming_attributes(instance)
        try:
            return key, fingerprint_call(bound.arguments, callee.name, callee.definition, data and digest(data))
        except TypeError as error:
            raise errors.UnsupportedType(f"{error}; {_PASS_PAYLOAD}") from None

    async def _perform(
        self, driver: Driver, options: EffectOptions, begun: Attempt | SyncAttempt, function: functools.partial[Any]
    ) -> Any:
        attempt = state_of(begun)
        if self._owner_loss == "retry":
            return await perform(driver, options, attempt, function)
        call = Call(attempt.key, getattr(function.func, "__name__", attempt.key))
        token = idempotent_call.set(call)
        try:
            return await perform(driver, options, attempt, function, call)
        finally:
            call.own_error = None  # An exception would keep the variables of its frames alive.
            idempotent_call.reset(token)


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
