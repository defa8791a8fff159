"""Stores the result of an effect."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any

from tenure._base.serialization import return_hint, serializer_for
from tenure._base.stored_response import summarize_response
from tenure._inspection.codec import codec


class ResultSerializer:
    """The default serializer of effects. It stores every result that a step can store.

    Unless ``exact`` is set, it prefers plain JSON, which any client can read, although that loses some types.
    """

    def __init__(self, function: Callable[..., Any], *, exact: bool) -> None:
        self._released = serializer_for(function)
        self._hint = return_hint(function)
        self._exact = exact

    def dumps(self, value: Any, /) -> bytes:
        if not self._exact:
            # If plain JSON cannot hold the value, use the codec below.
            with suppress(Exception):  # pydantic raises many kinds
                data = self._released.dumps(value)
                self._released.loads(data)  # raises if a replay could not read it
                return data
        return codec.encode(summarize_response(value) or value)

    def loads(self, data: bytes, /) -> Any:
        try:
            if codec.is_tagged(data):
                return codec.decode(data, self._hint)
            return self._released.loads(data)
        except (ValueError, TypeError, RuntimeError):  # pydantic raises the last for an annotation that it rejects.
            return codec.decode(data)  # The result does not fit the function's annotation.
