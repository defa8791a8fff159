"""Finds the records that an older release has stored under another identity.

In release 0.4.0, the generated IDs of LangChain's messages counted. They recur if a checkpointer or a stored result has
supplied the messages. In release 0.10.0, every field of a dataclass or a model counted, despite ``varies=``.

A call uses an older definition of its function only if something is already stored under it.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from tenure._base import errors
from tenure._base.runtime.drivers import Driver
from tenure._durable.calls import Call, call_id, current_call
from tenure._durable.definitions import Definition, Identity
from tenure._durable.effects import FINGERPRINT_DIGITS
from tenure._durable.state import RunState
from tenure._durable.steps import Step
from tenure._inspection.identity.older_approvals import released_action_key

Arguments = tuple[tuple[Any, ...], dict[str, Any]]


async def choose_step(run: RunState, driver: Driver, present: Definition, arguments: Arguments) -> Definition:
    """Return the older definition under which this call of a step is stored, and otherwise ``present``."""
    for older, identity in _list_older(run, present, arguments) if run.message.may_have_steps else ():
        if identity.digest == present.identify(*arguments, run.conversations).digest:
            continue
        # Look for a result under the key that the older definition gives the first such call.
        parent = current_call.get()
        which = identity.hash.digest_step("" if parent is None else call_id(parent.key), number=0)
        step = Step(run, Call(run.key(f"step-{which[:32]}"), present.name), functools.partial(present.function))
        try:
            await step.load(driver)
        except errors.TenureError as error:
            raise run.reject(error) from None
        if step.saved_ms:
            return older
    return present


async def choose_effect(run: RunState, driver: Driver, present: Definition, arguments: Arguments) -> Definition:
    """Return the older definition under which the call has a record or an approver's decision, else ``present``."""
    for older, identity in _list_older(run, present, arguments) if run.message.has_effects or run.decisions else ():
        is_key_used_as_is = present.has_key and type(identity.which) in (str, int)
        which = identity.which if is_key_used_as_is else identity.digest[:FINGERPRINT_DIGITS]
        key = run.key(f"{present.name}/{which}")
        if _is_decided(run, key, older, arguments):
            return older
        if identity.digest == present.identify(*arguments, run.conversations).digest:
            continue
        try:
            is_not_done = await run.path.is_new(driver, Call(key))
        except errors.TenureError as error:
            raise run.reject(error) from None
        is_asked = any(each.effect == key for each in run.decisions.values())
        if not is_not_done or key in run.facts.effects or is_asked:
            return older
    return present


def _list_older(run: RunState, present: Definition, arguments: Arguments) -> Iterator[tuple[Definition, Identity]]:
    for older in present.list_older(*arguments):
        with suppress(errors.InvalidArgument):  # That release has rejected the call.
            yield older, older.identify(*arguments, run.conversations)


def _is_decided(run: RunState, key: str, released: Definition, arguments: Arguments) -> bool:
    """Return whether a person has decided on this call under the approval key that release 0.4.0 gave it."""
    try:
        decision = run.decisions.get(released_action_key(key, *released.list_arguments(*arguments)))
    except (TypeError, ValueError, RecursionError):
        return False
    # Only later releases name the effect in a request, so a decision without one was requested by release 0.4.0.
    return decision is not None and not decision.effect
