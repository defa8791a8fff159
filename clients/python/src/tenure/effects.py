"""Effects of a run that happen once, in however many attempts: `Run.once`, and `once` for the tools of a model.

Rules:

* The run's idempotency key, the name and the arguments say which effect it is. With ``key``, that stands for the
  arguments, which may then differ in the next attempt, as what a model writes does.
* What is done is recorded with its result, which each further call gets. After an exception it can be tried again.
* An attempt that died, or was stopped, in the middle of an effect leaves it in doubt. Nothing repeats it unless the
  caller has said so.
"""

from __future__ import annotations

import functools
import inspect
import shlex
from collections.abc import Callable, Coroutine, Mapping
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Literal, Protocol, TypeVar

from tenure import errors, records
from tenure.dedup import INTERRUPTED, Attempt, BeginResult, Completed, Idempotency, JsonSerializer, decorate
from tenure.fingerprint import fingerprint
from tenure.threads import SyncAttempt, begun_in_thread, run_once

if TYPE_CHECKING:
    from tenure.connection import Connection

__all__ = ["InDoubt", "current", "once"]

F = TypeVar("F", bound=Callable[..., Any])
InDoubt = Literal["raise", "repeat"] | Callable[..., Any]


class OfRun(Protocol):
    """What an effect needs of its run."""

    @property
    def _connection(self) -> Connection: ...
    @property
    def run_id(self) -> str: ...
    def key(self, suffix: str) -> str: ...
    def remaining(self) -> float: ...
    def raise_if_cancelled(self) -> None: ...


# The run whose handler goes on here.
current: ContextVar[OfRun] = ContextVar("tenure_run")
# Of a fingerprint, in the key of an effect: enough for those of one due time.
FINGERPRINT_DIGITS = 24


class Effect:
    def __init__(self, run: OfRun, name: str, arguments: object, key: str | None, in_doubt: InDoubt) -> None:
        if not callable(in_doubt) and in_doubt not in ("raise", "repeat"):
            message = f"in_doubt is 'raise', 'repeat' or a function that finds out, not {in_doubt!r}"
            raise errors.InvalidArgument(message, facts={"field": "in_doubt"})
        run.raise_if_cancelled()
        which = fingerprint(arguments).hex()[:FINGERPRINT_DIGITS] if key is None else key
        self._run, self._name, self._arguments, self._in_doubt = run, name, arguments, in_doubt
        self._key = full_key = run.key(f"{name}/{which}")
        owner_loss: Literal["retry", "unknown"] = "unknown" if in_doubt == "raise" else "retry"
        self.idempotency = Idempotency(lambda: full_key, lambda: "", JsonSerializer(), owner_loss, ())

    def begin(self) -> Coroutine[Any, Any, BeginResult]:
        """Waits for an attempt that has not ended yet: its process may live, though its run is over."""
        run, owner_loss = self._run, self.idempotency.owner_loss
        return records.begin(run._connection, self._key, on_owner_loss=owner_loss, wait=run.remaining())

    async def happen(self, call: Callable[[], Any]) -> Any:
        idempotency = self.idempotency.of(call)

        async def begin(key: str, print_: bytes) -> BeginResult:
            begun = await self.begin()
            if isinstance(begun, Attempt) and begun.number > 1 and callable(self._in_doubt):
                try:
                    found = bound(self._in_doubt, self._arguments)()
                    found = await found if inspect.isawaitable(found) else found
                except BaseException:
                    await begun.fail("nobody could find out whether it has happened", retryable=True)
                    raise
                if found is not None:
                    _, stored, why_not = idempotency.store(found)
                    await begun._keep(stored, why_not)
                    return Completed(begun.key, begun.number, stored or b"", 0)
            return begun

        try:
            return await decorate(idempotency, begin, call)()
        except (errors.RecordFailed, errors.RecordUnknown) as error:
            raise self._doubt(error) from None

    def happen_in_thread(self, call: Callable[[], Any]) -> Any:
        """The same in the caller's thread."""
        begun = begun_in_thread(self._run._connection.home, self.begin)
        idempotency = self.idempotency.of(call)
        try:
            if not isinstance(begun, SyncAttempt):
                return idempotency.replay(begun)
        except (errors.RecordFailed, errors.RecordUnknown) as error:
            raise self._doubt(error) from None
        look = bound(self._in_doubt, self._arguments) if callable(self._in_doubt) and begun.number > 1 else None

        def looked() -> Any:
            found = look() if look is not None else None
            return call() if found is None else found

        return run_once(idempotency, begun, looked)

    def _doubt(self, error: errors.RecordFailed | errors.RecordUnknown) -> errors.TenureError:
        """What was stopped in the middle is as doubtful as what died there."""
        if isinstance(error, errors.RecordFailed) and not error.message.startswith(INTERRUPTED):
            return error
        number = error.facts.get("attempt", "1")
        message = (
            f"{self._name} is in doubt: an attempt ended in the middle of it. See whether it has happened, and say so: "
            f"tenure dedup resolve {shlex.quote(self._key)} --attempt {number} --as completed (or retry) --reason ..."
        )
        return errors.RecordUnknown(message, reason="RECORD_UNKNOWN", facts=error.facts)


