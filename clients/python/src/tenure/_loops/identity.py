"""Decides which recorded loop an agent loop continues. No loop may get the turns of another customer's.

Rules
  * The enclosing call, the agent's name and the key identify a loop. Without a key, its *subject* does: the texts of
    its conversation, and the plain values among the data that the application passes along, such as a customer's ID.
  * Loops with one identity are numbered. A loop that fails frees its number, so trying it again replays it.
  * The system prompt, without the times in it, only decides which of several such loops gets which number.
  * A loop whose prompt has changed continues the recorded one, unless that identity has other prompts too. It is then
    a new loop, and path.py keeps it from repeating the effects of the old one.
"""

from __future__ import annotations

import dataclasses
import functools
import re
import threading
from collections.abc import Iterable, Mapping
from concurrent.futures import Future
from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from types import ModuleType
from uuid import UUID

from tenure import errors
from tenure._effects.arguments import digest, fields_of
from tenure._effects.calls import Call
from tenure._effects.drivers import Driver
from tenure._effects.state import RunState
from tenure._effects.steps import MISSING, Step

__all__ = ["Numbering", "Place", "digest_prompt", "digest_texts", "plain_values"]

DEPTH_MAX, COLLECTIONS = 4, (list, tuple, set, frozenset)
# The attributes that count in a nested object, which may as well be a customer as a connection.
_NAMES = re.compile(r"(^|_)(id|uuid|name|email)$")
_TIMES = re.compile(r"\b\d{4}-\d\d-\d\dT?|\d{1,2}:\d\d(:\d\d(\.\d+)?)?|\b\d{10}\.\d+")


def digest_texts(messages: Iterable[object]) -> list[str]:
    """Hash each message. A repeated one counts once, because a framework's memory may have stored it."""
    return list(dict.fromkeys(map(digest, messages)))


def plain_values(data: object, depth: int = DEPTH_MAX) -> object:
    """Return the names, numbers and IDs in ``data``. Omit clocks, and the changing state of clients and fakes."""
    if isinstance(data, str | int | UUID | Decimal | Enum | date):
        return None if isinstance(data, datetime) else data
    if not depth or isinstance(data, type | ModuleType):
        return None
    if isinstance(data, COLLECTIONS):
        items = [found for each in data if (found := plain_values(each, depth - 1)) is not None]
        return (sorted(items, key=repr) if isinstance(data, set | frozenset) else items) or None
    if (fields := data if isinstance(data, Mapping) else fields_of(data)) is None:
        attributes = getattr(data, "__dict__", {}).items()
        is_kept = _NAMES.search if depth < DEPTH_MAX else bool
        fields = {name: each for name, each in attributes if is_kept(name) and not isinstance(each, list | set)}
    public = (each for each in fields.items() if each[0] == "_id" or not str(each[0]).startswith("_"))
    return {str(name): found for name, each in public if (found := plain_values(each, depth - 1)) is not None} or None


def digest_prompt(prompt: str) -> str:
    return digest(_TIMES.sub("", prompt))[:32]


@dataclasses.dataclass
class Place:
    """One number among the loops of an identity. A step stores its prompt."""

    number: int
    prompt: str
    is_taken: bool = False


class Numbering:
    """The loops of one identity in one attempt."""

    def __init__(self, identity: str, agent: str) -> None:
        self._identity, self._agent, self._lock = identity, agent, threading.Lock()
        self._places: list[Place] = []
        self._loaded: Future[None] | None = None
        # For each prompt of this attempt, the recorded prompt that it stands for.
        self._prompts: dict[str, str] = {}

    async def take(self, run: RunState, driver: Driver, prompt: str) -> Place:
        await self._load(run, driver)
        if prompt not in self._prompts and prompt in self._prompts.values():
            message = f"two loops of agent {self._agent!r} differ only in their system prompts, so one may have the"
            raise run.reject(errors.InvalidArgument(f"{message} other's turns. Pass key= to the adapter"))
        self._prompts.setdefault(prompt, prompt)
        if self._find_changed_prompt():
            # A concurrent loop that starts a little later may have exactly the recorded prompt.
            await driver.wait(Future(), run.connection.replay_quiet_s[0])
        with self._lock:
            self._prompts[prompt] = self._find_changed_prompt() or self._prompts[prompt]
            prompt = self._prompts[prompt]
            free = next((each for each in self._places if each.prompt == prompt and not each.is_taken), None)
            place = free or Place(len(self._places), prompt)
            place.is_taken = True
            if free is not None:
                return place
            self._places.append(place)
        try:
            await self._step(run, place).run(driver)
        except BaseException:
            place.is_taken = False
            raise
        return place

    async def list_free(self, run: RunState, driver: Driver) -> list[Place]:
        await self._load(run, driver)
        return [each for each in list(self._places) if not each.is_taken]

    def _find_changed_prompt(self) -> str:
        """Return the only recorded prompt, if this attempt has only one other prompt."""
        recorded, present = {each.prompt for each in list(self._places)}, set(self._prompts.values())
        return recorded.pop() if len(recorded) == len(present) == 1 and recorded != present else ""

    async def _load(self, run: RunState, driver: Driver) -> None:
        """Load the recorded places once. Concurrent loops continue in the order in which they have started."""
        while True:
            with self._lock:
                other, mine = self._loaded, Future[None]()
                self._loaded = other or mine
            if other is None:
                break
            if other.done():
                return
            await driver.wait(other, 1.0)
        try:
            while (prompt := await self._step(run, Place(len(self._places), "")).load(driver)) is not MISSING:
                self._places.append(Place(len(self._places), prompt))
        except BaseException:
            self._loaded = None
            raise
        finally:
            mine.set_result(None)

    def _step(self, run: RunState, place: Place) -> Step:
        call = Call(run.key(f"loop-{self._identity}-{place.number}"), self._agent, "start")
        (step := Step(run, call, functools.partial(str, place.prompt))).kind = None
        return step
