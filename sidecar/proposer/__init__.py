"""The proposer, which connects Raft to the state machine. It implements the consensus node's ``Application``.

It batches and timestamps requests, tracks waiting callers and their deadlines, and applies back-pressure.

``Proposer`` uses callbacks and an injected clock instead of asyncio, so the simulator can run the same code.
``AsyncProposer`` is a thin asyncio wrapper for the services.
"""

from __future__ import annotations

from sidecar.proposer.batches import MalformedBatch
from sidecar.proposer.cluster_time import ClusterTime
from sidecar.proposer.facade import AsyncProposer
from sidecar.proposer.outcomes import Done, Failed, Failure, Outcome, Subscriber
from sidecar.proposer.proposer import Proposer, ProposerSettings

__all__ = [
    "AsyncProposer",
    "ClusterTime",
    "Done",
    "Failed",
    "Failure",
    "MalformedBatch",
    "Outcome",
    "Proposer",
    "ProposerSettings",
    "Subscriber",
]
