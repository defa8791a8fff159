"""Watches one uninterrupted run for variables through which a recorded call passes data to other code.

Rules
  * A variable is a *suspect* if a step, a tool or an effect changes it, and other code treats it differently. That
    leaves out a fake's own counter or script.
  * Whatever the test has named in ``effects`` or ``state`` is durable, and so is each object that contains it.
  * A variable that outlives the handler may be a fake service if it has methods, or if a decorated effect or a mock
    changes it. So may a variable of a test's function that the application calls.

An *actor* is user code that a library has called, such as a handler or a step, with all the user code that it calls.
"""

from __future__ import annotations

import re
import sys
import threading
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from types import CodeType, FrameType
from typing import Literal, NamedTuple

from tenure._api.run import current
from tenure._durable.calls import current_call
from tenure.testing._explore.tripwire import is_user_file
from tenure.testing._explore.variables import Snapshot, Variable, list_variables
from tenure.testing._explore.world import FunctionSource, World

_TEST_FILE = re.compile(r"(^|[/\\])(test_\w*|\w*_test|tests|conftest)\.py$")


class _Actor(NamedTuple):
    """User code that a library has called, with all the user code that it calls itself."""

    call: str  # the name of its step, tool or effect. It is empty for plain code, which a replay runs again.
    acts_outside: bool = False  # True for a mock or an effect, whose changes may stand for those of a service
    is_durable: bool = False  # True if the variables that it uses count as surviving a crash


@dataclass
class Suspect:
    variable: Variable
    initial: Snapshot
    latest: Snapshot
    # The actors that have changed it. An actor "removes" if it has never done more than to remove items.
    writers: dict[_Actor, Literal["adds", "removes"]] = field(default_factory=dict)
    is_of_stand_in: bool = False  # True if a test's function uses it on behalf of the application

    @property
    def may_be_fake(self) -> bool:
        if self.initial.has_methods or self.is_of_stand_in:
            return True
        return any(actor.acts_outside and change == "adds" for actor, change in self.writers.items())

    def __str__(self) -> str:
        call = next(each.call for each in self.writers if each.call)
        return f'"{call}" changes the variable {self.variable.name}'


