"""Runs the handshake's check of data directories on simulated stores. The product's code makes the decision."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from chaos.sim.world.disk import SimLogStore
from sidecar.consensus.handshake import Handshake
from sidecar.consensus.ports import Introduction


def is_rejected(own: SimLogStore, peer: str, theirs: SimLogStore, about: Introduction) -> bool:
    """Return True if the node with the store ``own`` rejects the directory of ``peer``.

    This also serves for earlier releases. Their stores witness nothing, which leaves the check that they all have.
    """
    transport: Any = SimpleNamespace(
        met=own.image.met, can_remind=lambda name: name in own.witnessed, reject=lambda *_, **__: None
    )
    connection: Any = SimpleNamespace(incarnation=theirs.incarnation, continues=theirs.continues, about=about)
    link: Any = SimpleNamespace(peer=peer, current=None)
    return Handshake(transport)._reject_wrong_store(connection, link, notify=False)
