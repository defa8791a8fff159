"""Records the job definitions of decorated handlers, so that `tenure.testing` can apply their settings."""

from __future__ import annotations

import functools
from collections.abc import Callable
from contextlib import suppress
from typing import Any
from weakref import WeakKeyDictionary

from tenure.v1 import job_pb2

# Keyed by function. A bound method is keyed by its ``__func__``, because each access creates a new method object.
_specs: WeakKeyDictionary[Callable[..., Any], dict[str, job_pb2.JobSpec]] = WeakKeyDictionary()
_is_strict: WeakKeyDictionary[Callable[..., Any], bool] = WeakKeyDictionary()


def remember_spec(handler: Callable[..., Any], job: str, spec: job_pb2.JobSpec) -> None:
    with suppress(TypeError):  # some callables are unhashable or cannot be referenced weakly
        _specs.setdefault(getattr(handler, "__func__", handler), {})[job] = spec


def specs_of(handler: Callable[..., Any]) -> dict[str, job_pb2.JobSpec]:
    """Return the definitions of a handler's jobs, by name."""
    with suppress(TypeError):
        return dict(_specs.get(getattr(handler, "__func__", handler), {}))
    return {}


def remember_strict(handler: Callable[..., Any], *, is_strict: bool) -> None:
    with suppress(TypeError):
        _is_strict[getattr(handler, "__func__", handler)] = is_strict


def is_strict(handler: Callable[..., Any]) -> bool:
    """Return whether a handler, or the function that it wraps, was last registered on a strict agent."""
    with suppress(TypeError, KeyError):
        return _is_strict[getattr(handler, "__func__", handler)]
    inner = handler.func if isinstance(handler, functools.partial) else getattr(handler, "__wrapped__", None)
    return inner is not None and is_strict(inner)
