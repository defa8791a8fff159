"""Runs the handshake's checks of feature levels and data directories on simulated nodes. The product's code decides."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, NamedTuple

from chaos.sim.world.disk import SimLogStore
from sidecar.consensus.handshake import Handshake
from sidecar.consensus.ports import Introduction
from sidecar.core.kernel.levels import OLDEST_SERVED


class End(NamedTuple):
    """One end of a new connection."""

    name: str
    store: SimLogStore
    about: Introduction
    can_remind: Callable[[str], bool]


def is_too_old(peer: str, about: Introduction) -> bool:
    """Return True if a node of the current code rejects the feature level of ``peer``."""
    transport: Any = SimpleNamespace(settings=SimpleNamespace(oldest_level=OLDEST_SERVED))
    hello: Any = SimpleNamespace(node_id=peer, about=about)
    return Handshake(transport)._check_level(hello) is not None


def rejects(own: End, peer: End) -> bool:
    """Return True if ``own`` rejects the directory of ``peer``.

    This also serves for releases before 0.8.0. They have no reminders, which leaves the check that they all make.
    """
    transport: Any = SimpleNamespace(
        met=own.store.image.met, introduction=lambda: own.about, can_remind=own.can_remind, reject=lambda *_, **__: None
    )
    hello: Any = SimpleNamespace(incarnation=peer.store.incarnation, continues=peer.store.continues, about=peer.about)
    link: Any = SimpleNamespace(peer=peer.name, current=None)
    return Handshake(transport)._reject_wrong_store(hello, link, notify=False)
