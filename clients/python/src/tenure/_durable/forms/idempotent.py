"""The decorator ``idempotent``: a function that takes effect once per key, inside or outside a run."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass, field, replace
from typing import Any, ParamSpec, TypeVar, cast

from tenure._base import errors
from tenure._base.fingerprint import fingerprint as fingerprint_of
from tenure._base.fingerprint import incomparable
from tenure._base.runtime.drivers import IN_LOOP, IN_THREAD, Driver, run_blocking
from tenure._base.serialization import JsonSerializer, Serializer
from tenure._durable.calls import Call, idempotent_call
from tenure._durable.error_policy import ErrorPolicy, ProofPolicy
from tenure._durable.forms.older_error_policy import OlderErrorPolicy
from tenure._durable.idempotency import EffectOptions, check_one_write, perform, reject_generator
from tenure._durable.strict_advice import advise_strict
from tenure._inspection.codec.results import ResultSerializer
from tenure._session.connection.connection import Connection
from tenure._session.records.attempts import AttemptState, Failure
from tenure._session.records.dedup import (
    Attempt,
    BeginResult,
    Classify,
    ErrorOutcome,
    Known,
    OwnerLoss,
    SyncAttempt,
    SyncBeginResult,
    state_of,
)

__all__ = ["Idempotency", "configure", "decorate", "decorate_sync", "run_once", "warn_if_unsafe"]

P = ParamSpec("P")
T = TypeVar("T")


@dataclass(kw_only=True)
class _ObservedPolicy(ProofPolicy):
    """Judges an idempotent function like an effect, wherever the user's own rules do not decide."""

    own_rules: OlderErrorPolicy

    def failure(
        self, error: BaseException, handled: BaseException | None, call: Call | None, *, may_repeat: bool
    ) -> Failure:
        return self.own_rules.apply_own_rules(error) or super().failure(error, handled, call, may_repeat=may_repeat)


