"""The data that an application passes to the tools of a loop without a key. It is that loop's inputs.

Its plain values are also part of the loop's identity (identity.py), where they are called the *subject*. So a loop with
other such values is a new one. The first loop for some messages stores its subject and its digests. They show why a
later attempt has started another, and lead back to the recorded loop once ``varies=`` names the difference.
"""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable, Collection, Mapping

from tenure._base.runtime.drivers import Driver
from tenure._durable.call_inputs import CallInputs
from tenure._durable.calls import Call
from tenure._durable.inputs import is_within
from tenure._durable.state import RunState
from tenure._durable.steps import Step
from tenure._inspection.changes.objects import follow
from tenure._inspection.class_marks import Kind, find_mark
from tenure._inspection.identity.arguments import digest


class Dependencies:
    """``paths`` says where each input is among the plain ``values``."""

    def __init__(self, inputs: CallInputs, texts: list[str], values: object, paths: Mapping[str, str]) -> None:
        self.inputs = inputs
        self._texts = texts
        exempt = [*inputs.sources.varies, *filter(self._is_marked, inputs.reader.exempt)]
        places = [
            (paths[root] + name[len(root) :]).lstrip(".")
            for name in exempt
            for root in paths
            if is_within(name, [root])
        ]
        self._whole_subject = digest([texts, values])
        self.subject = digest([texts, omit_places(values, "", places)])
        self.advice = ""  # for a hold that follows if this loop is new

    def _is_marked(self, name: str) -> bool:
        """Return whether the user has marked an input. A known client's names have always been part of a subject."""
        root, *place = name.split(".")
        return find_mark(type(follow(self.inputs.values.get(root), tuple(place))[-1])) is Kind.RESOURCE

    async def choose_subject(
        self, run: RunState, driver: Driver, loop: Call, is_recorded: Callable[[str], Awaitable[bool]]
    ) -> str:
        """Return the subject under which this loop is recorded, or else its own."""
        which = digest([loop.name, self._texts, loop.inside])[:32]
        own = functools.partial(lambda: [self.subject, self.inputs.digests, run.token])
        step = Step(run, Call(run.key(f"loop-first-{which}"), loop.name, "start"), own)
        step.kind = None
        first_subject, digests, token = await step.run(driver)
        other = self.inputs.list_other(digests)
        self.advice = _advise(loop.name, self.inputs, other if token < run.token else [])
        if self.subject != self._whole_subject:
            for each in (self.subject, *([] if other else [first_subject]), self._whole_subject):
                if await is_recorded(each):
                    return str(each)
        return self.subject


def _advise(agent: str, inputs: CallInputs, other: list[str]) -> str:
    roots = " or ".join(inputs.values)
    cause = f"another value of {', '.join(other)}" if other else f"other messages, or other or new fields in {roots}"
    remedy = inputs.advise(other) if other else "name such fields in its adapter's varies="
    return (
        f"The agent {agent!r} has started a new loop, because it has {cause}. If that is the same work, {remedy}, "
        "which continues the recorded loop"
    )


def omit_places(values: object, path: str, places: Collection[str]) -> object:
    """Return plain values without some places. Like all plain values, they have no empty parts."""
    if path in places:
        return None
    if places and type(values) is list:
        return [kept for each in values if (kept := omit_places(each, path, places)) is not None] or None
    if places and type(values) is dict:
        fields = {name: omit_places(each, f"{path}.{name}".lstrip("."), places) for name, each in values.items()}
        return {name: each for name, each in fields.items() if each is not None} or None
    return values
