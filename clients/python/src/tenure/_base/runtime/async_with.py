"""Helpful errors for objects that must be entered with ``async with``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any


class NeedsAsyncWith:
    """Base class that shows the correct usage when an object is used without ``async with``."""

    _written = ""

    if not TYPE_CHECKING:  # Hide these methods from type checkers, so that type checkers still report the wrong usage.

        def __getattr__(self, name: str) -> Any:
            raise AttributeError(
                f"{name!r} is only available inside 'async with': {self._written}", name=name, obj=self
            )

        def __enter__(self) -> Any:
            raise TypeError(f"a plain 'with' does not work here: {self._written}, or use tenure.connect_sync()")

        def __exit__(self, *_: object) -> None: ...
