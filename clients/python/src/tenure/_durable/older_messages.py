"""Finds the records of release 0.4.0, for which the generated IDs of LangChain's messages counted.

Those IDs recur if a checkpointer or a stored result has supplied the messages.

The *present* definition of a function ignores the IDs, and the *released* one counts them. A call uses the released
definition only if something is already stored under it.
"""

from __future__ import annotations

import functools
from typing import Any

from tenure._base import errors
from tenure._base.runtime.drivers import Driver
from tenure._durable.calls import Call, call_id, current_call
from tenure._durable.definitions import Definition, Identity
from tenure._durable.effects import FINGERPRINT_DIGITS
from tenure._durable.state import RunState
from tenure._durable.steps import Step
from tenure._inspection.identity.graph_arguments import stabilize
from tenure._inspection.identity.older_approvals import released_action_key

Arguments = tuple[tuple[Any, ...], dict[str, Any]]


async def choose_step(run: RunState, driver: Driver, present: Definition, arguments: Arguments) -> Definition:
    """Return the released definition if release 0.4.0 has stored this call of a step, and otherwise ``present``."""
    if not run.message.may_have_steps:
        return present
    identity = _identify_as_released(run, present, arguments)
    if identity is None or identity.digest == present.identify(*arguments, run.conversations).digest:
        return present

    # Look for a result under the key that the released definition gives the first such call.
    parent = current_call.get()
    parent_id = "" if parent is None else call_id(parent.key)
    which = identity.hash.digest_step(parent_id, number=0)
    step = Step(run, Call(run.key(f"step-{which[:32]}"), present.name), functools.partial(present.function))
    try:
        await step.load(driver)
    except errors.TenureError as error:
        raise run.reject(error) from None
    was_stored = bool(step.saved_ms)
    return present.with_generated_ids() if was_stored else present


async def choose_effect(run: RunState, driver: Driver, present: Definition, arguments: Arguments) -> Definition:
    """Return the released definition if the call has a record or an approver's decision under it, else ``present``."""
    if not run.message.has_effects and not run.decisions:
        return present
    identity = _identify_as_released(run, present, arguments)
    if identity is None:
        return present

    # Look for a decision, and then for a record, under the key that the released definition gives the call.
    released = present.with_generated_ids()
    is_key_used_as_is = present.has_key and type(identity.which) in (str, int)
    which = identity.which if is_key_used_as_is else identity.digest[:FINGERPRINT_DIGITS]
    key = run.key(f"{present.name}/{which}")
    if _is_decided(run, key, released, arguments):
        return released
    has_same_key = identity.digest == present.identify(*arguments, run.conversations).digest
    if has_same_key:
        return present
    try:
        is_not_done = await run.path.is_new(driver, Call(key))
    except errors.TenureError as error:
        raise run.reject(error) from None
    has_no_record = is_not_done and run.facts.effects.get(key) is None
    return present if has_no_record else released


def _identify_as_released(run: RunState, present: Definition, arguments: Arguments) -> Identity | None:
    """Return a call's identity in release 0.4.0, or None if the call has no generated IDs or was rejected."""
    has_generated_ids = stabilize(arguments) is not arguments
    if not has_generated_ids:
        return None
    try:
        return present.with_generated_ids().identify(*arguments, run.conversations)
    except errors.InvalidArgument:
        return None


def _is_decided(run: RunState, key: str, released: Definition, arguments: Arguments) -> bool:
    """Return whether a person has decided on this call under the approval key that release 0.4.0 gave it."""
    try:
        decision = run.decisions.get(released_action_key(key, *released.list_arguments(*arguments)))
    except (TypeError, ValueError, RecursionError):
        return False
    # Only later releases name the effect in a request, so a decision without one was requested by release 0.4.0.
    return decision is not None and not decision.effect
