"""The data that an application passes to the tools of a loop without a key. It is that loop's inputs.

Its plain values are also part of the loop's *subject* (identity.py), so a loop with other such values is a new one.
The loops for some messages are numbered as they start, and each number stores the subject and the digests of the first
loop that had it. They show why a later attempt has started another loop, and lead back to the recorded one once
``varies=`` names the difference.
"""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Any

from tenure._base.runtime.drivers import Driver
from tenure._durable.call_inputs import CallInputs
from tenure._durable.calls import Call
from tenure._durable.inputs import NAMES_MAX, Inputs, is_within
from tenure._durable.state import RunState
from tenure._durable.steps import Step
from tenure._inspection.changes.objects import follow
from tenure._inspection.class_marks import Kind, find_mark
from tenure._inspection.identity.arguments import digest

NAMES_SHOWN_MAX = 18
OTHER_WORK = "If it is other work, choose that work in a step"


class Dependencies:
    """``values`` has the plain values of the only input, or else ``name_field`` gives the name for each of its keys."""

    def __init__(
        self,
        run: RunState,
        loop: Call,
        inputs: CallInputs,
        objects: list[object],
        texts: list[str],
        values: Any,
        name_field: Callable[..., str],
    ) -> None:
        self._run = run
        self._agent = loop.name
        self._objects = objects  # the mutable ones, which tools may change
        self.inputs = inputs
        self._which = digest([loop.name, texts, loop.inside])[:32]
        self._number = (loop.parent or run.root).numbers.take(f"loop-{self._which}", 0, lambda _: False)
        self._at_failure = ""

        # A known client's names have always been part of a subject, so only the user's marks count.
        self._exempt = [*inputs.sources.varies, *filter(self._is_marked, inputs.reader.exempt)]
        kept: object
        if len(inputs.values) > 1 and values is not None:
            self._parts = {
                name_field(key): omit_places(it, name_field(key), self._exempt) for key, it in values.items()
            }
            kept = {key: part for key in values if (part := self._parts[name_field(key)]) is not None} or None
        else:
            name = next(iter(inputs.values), "data")
            kept = omit_places(values, name, self._exempt)
            self._parts = {name: kept}
        self._whole_subject = digest([texts, values])
        self.subject = digest([texts, kept])

    def _follow(self, name: str) -> list[Any]:
        root, *place = name.split(".")
        return follow(self.inputs.values.get(root), tuple(place))

    def _is_marked(self, name: str) -> bool:
        return find_mark(type(self._follow(name)[-1])) is Kind.RESOURCE

    # ---- a loop that is tried again in one attempt -------------------------------------------------------------------

    def note_failure(self) -> None:
        self._at_failure = self._read_whole()

    def is_retry_of(self, failed: Dependencies) -> bool:
        """Return whether these are the objects of a failed loop, as its tools have left them."""
        is_same = self._which == failed._which and [*map(id, self._objects)] == [*map(id, failed._objects)]
        return is_same and bool(failed._at_failure) and self._read_whole() == failed._at_failure

    def _read_whole(self) -> str:
        """Return the present digests, with the state of any enclosing loop. Return "" if they would omit an object."""
        inputs = Inputs(self.inputs.sources)
        return "" if inputs.reader.undeclared else inputs.digests

    # ---- a loop of an earlier attempt --------------------------------------------------------------------------------

    async def choose_subject(self, driver: Driver, is_recorded: Callable[[str], Awaitable[bool]]) -> str:
        """Return the subject under which this loop is recorded, or else its own."""
        run = self._run
        digests = {name: each for part in self._parts.items() for name, each in _list_digests(*part).items()}
        first_subject = self.subject
        first_digests = digests
        if digests or self.subject != self._whole_subject:
            call = Call(run.key(f"loop-first-{self._which}-{self._number}"), self._agent, "start")
            step = Step(run, call, functools.partial(lambda: [self.subject, digests]))
            step.kind = None
            first_subject, first_digests = await step.run(driver)
        other = self._list_other(first_digests, digests)
        for subject in dict.fromkeys([self.subject, self.subject if other else first_subject, self._whole_subject]):
            if await is_recorded(subject):
                return subject
        if other:
            run.facts.changed_loop = run.facts.changed_loop or self._advise(other)
        run.facts.new_loop = run.facts.new_loop or self._advise(other)
        return self.subject

    def _list_other(self, first: Mapping[str, str], present: Mapping[str, str]) -> list[str]:
        names = []
        for name in {**present, **first}:
            if first.get(name) == present.get(name) or is_within(name, self._exempt):
                continue
            # The new key of an inner dict is data, which no message may show. The next attempt may bring another.
            depths = [at for at, each in enumerate(self._follow(name)) if at and isinstance(each, Mapping)]
            is_new_key = depths and not (name in first and name in present)
            names.append(".".join(name.split(".")[: depths[0] + 1]) if is_new_key else name)
        return list(dict.fromkeys(names))[:NAMES_SHOWN_MAX]

    def _advise(self, other: list[str]) -> str:
        """Explain this new loop, for a hold that may follow."""
        problem = f"The agent {self._agent!r} has started a new loop, because"
        if other:
            return (
                f"{problem} it has another value of {', '.join(other)}. If it is the same work, "
                f"{self.inputs.advise(other)}, deploy that, and then settle this as completed, which continues the "
                f"recorded loop. {OTHER_WORK}"
            )
        return (
            f"{problem} no recorded loop has its first messages and its dependencies. If it is the same work, name a "
            "new field of those dependencies in the adapter's varies=. For messages that change, name the work with "
            "the adapter's key=, but only once no such loop is unfinished, because a new key starts it again. "
            f"{OTHER_WORK}"
        )


def omit_places(values: object, name: str, places: Collection[str]) -> object:
    """Return plain values without some places. Like all plain values, they have no empty parts."""
    if name in places or name.partition(".")[0] in places:
        return None
    if places and type(values) is list:
        return [kept for each in values if (kept := omit_places(each, name, places)) is not None] or None
    if places and type(values) is dict:
        fields = {key: omit_places(each, f"{name}.{key}", places) for key, each in values.items()}
        return {key: each for key, each in fields.items() if each is not None} or None
    return values


def _list_digests(name: str, values: object) -> dict[str, str]:
    """Return a digest for each field of some plain values, or one for all if they have too many."""
    if type(values) is dict and len(values) <= NAMES_MAX and all(map(str.isidentifier, values)):
        found = {at: each for key in values for at, each in _list_digests(f"{name}.{key}", values[key]).items()}
        if len(found) <= NAMES_MAX:
            return found
    return {} if values is None else {name: digest(values)[:16]}
