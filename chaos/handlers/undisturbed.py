"""Searches for an undisturbed run that explains what the receivers got. It shares no logic with the engines.

An undisturbed run is one pass through the tree, with its tasks in any order. Each call gets one of the answers that
the services really gave to such a call, and no answer is used twice. Identical calls of an effect are one effect.
An unrecorded choice may go each way that it has gone in some attempt.
"""

from __future__ import annotations

import itertools
import string
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from typing import NamedTuple

from chaos.handlers.events import DOUBTS, ERRORS, EXPECTED_ERRORS, Event
from chaos.handlers.trees import (
    ITEMS,
    POOL_SIZE,
    TRIES,
    Agent,
    Block,
    Branch,
    Case,
    Condition,
    Each,
    Effect,
    Fallback,
    Nested,
    Node,
    Poll,
    Race,
    Retry,
    Return,
    Step,
    Tool,
    Turn,
    Unrecorded,
    checksum,
    join,
    walk,
)

Key = tuple[str, str, str]  # a function, a site and a value
# The answer to a call that the occurrence never got to.
UNKNOWN = "?"


class _State(NamedTuple):
    value: str = ""
    error: str = ""
    used: frozenset[str] = frozenset()
    done: frozenset[tuple[Key, str]] = frozenset()  # the effects, with their results
    doubts: frozenset[Key] = frozenset()
    notes: tuple[str, ...] = ()  # what the tools have written to the present agent's state


def is_explained(
    case: Case,
    events: list[Event],
    required: Iterable[Event],
    *,
    exactly: bool = False,
    without: Collection[str] = (),
    unrestored: Collection[str] = (),
) -> bool:
    """Return whether an undisturbed run sends all of ``required``, with none of the answers in ``without``.

    With ``exactly``, it must also succeed, and send nothing that has not arrived. The tools at the sites in
    ``unrestored`` may lose their changes.
    """
    search = _Search(events, required, exactly, without, unrestored)
    return any(not (exactly and end.error) for end in search.run_block(case.body, "", _State(), False))


def _join(values: list[str]) -> str:
    return UNKNOWN if UNKNOWN in values else join(values)


def _catches(node: Fallback | Retry | Each, state: _State) -> bool:
    return bool(state.error) and (node.catches_all or state.error.startswith(EXPECTED_ERRORS))


def _starts_with_unread_step(block: Block) -> bool:
    if len(block) < 2:
        return False
    first, second = block[:2]
    return isinstance(first, Step) and isinstance(second, Step) and not second.takes_value


