"""The coroutine that `run` returns for an async handler. It explains a missing ``await``."""

from __future__ import annotations

from collections.abc import Coroutine, Generator
from typing import Any, TypeVar

T = TypeVar("T")


class PendingRun(Coroutine[Any, Any, T]):
    def __init__(self, coroutine: Coroutine[Any, Any, T]) -> None:
        self._coroutine = coroutine

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """Pass ``inspect.iscoroutine``, by which a test for both kinds of handler may decide to await."""
        return type(self._coroutine)

    def __await__(self) -> Generator[Any, None, T]:
        return self._coroutine.__await__()

    def send(self, value: Any) -> Any:
        return self._coroutine.send(value)

    def throw(self, *error: Any) -> Any:
        return self._coroutine.throw(*error)

    def close(self) -> None:
        self._coroutine.close()

    def __getattr__(self, name: str) -> Any:
        if hasattr(self._coroutine, name):
            return getattr(self._coroutine, name)
        raise AttributeError(
            f"the async handler has not run yet, so there is no {name!r}: write `await tenure.testing.run(...)`, or "
            "`asyncio.run(tenure.testing.run(...))` in a plain test"
        )
