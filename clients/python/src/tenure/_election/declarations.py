"""Records how each leader's function was decorated, so that `tenure.testing` can apply its settings."""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple
from weakref import WeakKeyDictionary

from tenure._session.serving.handler_calls import Handler


class Declaration(NamedTuple):
    name: str
    tenant: str
    heartbeat_timeout_s: float


# A bound method is keyed by its ``__func__``, because each access creates a new method object.
_declarations: WeakKeyDictionary[Handler, Declaration] = WeakKeyDictionary()


def remember(function: Handler, name: str, tenant: str, heartbeat_timeout_s: float) -> None:
    with suppress(TypeError):  # some callables are unhashable or cannot be referenced weakly
        _declarations[getattr(function, "__func__", function)] = Declaration(name, tenant, heartbeat_timeout_s)


def declaration_of(function: Handler) -> Declaration | None:
    with suppress(TypeError):
        return _declarations.get(getattr(function, "__func__", function))
    return None
