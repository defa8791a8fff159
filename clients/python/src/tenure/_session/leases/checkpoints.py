"""Reads and writes the checkpoint of an election.

* A checkpoint that the grant did not deliver is unknown. Reading it raises, because "none" would repeat all work.
* Writes are numbered in the order of their calls, and the cluster rejects one that arrives after a later one.
* The cluster decides whether the holder may write, so a leader that was asked to stop can write in its cleanup.
"""

from __future__ import annotations

import itertools

from tenure._base import errors
from tenure._base.serialization import encode_value
from tenure._session.connection import causes
from tenure._session.connection.session import CHECKPOINT_LEASE, Session
from tenure._session.leases.state import LeaseState
from tenure.v1 import lease_pb2

BYTES_MAX = 16_384

# One counter serves all leases, because two handles can have the same fencing token.
_sequences = itertools.count(1)


def read(lease: LeaseState) -> bytes | None:
    checkpoint = lease.checkpoint
    if checkpoint is None:
        message = (
            f"the checkpoint of {lease.name!r} is unknown, because it did not arrive with the lease. Read it in a "
            "function with @agent.leader. If this is one, there are too many elections, as `tenure status` shows: "
            "retire unused ones with retire_election"
        )
        raise errors.NotFound(message, reason="ELECTION_NOT_FOUND")
    return checkpoint.state or None


def encode_state(state: object) -> bytes:
    data = encode_value(state, "state")
    if len(data) > BYTES_MAX:
        message = f"the state has {len(data)} bytes, and a lease's fixed limit is {BYTES_MAX}: store only a position"
        raise errors.TooLarge(message, facts={"field": "state", "limit": str(BYTES_MAX)})
    return data


async def write(lease: LeaseState, state: object, timeout_s: float) -> None:
    data = encode_state(state)
    request = lease_pb2.CheckpointLeaseRequest(
        name=lease.name, token=lease.token, state=data, sequence=next(_sequences)
    )

    def remember(_session: Session, _response: lease_pb2.CheckpointLeaseResponse) -> None:
        if request.sequence > lease.checkpoint_sequence:
            lease.checkpoint_sequence = request.sequence
            lease.checkpoint = lease_pb2.LeaseCheckpoint(state=request.state)

    try:
        await lease.connection.call(
            CHECKPOINT_LEASE, lambda: request, timeout=timeout_s, session=lease.session, accept=remember
        )
    except errors.TenureError as error:
        if error.reason == "CHECKPOINT_SUPERSEDED":  # A later write of this holder is stored.
            return
        if isinstance(error, errors.StaleToken | errors.SessionLost | errors.ClientClosed) or lease.lost is not None:
            raise lease.lost or _build_loss(lease, error) from error
        raise


def _build_loss(lease: LeaseState, error: errors.TenureError) -> errors.LeaseLost:
    cause = causes.KILLED if "killed_by" in error.facts else lease.session.ended or causes.LOST
    return errors.LeaseLost(lease.name, lease.token, cause, int(error.facts.get("current_token", 0)))
