"""The decorators that make a handler safe to run again: `step` and `effect`. _durable/ has their engine."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import replace
from typing import Any, Literal, TypeVar, overload

from tenure._base import errors
from tenure._base.notices import warn_once
from tenure._base.runtime.drivers import IN_LOOP, IN_THREAD, Driver, run_blocking
from tenure._durable.approvals import Approval
from tenure._durable.attachment import find_run
from tenure._durable.calls import Call, call_id, current_call
from tenure._durable.definitions import Caller, Definition, Identity, Key, Names
from tenure._durable.effects import FINGERPRINT_DIGITS, Effect, bind
from tenure._durable.error_policy import ErrorPolicy
from tenure._durable.idempotency import EffectOptions, check_one_write, owner_loss_of, reject_generator
from tenure._durable.journal.locations import find_location
from tenure._durable.journal.sites import Site, find_site
from tenure._durable.journaled_calls import JournaledCall
from tenure._durable.keyed_tries import KeyedTry
from tenure._durable.older_messages import choose_effect, choose_step
from tenure._durable.state import RunState
from tenure._durable.steps import Step
from tenure._inspection.codec.results import ResultSerializer
from tenure._inspection.databases.lazy_values import NotLoadable
from tenure._inspection.identity.message_ids import MessageIds
from tenure._jobs.active_run import has_active_runs
from tenure._jobs.threads import fail_starting_run
from tenure._jobs.unawaited import as_coroutine_function
from tenure._session.records.dedup import InDoubt

F = TypeVar("F", bound=Callable[..., Any])
Needed = bool | Callable[..., object]
# Makes one call of a decorated function, given the run (if any), the driver, the arguments and the site.
Perform = Callable[[RunState | None, Driver, tuple[Any, ...], dict[str, Any], Site], Coroutine[Any, Any, Any]]

_IN_THREADS = "In a handler, use a ThreadPoolExecutor, or start your own thread with contextvars.copy_context().run"


@overload
def step(function: F, /, *, name: str | None = None, key: Key = None, varies: Names = ()) -> F: ...
@overload
def step(*, name: str | None = None, key: Key = None, varies: Names = ()) -> Callable[[F], F]: ...
def step(function: Any = None, /, *, name: str | None = None, key: Key = None, varies: Names = ()) -> Any:
    """Decorate a function that is expensive but safe to repeat, such as a model call. Later attempts get its result.

    The function's name and its arguments identify a call, and every call counts: the third identical call is a third
    step. ``key`` stands for the arguments. It is the name of a parameter, several names, or a function that takes the
    arguments. ``name`` keeps the identity when you rename the function.

    A stored result answers only a call with the same inputs: the arguments, ``self`` and the variables that the
    function captures. Each must be `data` or a `resource`. With other data the step runs again, or is held inside an
    agent loop. ``varies`` names those that may differ, such as ``"prompt"`` or ``["self.worker", "order.status"]``.

    The result is durable when the call returns. If the handler catches an exception and then starts an effect, later
    attempts get that exception too. If a result exceeds 900,000 bytes or
    cannot be stored, it is still returned and a warning is logged. Outside a run, the function is simply called.

    A replay rebuilds a result or an error without its constructor or validators. If several classes share a name, put
    the right one in the return annotation. A replayed error has no traceback, its credentials are masked, and its long
    texts are cut to 100 kB.
    """
    # `function` is None if the decorator is written with options. A static or class method must be unwrapped first.
    if function is None or isinstance(function, staticmethod | classmethod):
        return _decorate_indirectly(function, functools.partial(step, name=name, key=key, varies=varies))
    declared = Definition(function, "step", name, key, varies)

    async def perform(
        run: RunState | None, driver: Driver, args: tuple[Any, ...], kwargs: dict[str, Any], site: Site
    ) -> Any:
        """Make one call: identify it, number it among identical calls, and run or replay its step."""
        if run is None:
            if has_active_runs():
                warn_once(
                    f"step %r was called outside a run, so its result is not stored. {_IN_THREADS}", declared.name
                )
            return function(*args, **kwargs) if driver is IN_THREAD else await function(*args, **kwargs)

        # Identify the call. If an older release has recorded it, it keeps that release's identity.
        definition = await choose_step(run, driver, declared, (args, kwargs))
        ids = MessageIds((args, kwargs))  # maps the generated message IDs in a result to those of this attempt
        identity = _identify(run, definition, args, kwargs)
        parent = current_call.get()
        parent_id = "" if parent is None else call_id(parent.key)
        group = f"{definition.name}/{identity.digest}/{parent_id}"  # identical calls are numbered within this group

        # Calls that look identical but do different work could get each other's results in a replay.
        call = Call("", definition.name, identity.detail)
        caller = _read_inputs(run, call, identity)
        first = run.callers.setdefault(group, caller)
        if first is not caller:
            # Calls of a step with the same key may share its result, so only their functions are compared.
            compared = None if definition.has_key else call.inputs
            if difference := first.difference(
                caller, compared, first.list_reused(caller, compared) if compared else ()
            ):
                message = f"step {definition.name!r} was not called, because {difference}"
                raise run.reject(errors.InvalidArgument(message, facts={"field": "key"}))
        numbers = (parent or run.root).numbers

        def key_of(number: int) -> str:
            digest = identity.hash.digest_step(parent_id, number)
            return run.key(f"step-{digest[:32]}")

        # The journal groups identical calls under the first one's key, and gives each its number.
        first_key = key_of(0)
        journaled = JournaledCall(run, first_key, is_decorated=True, site=str(site))
        if definition.has_key:
            journaled.keyed = KeyedTry(run.keyed_failures, definition, args, kwargs)
        await journaled.enter(driver)
        journaled.entry.bare = identity.which == []  # a step without arguments
        number = journaled.take_number(numbers, group)
        try:
            call.key = key_of(number) if number else first_key
            call.site = site
            this_step = Step(run, call, functools.partial(ids.marking(function), *args, **kwargs))
            this_step.journaled = journaled
            return ids.resolve(await this_step.run(driver))
        except BaseException:
            # Free the failed call's number, so that a retry by the handler counts as the same step.
            if journaled.has_number:
                numbers.release(group, number)
            raise

    return _wrap(function, declared, perform)


@overload
def effect(
    function: F,
    /,
    *,
    name: str | None = None,
    key: Key = None,
    varies: Names = (),
    in_doubt: InDoubt = "raise",
    approval: Needed = False,
    scope: Literal["occurrence", "job"] = "occurrence",
    one_write: bool = False,
) -> F: ...
@overload
def effect(
    *,
    name: str | None = None,
    key: Key = None,
    varies: Names = (),
    in_doubt: InDoubt = "raise",
    approval: Needed = False,
    scope: Literal["occurrence", "job"] = "occurrence",
    one_write: bool = False,
) -> Callable[[F], F]: ...
def effect(
    function: Any = None,
    /,
    *,
    name: str | None = None,
    key: Key = None,
    varies: Names = (),
    in_doubt: InDoubt = "raise",
    approval: Needed = False,
    scope: Literal["occurrence", "job"] = "occurrence",
    one_write: bool = False,
) -> Any:
    """Decorate a function that must not happen twice, such as a payment. Later calls and attempts get its result.

    Make one request in each effect. The function's name and its arguments identify a call within its occurrence.
    ``key``, ``name`` and ``varies`` are those of a `step`. The occurrence is held for review if a call has other inputs
    than its stored outcome, or if a later attempt starts a new effect without having reached the earlier ones.

    Viewers of the cluster can read a ``key``. Without one, ``self`` counts by its fields in a dataclass or a pydantic
    model, and otherwise by its class. Put a decorator that supplies arguments outside this one.

    Results are stored like those of a `step`. If one cannot be stored, later calls raise `ResultNotKept`. An HTTP
    response comes back as an object with ``status_code``, ``text``, ``json()`` and ``raise_for_status()``.

    A returned HTTP error response is raised. An effect that raises can be tried again only after `NotDone`, or with
    ``one_write`` after a clear rejection. Otherwise it is in doubt, and ``in_doubt`` decides what happens:

    * "raise": later calls raise RecordUnknown, and the occurrence is held until the real outcome is recorded.
    * "repeat": the effect is tried again.
    * A function: it is called with the arguments before each further try. It returns the effect's result, or None if
      the effect has not happened. False or an empty collection is ambiguous, and holds the occurrence.

    ``one_write=True`` states that the function makes only one write, counting those to databases and files, and calls
    no service after it. A rejection then proves that nothing has happened, whichever exception a library raises for it.
    An effect is also in doubt if it has itself repeated a write after an unknown outcome, unless that is idempotent.

    With ``approval``, a person must approve each call with its exact arguments. It is True, or a function that takes
    the arguments and returns whether this call needs that. The attempt then ends, and another one follows the decision.
    A rejection or an expiry raises `ApprovalRejected`.

    With ``scope="job"``, the effect happens once for each ``key`` across all occurrences of the job. While another
    occurrence has it in doubt or waits for its approval, the call raises `RecordInProgress`. Catch it to skip the item.

    Calling the decorated function outside a run raises RuntimeError.
    """
    _check_effect_options(key, approval, scope)
    check_one_write(one_write)

    # `function` is None if the decorator is written with options. A static or class method must be unwrapped first.
    if function is None or isinstance(function, staticmethod | classmethod):
        decorate = functools.partial(effect, name=name, key=key, varies=varies, in_doubt=in_doubt, approval=approval)
        return _decorate_indirectly(function, functools.partial(decorate, scope=scope, one_write=one_write))
    declared = Definition(function, "effect", name, key, varies)
    owner_loss = owner_loss_of(in_doubt)

    # Read the function's annotations at its first call, because they may name classes that are defined later.
    @functools.cache
    def load_options() -> EffectOptions:
        reject_generator(function)
        return EffectOptions(ResultSerializer(function, exact=True), owner_loss, ErrorPolicy(has_one_write=one_write))

    async def perform(
        run: RunState | None, driver: Driver, args: tuple[Any, ...], kwargs: dict[str, Any], site: Site
    ) -> Any:
        """Make one call: identify it, and run or replay its effect, after an approval if it needs one."""
        if run is None:
            message = f"{declared.name} uses tenure.effect, but was called outside a run, so it did nothing"
            remedy = "In a test, use tenure.testing.run. Elsewhere, use agent.idempotent(key=...)"
            raise fail_starting_run(RuntimeError(f"{message}. {_IN_THREADS}. {remedy}"))

        # Identify the call. If an older release has recorded it, it keeps that release's identity.
        definition = await choose_effect(run, driver, declared, (args, kwargs))
        ids = MessageIds((args, kwargs))  # maps the generated message IDs in a result to those of this attempt
        identity = _identify(run, definition, args, kwargs)
        # A simple key appears as it is in the record's key, where people can read it.
        is_readable = definition.has_key and type(identity.which) in (str, int)
        which = identity.which if is_readable else identity.digest[:FINGERPRINT_DIGITS]
        call = Call(run.key(f"{definition.name}/{which}"), definition.name, identity.detail, is_effect=True)
        call.key_definition = definition.key_definition(identity.which) if definition.has_key else ""
        call.key_for = (lambda other: run.key(f"{other}/{which}")) if definition.has_key else None
        call.arguments = definition.digest_arguments(args, kwargs)
        call.site = site
        caller = _read_inputs(run, call, identity)
        call.has_job_scope = scope == "job"
        if (call.name, identity.digest) in run.mutated:
            raise _changed_arguments(run, call, "an earlier call has changed them to these, so it may be the same call")

        def check_arguments_unchanged() -> None:
            if _digest_now(run, definition, args, kwargs, identity) != identity.digest:
                raise _changed_arguments(run, call, "another task has changed them since the call")

        lookup = functools.partial(in_doubt, *args, **kwargs) if callable(in_doubt) else None
        needs_approval = functools.partial(approval, *args, **kwargs) if callable(approval) else approval
        request = Approval(run, call, needs_approval, functools.partial(definition.list_arguments, args, kwargs))
        # An approver's rejection still counts after a deploy has removed `approval=` from the decorator.
        may_have_decision = approval or run.decisions
        options = load_options()
        bound = bind(ids.marking(function), args, kwargs)
        this_effect = Effect(run, call, caller, options, bound, lookup, request if may_have_decision else None)
        this_effect.arguments = functools.partial(function, *args, **kwargs)
        try:
            return ids.resolve(await this_effect.run(driver, check_arguments_unchanged))
        finally:
            # If the function has changed its arguments, a repeat with the same objects would look like a new effect.
            # Remember the changed arguments, so that such a repeat is rejected above.
            if call.has_begun:
                digest_after = _digest_now(run, definition, args, kwargs, identity)
                if digest_after != identity.digest:
                    run.mutated.add((call.name, digest_after))

    return _wrap(function, declared, perform)


def _check_effect_options(key: Key, approval: Needed, scope: str) -> None:
    if not isinstance(approval, bool) and not callable(approval):
        message = f"approval must be True, False or a function that takes the effect's arguments, not {approval!r}"
        raise errors.InvalidArgument(message, facts={"field": "approval"})
    if scope not in ("occurrence", "job"):
        raise errors.InvalidArgument(f"scope must be 'occurrence' or 'job', not {scope!r}", facts={"field": "scope"})
    if scope == "job" and key is None:
        message = "scope='job' needs key=, which names the work across occurrences, such as key='invoice'"
        raise errors.InvalidArgument(message, facts={"field": "key"})


def _decorate_indirectly(method: Any, decorate: Callable[[Any], Any]) -> Any:
    """Return ``decorate`` if there is no function yet. Otherwise decorate the function in a static or class method."""
    if method is None:
        return decorate
    method_type = type(method)  # staticmethod or classmethod
    return method_type(decorate(method.__func__))


def _wrap(function: Callable[..., Any], declared: Definition, perform: Perform) -> Callable[..., Any]:
    """Return the decorated function, which passes each call to ``perform``. It is async if ``function`` is."""

    @functools.wraps(function)
    def call_sync(*args: Any, **kwargs: Any) -> Any:
        return run_blocking(perform(find_run(), IN_THREAD, args, kwargs, find_site()))

    async def start(args: tuple[Any, ...], kwargs: dict[str, Any], site: Site) -> Any:
        return await perform(find_run(), IN_LOOP, args, kwargs, site)

    @functools.wraps(function)
    def call_async(*args: Any, **kwargs: Any) -> Any:
        coroutine = start(args, kwargs, find_site())
        run = find_run()
        coroutine.__qualname__ = declared.name  # type: ignore[attr-defined]
        if run is None:
            return coroutine
        # Fix the calling task's location now. If a new task awaits the call, as in `asyncio.gather`, it inherits this
        # location, which tells the journal where the call was made.
        find_location()
        return run.unawaited.track(coroutine, f"{declared.name}(...)")

    # This mark tells the framework adapters that a tool is already a step or an effect, and needs no further wrapper.
    # `functools.wraps` passes the mark on to outer decorators.
    for each in (call_sync, call_async):
        vars(each).update(__tenure__=True, __varies__=declared.varies, __frozen__=declared.frozen)
    # An async function may hide behind a decorator, or be the ``__call__`` of an object.
    forms = (function, inspect.unwrap(function), getattr(function, "__call__", None))  # noqa: B004
    is_async = any(map(inspect.iscoroutinefunction, forms))
    return as_coroutine_function(call_async) if is_async else call_sync


def _identify(run: RunState, definition: Definition, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Identity:
    """Return a call's identity. Reject arguments that cannot be compared, or that contain a call without ``await``."""
    try:
        run.unawaited.reject([args, kwargs])
        return definition.identify(args, kwargs, run.conversations)
    except errors.InvalidArgument as error:
        raise run.reject(error) from None
    except NotLoadable as error:
        message = f"the arguments of {definition.name!r} cannot identify it ({error}). Pass the primary key, or key="
        raise run.reject(errors.UnsupportedType(message, facts={"field": "key"})) from None


def _read_inputs(run: RunState, call: Call, identity: Identity) -> Caller:
    """Give a call its inputs, unless its identity is all that it depends on."""
    sources = identity.sources
    if not (sources.captured or sources.arguments) and sources.instance is None:
        return identity.caller
    call.inputs = run.read_inputs(call, sources, identity.older)
    return replace(identity.caller, digests=call.inputs.digests)


def _digest_now(
    run: RunState, definition: Definition, args: tuple[Any, ...], kwargs: dict[str, Any], before: Identity
) -> str:
    """Return the digest of the arguments as they are now, or "" if they can no longer be identified."""
    with suppress(Exception):
        if definition.has_expired_key(args, kwargs):
            return before.digest
        return definition.digest_identity(args, kwargs, run.conversations)
    return ""


def _changed_arguments(run: RunState, call: Call, how: str) -> errors.TenureError:
    message = f"effect {call} was not called, because its arguments identify it and {how}"
    return run.reject(errors.InvalidArgument(f"{message}. Pass a copy, or a key= that does not change"))