def bound(function: Callable[..., Any], arguments: object) -> Callable[[], Any]:
    """The call of a function: a mapping's items are keywords, those of a list or tuple stand one by one. A function
    that does not take them so gets the value as it is, or nothing."""
    ways: list[tuple[tuple[Any, ...], dict[str, Any]]] = [((arguments,), {}), ((), {})]
    if isinstance(arguments, Mapping):
        ways.insert(0, ((), dict(arguments)))
    elif isinstance(arguments, (list, tuple)):
        ways.insert(0, (tuple(arguments), {}))
    signature = inspect.signature(function)
    for args, kwargs in ways:
        try:
            signature.bind(*args, **kwargs)
        except TypeError:
            continue
        return functools.wraps(function)(_call(function, args, kwargs))
    raise errors.UnsupportedType(f"{function!r} does not take {arguments!r}")


def _call(function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Callable[[], Any]:
    async def awaited() -> Any:
        return await function(*args, **kwargs)

    return awaited if inspect.iscoroutinefunction(function) else lambda: function(*args, **kwargs)


def once(function: F | None = None, /, *, key: Callable[..., str] | None = None, in_doubt: InDoubt = "raise") -> Any:
    """Decorator: each call of the function takes effect once in a run, in however many attempts. See `Run.once`.

    For the tools that a model calls. ``key`` is called with the arguments, and says which of them make another effect.
    """
    if function is None:
        return functools.partial(once, key=key, in_doubt=in_doubt)
    signature = inspect.signature(function)

    def effect(args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[Effect, Callable[[], Any]]:
        run = current.get(None)
        if run is None:
            message = f"{function.__name__} takes effect once in a run, and no run goes on here"
            raise RuntimeError(f"{message}. Elsewhere, use agent.idempotent(key=...)")
        given = signature.bind(*args, **kwargs)
        given.apply_defaults()
        given.arguments.pop("self", None)
        which = None if key is None else key(*args, **kwargs)
        call = functools.wraps(function)(_call(function, args, kwargs))
        return Effect(run, function.__name__, dict(given.arguments), which, in_doubt), call

    @functools.wraps(function)
    async def awaited(*args: Any, **kwargs: Any) -> Any:
        one, call = effect(args, kwargs)
        return await one.happen(call)

    @functools.wraps(function)
    def called(*args: Any, **kwargs: Any) -> Any:
        one, call = effect(args, kwargs)
        return one.happen_in_thread(call)

    return awaited if inspect.iscoroutinefunction(inspect.unwrap(function)) else called