class _Search:
    def __init__(
        self,
        events: list[Event],
        required: Iterable[Event],
        exactly: bool,
        without: Collection[str],
        unrestored: Collection[str],
    ) -> None:
        self._unrestored = unrestored
        self._reads = [each for each in events if each.kind == "read"]
        self._choices = [each for each in events if each.kind == "chose"]
        self._exactly = exactly
        self._has_other_list = any(each.kind == "shrunk" for each in events)
        self._required = [self._identify(*each.call) for each in required]
        self._receipts = {self._identify(*each.call): each.answer for each in events if each.kind == "received"}
        self._denied = {self._identify(*each.call) for each in events if each.kind == "denied"}
        self._answers: defaultdict[Key, dict[str, None]] = defaultdict(dict)
        # Identical steps may trade their answers, as long as the receivers cannot tell.
        samples = {each.answer for each in events if each.kind == "answered" and each.function == "sample"}
        for each in reversed(events):
            is_traded = each.kind == "saw" and each.function == "sample" and each.answer in samples
            if (each.kind == "answered" or is_traded) and each.answer not in without:
                self._answers[self._identify(*each.call)][each.answer] = None

    def _identify(self, function: str, site: str, value: str) -> Key:
        return function, site, "" if self._has_other_list and "keyed" in function else value

    def run_block(self, block: Block, items: str, state: _State, may_repeat: bool) -> Iterator[_State]:
        """Yield each way in which the block can end. Unless it may run again, it must have sent its share by then."""
        if not block:
            yield state
            return
        if isinstance(block[0], Return) and not state.error and "yes" in self._list_choices(block[0], items):
            skipped = (self._find_share(each, items) for each in block)
            if may_repeat or all(each <= dict(state.done).keys() for each in skipped):
                yield state
        share = set() if may_repeat else self._find_share(block[0], items)
        seen: set[_State] = set()
        for end in [state] if state.error else self._run(block[0], items, state, may_repeat):
            # Telling the answers apart that nothing reads would multiply the states.
            after = state if _starts_with_unread_step(block) and not end.error else end
            if after not in seen and share <= dict(after.done).keys():
                seen.add(after)
                yield from self.run_block(block[1:], items, after, may_repeat)

    def _find_share(self, node: Node, items: str) -> set[Key]:
        effects = {(each.function, str(each.label)) for each in walk((node,)) if isinstance(each, Effect)}
        in_node = (key for key in self._required if (key[0], key[1].rstrip(ITEMS)) in effects)
        return {key for key in in_node if key[1].lstrip(string.digits).startswith(items)}

    def _run(self, node: Node, items: str, state: _State, may_repeat: bool) -> Iterator[_State]:
        match node:
            case Step():
                yield from self._run_step(node, items, state)
            case Effect():
                yield from self._run_effect(node, items, state)
            case Nested(is_effect=True):
                yield from self._run_outer_effect(node, items, state, may_repeat)
            case Nested():
                yield from self._run_outer_step(node, items, state, may_repeat)
            case Agent():
                yield from self._run_agent(node, items, state, may_repeat)
            case Branch():
                is_taken = items.endswith("a") if node.on_item else checksum(state.value) % 2 == 0
                yield from self.run_block(node.body if is_taken else node.other, items, state, may_repeat)
                if state.value == UNKNOWN and not node.on_item:
                    yield from self.run_block(node.other if is_taken else node.body, items, state, may_repeat)
            case Fallback():
                yield from self._run_fallback(node, items, state, may_repeat)
            case Poll():
                yield state
            case Retry():
                yield from self._run_tries(node, items, state, may_repeat, TRIES)
            case Each():
                yield from self._run_items(node, items, state, may_repeat, {})
            case Return():
                yield from [state] if "no" in self._list_choices(node, items) else []
            case Condition():
                for choice in self._list_choices(node, items):
                    start = state._replace(value=choice) if node.gives_value else state
                    yield from self.run_block(node.body if choice == "yes" else node.other, items, start, may_repeat)
            case Race():
                yield from self._run_race(node, items, state, may_repeat)

    def _run_fallback(self, node: Fallback, items: str, state: _State, may_repeat: bool) -> Iterator[_State]:
        for end in self.run_block(node.body, items, state, may_repeat):
            if not _catches(node, end):
                yield end
                continue
            caught = end._replace(value=f"after-{end.error}", error="")
            for after in self.run_block(node.other, items, caught, may_repeat):
                yield after._replace(error=after.error or end.error) if node.raises_again else after

    def _list_choices(self, node: Unrecorded, items: str) -> set[str]:
        return {each.answer for each in self._choices if each.site == f"{node.label}{items}"} or {"yes", "no"}

    def _run_race(self, node: Race, items: str, state: _State, may_repeat: bool) -> Iterator[_State]:
        choices = self._list_choices(node, items)
        if "yes" in choices:
            yield from self.run_block((*node.calls, *node.body), items, state, may_repeat)
        if "no" in choices:
            for count in range(0 if node.cancels else len(node.calls), len(node.calls) + 1):
                for end in self.run_block(node.calls[:count], items, state, may_repeat):
                    yield from self.run_block(node.other, items, end._replace(value=state.value, error=""), may_repeat)

    def _run_step(self, node: Step | Turn, items: str, state: _State) -> Iterator[_State]:
        key = (node.function, f"{node.label}{items}", state.value if node.takes_value else "")
        # On another list, identical steps belong to other items. Only the keys of the effects count then.
        is_shared = node.function == "sample" and self._has_other_list
        answers = [each for each in self._answers[key] if is_shared or each not in state.used]
        for answer in answers:
            after = state._replace(used=state.used | {answer})
            yield after._replace(error=answer) if answer.startswith(ERRORS) else after._replace(value=answer)
        may_be_unasked = self._has_other_list or not self._exactly
        if may_be_unasked and all(each.startswith(ERRORS) for each in answers):
            yield state._replace(value=UNKNOWN)

    def _run_effect(self, node: Effect, items: str, state: _State) -> Iterator[_State]:
        key = self._identify(node.function, f"{node.label}{items}", state.value if node.takes_value else "")
        receipt = self._receipts.get(key, UNKNOWN)
        sent = state._replace(done=state.done | {(key, receipt)})
        if key in self._receipts or not self._exactly:
            yield sent._replace(value=receipt) if node.gives_value else sent
        if key in self._denied:
            yield state._replace(error="denied")
        if key in state.doubts:
            yield state._replace(error="other")
        if state.doubts and not self._exactly:  # What may be the fallback for a timeout raises that error instead.
            yield from (state._replace(error=each) for each in state.used if each.startswith(DOUBTS))
        for answer in () if (key, receipt) in state.done else self._answers[key]:
            if answer.startswith(ERRORS) and answer not in state.used:
                after = sent if answer.startswith("lose") else state
                doubts = state.doubts | {key} if answer.startswith(("lose", "time_out")) else state.doubts
                yield after._replace(error=answer, used=state.used | {answer}, doubts=doubts)

    def _run_outer_step(self, node: Nested, items: str, state: _State, may_repeat: bool) -> Iterator[_State]:
        for end in self.run_block(node.body, items, state, may_repeat):
            # Its next try finds the results of the steps inside it, also if nothing disturbs the run.
            errors = {each for each in end.used if each.startswith(ERRORS)}
            yield end._replace(used=state.used | errors) if end.error and may_repeat else end

    def _run_outer_effect(self, node: Nested, items: str, state: _State, may_repeat: bool) -> Iterator[_State]:
        key = ("outer_effect", f"{node.label}{items}", state.value)
        if key in dict(state.done):
            yield state._replace(value=dict(state.done)[key])
            return
        if key in state.doubts:
            yield state._replace(error="other")
        for end in self.run_block(node.body, items, state, may_repeat):
            yield (
                end._replace(doubts=end.doubts | {key})
                if end.error
                else end._replace(done=end.done | {(key, end.value)})
            )

    def _run_tries(self, node: Retry, items: str, state: _State, may_repeat: bool, tries: int) -> Iterator[_State]:
        for end in self.run_block(node.body, items, state, may_repeat or tries > 1):
            if tries > 1 and _catches(node, end):
                yield from self._run_tries(
                    node, items, end._replace(value=state.value, error=""), may_repeat, tries - 1
                )
            else:
                yield end

    def _run_items(
        self, node: Each, items: str, state: _State, may_repeat: bool, ends: dict[str, _State]
    ) -> Iterator[_State]:
        """Run the items that have no end yet, and then collect their results."""
        raised = [end for end in ends.values() if end.error]
        if node.collects:
            raised = [end for end in raised if not _catches(node, end)]
        has_no_worker = len(raised) >= {"loop": 1, "workers": POOL_SIZE}.get(node.mode, node.count)
        if has_no_worker or len(ends) == node.count:
            for order in itertools.permutations(ends) if node.other or raised else [tuple(ends)]:
                yield from self._collect(node, order, state, may_repeat, ends, 1)
        # A thread of a pool survives an error, so "workers" may also continue.
        if len(ends) < node.count and not (raised and node.mode == "loop"):
            item = items + ITEMS[len(ends)]
            for end in self.run_block(node.body, item, state, may_repeat):
                after = end._replace(value=state.value, error="")
                yield from self._run_items(node, items, after, may_repeat, {**ends, item: end})

    def _collect(
        self, node: Each, order: tuple[str, ...], state: _State, may_repeat: bool, ends: dict[str, _State], rank: int
    ) -> Iterator[_State]:
        if state.error:
            yield state
        elif not order:
            failures = [each.error for each in ends.values() if each.error]
            if failures:
                yield state._replace(error="denied" if "denied" in failures else "batch")
            else:
                yield state if node.shrinks else state._replace(value=_join([each.value for each in ends.values()]))
        elif (end := ends[order[0]]).error:
            after = state if node.collects and _catches(node, end) else state._replace(error=end.error)
            yield from self._collect(node, order[1:], after, may_repeat, ends, rank)
        else:
            ranked = state._replace(value=_join([f"rank{rank}", end.value]))
            for after in self.run_block(node.other, order[0], ranked, may_repeat):
                yield from self._collect(node, order[1:], after._replace(value=state.value), may_repeat, ends, rank + 1)

    # ---- agent loops -----------------------------------------------------------------------------------------------

    def _run_agent(self, node: Agent, items: str, state: _State, may_repeat: bool) -> Iterator[_State]:
        start = state if node.shares_state else state._replace(notes=())
        for last in self._run_turns(node.turns, items, start, may_repeat):
            end = last._replace(used=state.used)  # A loop that is tried again gets the same answers.
            if node.shares_state:
                yield end
            else:
                yield from (each._replace(notes=state.notes) for each in self._read(end))

    def _read(self, state: _State) -> Iterator[_State]:
        """Add the notes to the value. Parallel tools may have written them in any order that an attempt has seen."""
        content = _join([*sorted(state.notes), *sorted(set(state.notes)), str(len(state.notes))])
        for seen in {each.answer for each in self._reads if each.value == content} or {UNKNOWN}:
            yield state._replace(value=_join([state.value, seen]))

    def _run_turns(self, turns: tuple[Turn, ...], items: str, state: _State, may_repeat: bool) -> Iterator[_State]:
        if state.error or not turns:
            yield state
            return
        turn = turns[0]
        for asked in self._run_step(turn, items, state):
            if asked.error:
                yield asked
                continue
            for start in self._read(asked) if turn.reads else [asked]:
                for end in self._run_tools(turn.tools, items, start, may_repeat, [asked]):
                    yield from self._run_turns(turns[1:], items, end, may_repeat)

    def _run_tools(
        self, tools: tuple[Tool, ...], items: str, state: _State, may_repeat: bool, ends: list[_State]
    ) -> Iterator[_State]:
        if not tools:
            errors = {each.error for each in ends if each.error}
            yield from (state._replace(error=each) for each in errors)
            if not errors:
                yield state._replace(value=_join([each.value for each in ends]))
            return
        for end in self._run_tool(tools[0], items, state, may_repeat):
            after = end._replace(value=state.value, error="")
            yield from self._run_tools(tools[1:], items, after, may_repeat, [*ends, end])

    def _run_tool(self, tool: Tool, items: str, state: _State, may_repeat: bool) -> Iterator[_State]:
        site = f"{tool.call.label}{items}"
        for end in self.run_block((tool.call,), items, state, may_repeat):
            if end.error.startswith(("defer", "other")):
                yield end
            elif isinstance(tool.call, Effect) and end.error.startswith(("lose", "time_out")):
                yield end._replace(error="other")
            else:
                before = [f"in{site}"] if tool.writes_before and end.error != "denied" else []
                after = [end.value] if tool.writes_after and not end.error else []
                told = end._replace(value=f"told-{end.error}", error="") if end.error else end
                yield told._replace(notes=(*end.notes, *before, *after))
                if site in self._unrestored:
                    yield told
