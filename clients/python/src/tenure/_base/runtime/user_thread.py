"""The thread in which a plain function of the application runs."""

from __future__ import annotations

import threading
from collections.abc import Callable

__all__ = ["UserThread"]


class UserThread(threading.Thread):
    """A daemon, so that a stuck function does not block the exit. The threads that it starts need not be daemons.

    A new thread copies ``current_thread().daemon``. To its own function, this thread reports ``starts_daemons``.
    """

    def __init__(self, target: Callable[[], object], name: str, *, starts_daemons: bool) -> None:
        self._starts_daemons = starts_daemons
        self._is_in_target = False
        super().__init__(target=target, name=name, daemon=True)

    def run(self) -> None:
        # Before Python 3.13, a starting thread reads its own flag to decide whether the exit waits for it.
        self._is_in_target = True
        try:
            super().run()
        finally:
            self._is_in_target = False

    @property
    def daemon(self) -> bool:  # type: ignore[override]
        is_read_by_target = self._is_in_target and threading.get_ident() == self.ident
        return self._starts_daemons if is_read_by_target else True