class MemoryWatch:
    def __init__(self, world: World) -> None:
        self._world = world
        self._watched: dict[object, Suspect] = {}
        self._users: defaultdict[str, set[_Actor]] = defaultdict(set)  # by the variable's name
        self._locals: set[tuple[str, str]] = set()  # each with its file
        self._seen: set[tuple[CodeType, _Actor]] = set()
        self._stacks: defaultdict[int, list[tuple[FrameType, _Actor]]] = defaultdict(list)  # by thread
        self._lock = threading.RLock()
        self._is_over = False

    @contextmanager
    def watching(self) -> Iterator[None]:
        previous = sys.getprofile()
        for_threads = threading.getprofile()
        threading.setprofile(self._profile)
        sys.setprofile(self._profile)
        try:
            yield
        finally:
            sys.setprofile(previous if callable(previous) else None)  # as in `Tripwire.watch_thread`
            threading.setprofile(for_threads)
            self._is_over = True

    def list_suspects(self) -> list[Suspect]:
        """Return the variables that pass data, except those that contain durable state.

        Call this before the world is reset, which replaces the contents of its containers.
        """
        durable: set[int] = set()
        for container in self._world.containers:
            durable.add(id(container))
            durable.update(self._list_parts(container))
        with self._lock:
            passing = filter(self._passes_data, self._watched.values())
            return [each for each in passing if durable.isdisjoint(each.initial.containers)]

    @contextmanager
    def preserving(self) -> Iterator[None]:
        """Undo what the block does to the variables that the handler changes. The test may keep its records there."""
        with self._lock:
            changed = [each for each in self._watched.values() if each.writers and not self._has_durable_user(each)]
        # If a variable was reassigned, the test may still refer to its original containers. So preserve both.
        original_containers = [container for each in changed for container, _ in each.initial.containers.values()]
        originals = Snapshot(original_containers, items_max=sys.maxsize)
        latest = [(each.variable, Snapshot(each.variable.read(), items_max=sys.maxsize)) for each in changed]
        try:
            yield
        finally:
            originals.refill()
            for variable, snapshot in latest:
                variable.restore(snapshot)

    def _has_durable_user(self, suspect: Suspect) -> bool:
        return any(each.is_durable for each in (*self._users[suspect.variable.name], *suspect.writers))

    def _list_parts(self, container: object) -> list[int]:
        """Return the ids of the durable containers that are nested in one of the world's containers."""
        is_list_of_effects = id(container) in self._world.lists
        if is_list_of_effects:  # Its entries may be the handler's own objects, which are not durable.
            return []
        return list(Snapshot(container).containers)

    def _passes_data(self, suspect: Suspect) -> bool:
        """Return whether a recorded call changes the variable, and other code uses it in another way."""
        is_changed_by_recorded_call = any(each.call for each in suspect.writers)
        if self._has_durable_user(suspect) or not is_changed_by_recorded_call:
            return False
        users = {*self._users[suspect.variable.name], *suspect.writers}
        kinds_of_use = {suspect.writers.get(each, "reads") for each in users}
        return len(kinds_of_use) > 1

    def _profile(self, frame: FrameType, event: str, _: object) -> None:
        """Handle an event of ``sys.setprofile``: track the calls and returns of user code in this thread."""
        if self._is_over:  # A thread that outlives `watching` must remove the hook itself.
            sys.setprofile(None)
        elif event in ("call", "return") and is_user_file(frame.f_code.co_filename):
            with self._lock:
                stack = self._stacks[threading.get_ident()]
                if event == "call":
                    self._enter(frame, stack)
                elif stack:
                    self._leave(frame, stack)

    def _leave(self, frame: FrameType, stack: list[tuple[FrameType, _Actor]]) -> None:
        """Handle a return or a coroutine's suspension. If the frame started the current actor, end that actor."""
        first_frame, actor = stack[-1]
        if first_frame is frame:
            stack.pop()
            self._attribute_changes(actor)

    def _enter(self, frame: FrameType, stack: list[tuple[FrameType, _Actor]]) -> None:
        """Handle a call of user code. If a library has called it, it starts a new actor."""
        code = frame.f_code
        # Libraries generate code, such as the methods of dataclasses, whose file is "<string>".
        is_generated = code.co_filename == "<string>" and code.co_name.startswith(("__", "<"))
        is_outside_run = current.get(None) is None
        if is_generated or is_outside_run or frame.f_back is None:
            return
        is_called_by_library = not is_user_file(frame.f_back.f_code.co_filename)
        if is_called_by_library or not stack:
            # The changes so far belong to the actor that was running until now.
            outer_actor = _Actor(call="")
            if stack:
                _, outer_actor = stack[-1]
            self._attribute_changes(outer_actor)
            stack.append((frame, _identify_actor(code, frame.f_back)))
        first_frame, actor = stack[-1]
        if (code, actor) not in self._seen:
            self._seen.add((code, actor))
            application_calls_test = _is_in_test(frame) and not _is_in_test(first_frame)
            self._discover(frame, actor, is_stand_in=application_calls_test)

    def _discover(self, frame: FrameType, actor: _Actor, *, is_stand_in: bool) -> None:
        """Note the actor as a user of each variable that a function names, and start to watch the new ones."""
        code = frame.f_code
        self._locals.update((code.co_filename, name) for name in code.co_cellvars)
        for variable in list_variables(frame):
            # A replay is held if it lacks a change to one of the attempt's own variables.
            if variable.name in code.co_freevars and (code.co_filename, variable.name) in self._locals:
                continue
            self._users[variable.name].add(actor)
            if variable.key not in self._watched:
                snapshot = Snapshot(variable.read())
                self._watched[variable.key] = Suspect(variable, initial=snapshot, latest=snapshot)
            self._watched[variable.key].is_of_stand_in |= is_stand_in

    def _attribute_changes(self, actor: _Actor) -> None:
        """Note the actor as a writer of each variable that has changed since the last check."""
        for each in self._watched.values():
            value = each.variable.read()
            if not each.latest.is_current(value):
                before = each.latest
                each.latest = Snapshot(value)
                if each.latest.size < before.size:
                    each.writers.setdefault(actor, "removes")
                else:
                    each.writers[actor] = "adds"


def _is_in_test(frame: FrameType) -> bool:
    return _TEST_FILE.search(frame.f_code.co_filename) is not None


def _identify_actor(code: CodeType, caller: FrameType) -> _Actor:
    """Return the actor for user code that a library has just called, from the enclosing step, tool or effect."""
    reads_effects_for_test = caller.f_code is FunctionSource.read_new.__code__
    # A real new process would import a module again, and so refill its variables. A simulated process cannot.
    is_import = code.co_name == "<module>"
    if reads_effects_for_test or is_import:
        return _Actor(call="", is_durable=True)
    call = current_call.get()
    if call is None:
        return _Actor(call="")
    # Only a decorated effect has a digest of its arguments.
    is_undecorated_tool = call.parent is not None and call.parent.is_tool and not call.arguments
    is_mock = caller.f_globals.get("__name__") == "unittest.mock"
    is_effect = call.has_begun and not is_undecorated_tool
    return _Actor(call.name, acts_outside=is_mock or is_effect)
