"""The identities and defaults of ``run.step``, ``run.once`` and ``tenure.once``, which predate the decorators.

* A name and the arguments identify a call. If a ``key`` is given, it is used instead of the arguments.
* Identical calls of a step are one step.
* Their errors are judged by older_error_policy.py.
* A strict agent only continues the effects that are already recorded.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Mapping
from typing import Any, cast

from tenure._base import errors
from tenure._base.fingerprint import fingerprint
from tenure._base.notices import warn_once
from tenure._base.runtime.drivers import Driver
from tenure._durable.attachment import attach
from tenure._durable.calls import Call
from tenure._durable.definitions import Caller
from tenure._durable.effects import FINGERPRINT_DIGITS, Effect, bind
from tenure._durable.forms.older_error_policy import OlderErrorPolicy
from tenure._durable.idempotency import EffectOptions, owner_loss_of, reject_generator
from tenure._durable.state import RunState
from tenure._durable.steps import Step
from tenure._inspection.codec.results import ResultSerializer
from tenure._inspection.identity.arguments import captured_by, step_identity, summarize
from tenure._jobs.active_run import ActiveRun
from tenure._session.records.dedup import Classify, ErrorOutcome, InDoubt

__all__ = ["bind_arguments", "build_once", "once_effect", "once_policy", "run_step"]


async def run_step(
    active: ActiveRun, driver: Driver, name: str, function: Callable[..., Any], args: Any, kwargs: Any, key: object
) -> Any:
    """Implement ``run.step``: return the stored result, or call ``function`` and store its result."""
    run = attach(active)
    require_function(function, "run.step(name, function, *arguments)")
    if not isinstance(name, str) or not name:
        raise errors.InvalidArgument(f"a step's name must be non-empty text, not {name!r}", facts={"field": "name"})
    # If `function` is itself a partial, this merges in its arguments, so that they help to identify the step.
    bound = functools.partial(function, *args, **kwargs)
    args = bound.args
    kwargs = bound.keywords
    run.unawaited.reject([args, kwargs])
    identity = step_identity(name, [args, kwargs], key)
    call = Call(run.key(f"step-{identity}"), name, summarize(_choose_shown(args, kwargs), key))

    value = await Step(run, call, bound).run(driver, functools.partial(_check_repeat, run, call, name, function))
    # Steps without a key and arguments differ only in the variables that their functions capture, as a lambda does.
    # Remember those variables, so that `_check_repeat` can compare a later call with this one.
    has_only_a_name = key is None and not args and not kwargs
    if has_only_a_name and call.key in run.saved_steps:
        run.callers.setdefault(call.key, Caller(None, captured_by(function)))
    return value


def _check_repeat(run: RunState, call: Call, name: str, function: Callable[..., Any]) -> None:
    """Reject a repeated step whose function has captured other values than the first one."""
    # An example is ``run.step("draft", lambda: ask(customer))`` in a loop. All would get the first result.
    first = run.callers.get(call.key)
    if first is not None and first.difference(Caller(None, captured_by(function))):
        message = (
            f"step {name!r} was called again with a function that uses other values, and it would return "
            "the first result. Pass those values as arguments, run.step(name, function, value), or pass key=..."
        )
        raise errors.InvalidArgument(message, facts={"field": "key"})
    if call.key in run.saved_steps:
        warn_once("run.step returns the first result of %r again. With @tenure.step, every call counts", name)


def _choose_shown(args: tuple[Any, ...], kwargs: dict[str, Any]) -> object:
    """Return a step's arguments in the simplest form for its summary."""
    if args and kwargs:
        return [*args, kwargs]
    if kwargs:
        return kwargs
    return args[0] if len(args) == 1 else args


