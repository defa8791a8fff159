"""Records the job definitions of decorated handlers, so that `tenure.testing` can apply their settings."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any
from weakref import WeakKeyDictionary

from tenure.v1 import job_pb2

# Keyed by function. A bound method is keyed by its ``__func__``, because each access creates a new method object.
_specs: WeakKeyDictionary[Callable[..., Any], dict[str, job_pb2.JobSpec]] = WeakKeyDictionary()


def remember_spec(handler: Callable[..., Any], job: str, spec: job_pb2.JobSpec) -> None:
    with suppress(TypeError):  # some callables are unhashable or cannot be referenced weakly
        _specs.setdefault(getattr(handler, "__func__", handler), {})[job] = spec


def specs_of(handler: Callable[..., Any]) -> dict[str, job_pb2.JobSpec]:
    """Return the definitions of a handler's jobs, by name."""
    with suppress(TypeError):
        return dict(_specs.get(getattr(handler, "__func__", handler), {}))
    return {}
