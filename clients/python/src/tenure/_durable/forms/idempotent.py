"""The decorator ``idempotent``: a function that takes effect once per key, inside or outside a run."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass, field, replace
from typing import Any, ParamSpec, TypeVar, cast

from tenure._base import errors
from tenure._base.runtime.drivers import IN_LOOP, IN_THREAD, run_blocking
from tenure._base.serialization import JsonSerializer, Serializer
from tenure._durable.calls import Call
from tenure._durable.codec.results import ResultSerializer
from tenure._durable.error_policy import ProofPolicy
from tenure._durable.forms.older_error_policy import OlderErrorPolicy
from tenure._durable.idempotency import EffectOptions, perform, reject_generator
from tenure._session.records.attempts import Failure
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
from tenure.fingerprint import fingerprint as fingerprint_of
from tenure.fingerprint import incomparable

__all__ = ["Idempotency", "decorate", "decorate_sync", "run_once"]

P = ParamSpec("P")
T = TypeVar("T")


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
    options: EffectOptions = field(init=False, repr=False, compare=False)  # the same in the engine's terms

    def __post_init__(self) -> None:
        older_policy = OlderErrorPolicy(self.owner_loss, self.classify, self.other_errors, self.final_errors)
        policy = ProofPolicy(is_tool=self.is_tool) if self.strict else older_policy
        object.__setattr__(self, "options", EffectOptions(self.serializer, self.owner_loss, policy))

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
        return self.options.policy.error_in(value, call)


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
        return await perform(
            IN_LOOP, idempotency.options, state_of(begun), functools.partial(function, *args, **kwargs)
        )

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
    return cast(T, run_blocking(perform(IN_THREAD, idempotency.options, state_of(attempt), run)))