def build_once(
    run: ActiveRun,
    name: str,
    arguments: object,
    function: Callable[..., Any],
    key: str | None,
    in_doubt: InDoubt,
    classify: Classify | None,
    other_errors: ErrorOutcome,
) -> Effect:
    """Build the effect for `Run.once`."""
    bound = bind_arguments(function, arguments)
    caller = Caller(function, captured_by(function))
    policy = once_policy(in_doubt, classify, other_errors)
    return once_effect(attach(run), name, arguments, bound, caller, key, in_doubt, policy)


def once_policy(
    in_doubt: InDoubt, classify: Classify | None = None, other_errors: ErrorOutcome = "not_done"
) -> OlderErrorPolicy:
    return OlderErrorPolicy(owner_loss_of(in_doubt), classify, other_errors)


def once_effect(
    run: RunState,
    name: str,
    arguments: object,
    function: Callable[[], Any],
    caller: Caller,
    key: str | None,
    in_doubt: InDoubt,
    policy: OlderErrorPolicy,
) -> Effect:
    """Build the effect for a call of ``run.once`` or of a ``tenure.once`` function, without running it."""
    run.unawaited.reject(arguments)
    try:
        which = fingerprint(arguments).hex()[:FINGERPRINT_DIGITS] if key is None else key
    except TypeError as error:
        message = f"the arguments of effect {name!r} cannot identify it ({error}). Pass key=... to identify it"
        raise errors.UnsupportedType(message, facts={"field": "key"}) from None
    call = Call(run.key(f"{name}/{which}"), str(name), summarize(arguments, key))

    def look_up() -> Any:
        return bind_arguments(cast(Callable[..., Any], in_doubt), arguments)()

    reject_generator(function)
    options = EffectOptions(ResultSerializer(function, exact=False), owner_loss_of(in_doubt), policy)
    has_lookup = callable(in_doubt)  # ``in_doubt`` is a policy's name, or a function that finds the effect's result
    effect = _OnceEffect(run, call, caller, options, function, look_up if has_lookup else None)
    effect.arguments = arguments
    return effect


class _OnceEffect(Effect):
    async def run(self, driver: Driver, check: Callable[[], None] = lambda: None) -> Any:
        run = self._state
        call = self._call
        if run.facts.is_strict and await run.path.is_new(driver, call) and call.key not in run.facts.effects:
            message = (
                f"effect {call} was not called, because run.once and tenure.once may repeat an effect without proof, "
                "which a strict agent does not allow. Use @tenure.effect"
            )
            raise run.reject(errors.InvalidArgument(message))
        return await super().run(driver, check)


def require_function(function: object, usage: str) -> None:
    """Raise an error if the user passed the result of a call, such as ``send()``, instead of the function ``send``."""
    if callable(function):
        return
    if inspect.iscoroutine(function):
        function.close()
    kind = type(function).__name__
    raise errors.UnsupportedType(f"expected a function, not a {kind}. Pass it without calling it: {usage}")


def bind_arguments(function: Callable[..., Any], arguments: object) -> Callable[[], Any]:
    """Bind ``arguments`` to ``function``, and return a callable without parameters.

    A mapping becomes keyword arguments, and a list or tuple becomes positional arguments. If the signature does not
    accept those, the function receives the value as its only argument, or else no argument.
    """
    require_function(function, "run.once(name, arguments, function)")
    # The ways to call the function, as (args, kwargs), in order of preference.
    ways: list[tuple[tuple[Any, ...], dict[str, Any]]] = []
    if isinstance(arguments, Mapping):
        ways.append(((), dict(arguments)))  # function(**arguments)
    elif isinstance(arguments, (list, tuple)):
        ways.append((tuple(arguments), {}))  # function(*arguments)
    ways.append(((arguments,), {}))  # function(arguments)
    ways.append(((), {}))  # function()
    signature = inspect.signature(function)
    for args, kwargs in ways:
        try:
            signature.bind(*args, **kwargs)
        except TypeError:
            continue
        return bind(function, args, kwargs)
    raise errors.UnsupportedType(f"{function!r} does not take {arguments!r}")
