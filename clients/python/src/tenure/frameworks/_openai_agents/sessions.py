"""Records a session, so that a later attempt gets the same history and adds no message twice.

Rules
  * A read is a step, and a write is an effect.
  * A replayed write is made again if the session still ends where it ended before that write, or is empty. Such a
    session has not outlived its attempt, whatever its class.
"""

from __future__ import annotations

import functools
import inspect
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any

import agents

from tenure._base import errors
from tenure._base.runtime.drivers import IN_LOOP
from tenure._models.loops.loop import Loop
from tenure._models.loops.prompts import Prompt
from tenure._models.loops.tools import Kind, reraise


def _can_be_recorded(session: Any) -> bool:
    """Return whether the SDK would use a session only through the plain methods that `RecordedSession` has."""
    if isinstance(session, agents.OpenAIConversationsSession) or hasattr(session, "run_compaction"):
        return False
    needs_run_context = "wrapper" in inspect.signature(session.get_items).parameters
    return not needs_run_context


class RecordedSession:
    """``preview`` returns the first turn's prompt, which the SDK builds only after it has read a session."""

    def __init__(self, loop: Loop, session: Any, preview: Callable[[], Awaitable[Prompt]]) -> None:
        if not _can_be_recorded(session):
            message = f"the calls of a {type(session).__name__} cannot be recorded"
            raise errors.UnsupportedType(f"{message}. Use a plain session in your own database")
        self.session_id = session.session_id
        self.session_settings = getattr(session, "session_settings", None)
        self._loop = loop
        self._session = session
        self._preview = preview
        self._calls = Counter[str]()
        self._is_in_memory = str(getattr(session, "db_path", "")) == ":memory:"
        self._history: list[Any] | None = None  # the first read, with the writes since
        self._limit: int | None = None  # of that read
        self._is_behind = False  # True once the session has lacked a replayed write, and so lacks the later ones too

    async def get_items(self, limit: int | None = None) -> Any:
        items = await self._record("get_items", Kind.STEP, limit, functools.partial(self._session.get_items, limit))
        if self._history is None:
            self._history = list(items)
            self._limit = limit
            # A session in memory has lost its history with its process, so refill it from the replayed read.
            # A session in a database can only have been emptied on purpose.
            if items and self._is_in_memory and not await self._session.get_items(1):
                await self._session.add_items(items)
        return items

    async def add_items(self, items: list[Any]) -> None:
        roles = [each.get("role") or each.get("type") for each in items]
        await self._write("add_items", roles, items)
        if self._history is not None:
            self._history += items

    async def pop_item(self) -> Any:
        item = await self._write("pop_item", shown=None)
        if self._history:
            self._history.pop()
        return item

    async def _write(self, method: str, shown: object, *args: object) -> Any:
        """Call a method of the session as an effect. Repeat a replayed write if the session has lost it."""
        has_run = False

        async def write() -> Any:
            nonlocal has_run
            has_run = True
            return await getattr(self._session, method)(*args)

        result = await self._record(method, Kind.REPEATABLE if self._is_in_memory else Kind.EFFECT, shown, write)
        if not has_run and await self._lacks_next_write():
            await write()
        return result

    async def _lacks_next_write(self) -> bool:
        """Return whether the session is empty, or still ends where it did before the write that is being replayed."""
        # With a limit of 0, every session would look empty.
        if not self._is_behind and self._limit != 0:
            present = list(await self._session.get_items(self._limit))
            history = self._history or []
            self._is_behind = not present or present == history[-len(present) :]
        return self._is_behind

    async def _record(self, method: str, kind: Kind, shown: object, invoke: Callable[[], Any]) -> Any:
        """Record a call of the session like a tool call.

        ``shown`` stands for its arguments. Equal calls are numbered.
        """
        if not self._calls:  # This is the loop's first call, so the loop needs its prompt now.
            await self._loop.enter(IN_LOOP, await self._preview())
        which = f"{method} {shown}"
        self._calls[which] += 1
        return await self._loop.tool(IN_LOOP, self._calls[which], f"session.{method}", shown, kind, invoke, reraise)