@dataclass(frozen=True, slots=True)
class Idempotency:
    """The options of an idempotent function."""

    key: Callable[..., str]
    payload: Callable[..., object] | None
    serializer: Serializer
    owner_loss: OwnerLoss
    final_errors: tuple[type[BaseException], ...]
    classify: Classify | None = None
    other_errors: ErrorOutcome = "not_done"
    strict: bool = False  # True for the rules of `tenure.effect`, which needs proof that an effect did not happen
    is_tool: bool = False  # see `ProofPolicy`
    observed: ErrorPolicy | None = None  # If set, the function's requests are observed, and this policy judges it.
    options: EffectOptions = field(init=False, repr=False, compare=False)  # the same in the engine's terms

    def __post_init__(self) -> None:
        older_policy = OlderErrorPolicy(self.owner_loss, self.classify, self.other_errors, self.final_errors)
        policy = ProofPolicy(is_tool=self.is_tool) if self.strict else older_policy
        object.__setattr__(self, "options", EffectOptions(self.serializer, self.owner_loss, self.observed or policy))

    def of(self, function: Callable[..., Any]) -> Idempotency:
        """Return these options adapted to ``function``, with a serializer for its return type.

        Raises TypeError if the function is a generator, or has parameters whose values cannot be fingerprinted.
        """
        reject_generator(function)
        compares_all_arguments = self.payload is None
        incomparable_parameters = incomparable(function) if compares_all_arguments else []
        if incomparable_parameters:
            message = f"{function.__qualname__}: calls cannot be compared by {', '.join(incomparable_parameters)}"
            raise errors.UnsupportedType(f"{message}; pass payload=lambda ...: to select the arguments to compare")
        has_own_serializer = type(self.serializer) is not JsonSerializer
        if has_own_serializer:
            return self
        return replace(self, serializer=ResultSerializer(function, exact=self.strict))

    def identify(
        self, function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[str, bytes]:
        """Return the key and fingerprint of a call. Call this before the function can modify its arguments."""
        key = self.key(*args, **kwargs)
        if not isinstance(key, str):
            raise TypeError(f"the key of {function.__qualname__} must be a string, not {type(key).__name__}")
        if self.payload is not None:
            return key, fingerprint_of(self.payload(*args, **kwargs))
        bound = inspect.signature(function).bind(*args, **kwargs)
        bound.apply_defaults()
        first_parameter = next(iter(bound.arguments), "")
        if first_parameter == "self":  # the instance of a method is not part of the payload
            del bound.arguments["self"]
        try:
            return key, fingerprint_of(bound.arguments)
        except TypeError as error:
            message = f"{error}; pass payload=lambda ...: to select the arguments to compare"
            raise errors.UnsupportedType(message) from None

    def replay(self, begun: Known) -> Any:
        return self.options.replay(begun)

    # Tenure itself no longer calls the next three methods. They remain for programs written for earlier releases.

    def store(self, value: Any) -> tuple[Any, bytes | None, str]:
        return self.options.store(value)

    def failure(self, error: BaseException, handled: BaseException | None, call: Call | None = None) -> Failure:
        """Return how to record an error of the function, including whether the effect may have happened."""
        return self.options.failure(error, handled, call)

    def error_in(self, value: object, call: Call | None) -> BaseException | None:
        """Return the error that a function reports through its return value, such as an HTTP 500 response, or None."""
        return self.options.error_in(value, call)


def configure(
    key: Callable[..., str],
    *,
    is_strict: bool,
    payload: Callable[..., object] | None = None,
    serializer: Serializer | None = None,
    on_owner_loss: OwnerLoss | None = None,
    final_errors: tuple[type[BaseException], ...] = (),
    classify: Classify | None = None,
    other_errors: ErrorOutcome | None = None,
    one_write: bool = False,
) -> Idempotency:
    """Check the decorator's options, and fill in the defaults, which depend on ``is_strict``."""
    check_one_write(one_write)
    if on_owner_loss is None:
        on_owner_loss = "unknown" if is_strict else "retry"
    if other_errors is None:
        other_errors = "in_doubt" if is_strict and on_owner_loss == "unknown" else "not_done"
    observed = None
    # With "not_done", the author allows another try without proof, so there is none to collect.
    if other_errors == "in_doubt" and (is_strict or one_write):
        own_rules = OlderErrorPolicy(on_owner_loss, classify, other_errors, final_errors)
        observed = _ObservedPolicy(is_strict=is_strict, has_one_write=one_write, own_rules=own_rules)
    serializer = serializer or JsonSerializer()
    return Idempotency(key, payload, serializer, on_owner_loss, final_errors, classify, other_errors, observed=observed)


def warn_if_unsafe(idempotency: Idempotency, connection: Connection) -> None:
    """Recommend ``strict`` if a crash or an unknown error would free the function's key."""
    if idempotency.owner_loss != "unknown" or idempotency.other_errors != "in_doubt":
        advise_strict(connection.options)


def decorate(
    idempotency: Idempotency,
    begin: Callable[[str, bytes], Awaitable[BeginResult]],
    function: Callable[P, Any],
) -> Callable[P, Coroutine[Any, Any, Any]]:
    """Wrap ``function`` in a coroutine function that takes effect once per key."""
    idempotency = idempotency.of(function)

    @functools.wraps(function)
    async def once(*args: P.args, **kwargs: P.kwargs) -> Any:
        begun = await begin(*idempotency.identify(function, args, kwargs))
        if not isinstance(begun, Attempt):
            return idempotency.replay(begun)
        return await _perform(IN_LOOP, idempotency, state_of(begun), functools.partial(function, *args, **kwargs))

    return once


def decorate_sync(
    idempotency: Idempotency, begin: Callable[[str, bytes], SyncBeginResult], function: Callable[P, T]
) -> Callable[P, T]:
    """Wrap ``function`` so that it takes effect once per key, in the caller's thread."""
    idempotency = idempotency.of(function)

    @functools.wraps(function)
    def once(*args: P.args, **kwargs: P.kwargs) -> T:
        begun = begin(*idempotency.identify(function, args, kwargs))
        if not isinstance(begun, SyncAttempt):
            return cast(T, idempotency.replay(begun))
        return run_once(idempotency, begun, functools.partial(function, *args, **kwargs))

    return once


def run_once(idempotency: Idempotency, attempt: SyncAttempt, run: Callable[[], T]) -> T:
    """Call ``run`` and record its outcome. It runs in the caller's thread, because it may use thread-local state."""
    return cast(T, run_blocking(_perform(IN_THREAD, idempotency, state_of(attempt), run)))


async def _perform(driver: Driver, idempotency: Idempotency, attempt: AttemptState, function: Callable[[], Any]) -> Any:
    if idempotency.observed is None:
        return await perform(driver, idempotency.options, attempt, function)
    call = Call(attempt.key, getattr(getattr(function, "func", function), "__name__", attempt.key))
    token = idempotent_call.set(call)
    try:
        return await perform(driver, idempotency.options, attempt, function, call)
    finally:
        call.own_error = None  # An exception would keep the variables of its frames alive.
        idempotent_call.reset(token)
