"""Executes the keys of ``tenure dev``. While a replica has the terminal, each of them follows Ctrl-T."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from rich.text import Text

from sidecar.dev.control import Controller
from sidecar.dev.errors import DevError
from sidecar.dev.observer import Observed
from sidecar.dev.view import KEYS

PREFIX = 0x14  # Ctrl-T
CTRL_C = "\x03"


class Keys:
    def __init__(
        self,
        controller: Controller,
        seen: Observed,
        stop: Callable[[], None],
        forward: Callable[[bytes], None] | None,
        is_idle: Callable[[], bool] = lambda: False,
    ) -> None:
        """``forward`` sends input to the replica that has the terminal, if one does.

        ``is_idle`` tells that the replica shows no prompt, so that a key was probably meant for the cluster.
        """
        self._is_idle = is_idle
        self._has_reminded = False
        self._seen = seen
        self._stop = stop
        self._forward = forward
        self._follows_prefix = False
        self._tasks: set[asyncio.Task[None]] = set()
        self._actions: dict[str, Callable[[], Awaitable[object]]] = {
            "d": controller.redeploy,
            "k": lambda: controller.kill("leader"),
            "l": lambda: controller.kill("elected"),
            "h": lambda: controller.kill("holder"),
            "p": lambda: controller.partition("leader", one_way=False),
            "e": controller.heal,
            "r": lambda: controller.restart("all"),
            "t": controller.trigger,
            "u": lambda: controller.switch("pause"),
            "x": lambda: controller.switch("kill"),
            "c": controller.resume,
        }

    def receive(self, typed: bytes) -> None:
        for_replica = bytearray()
        for byte in typed:
            if byte == PREFIX and not self._follows_prefix:
                self._follows_prefix = True
                continue
            if self._forward and (byte == PREFIX or not self._follows_prefix):  # Ctrl-T twice sends one.
                for_replica.append(byte)
            else:
                self._press(chr(byte))
            self._follows_prefix = False
        if self._forward and for_replica:
            self._forward(bytes(for_replica))
            if (key := for_replica.decode("latin-1")) in self._actions and self._is_idle() and not self._has_reminded:
                self._has_reminded = True
                self._seen.note(
                    f"{key} went to your program. For the cluster, press Ctrl-T first; Ctrl-T ? lists the keys"
                )

    async def cancel(self) -> None:
        """Cancel the actions that are still running."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _press(self, key: str) -> None:
        if key in ("q", CTRL_C):
            self._stop()
        elif key == "j":
            job = self._seen.choose_next()
            if self._forward and job:  # No footer shows the selection.
                self._seen.note(f"selected job {job}")
        elif key in self._actions:
            task = asyncio.create_task(self._act(key))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        elif self._forward:
            for line in KEYS:
                self._seen.note(Text.from_markup(line).plain)

    async def _act(self, key: str) -> None:
        try:
            await self._actions[key]()
        except DevError as error:
            self._seen.note(str(error))
