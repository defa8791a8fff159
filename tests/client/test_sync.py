"""The synchronous client has the same methods as the asynchronous client."""

from __future__ import annotations

import inspect
from typing import Any

import tenure

# What the synchronous client leaves out, by method.
LEFT_OUT = {"work": {"stop"}, "watch": {"all_tenants"}}


ASYNC_ONLY = {"guard"}  # it cancels its body, and a thread cannot be cancelled


SYNC_ONLY = {"closing"}


def public(kind: type) -> dict[str, Any]:
    return {name: getattr(kind, name) for name in dir(kind) if not name.startswith("_")}


def test_the_synchronous_client_mirrors_the_asynchronous_one() -> None:
    mirror = public(tenure.SyncClient)
    model = public(tenure.Client)
    assert mirror.keys() - model.keys() == SYNC_ONLY
    assert model.keys() - mirror.keys() == ASYNC_ONLY
    for name in mirror.keys() & model.keys():
        if isinstance(model[name], property):
            continue
        wanted = {
            each.name: (each.kind, each.default)
            for each in inspect.signature(model[name]).parameters.values()
            if each.name not in LEFT_OUT.get(name, ())
        }
        found = {each.name: (each.kind, each.default) for each in inspect.signature(mirror[name]).parameters.values()}
        assert found == wanted, name
        assert mirror[name].__doc__, name
