"""A replica with default settings that campaigns in every election.

python -m bench.elections.tenure_replica FILE REPLICA ELECTIONS ADDRESS
"""

from __future__ import annotations

import sys
from pathlib import Path

import tenure

from bench.elections.terms import Recorder, list_names


def serve(recorder: Recorder, elections: int, address: str) -> None:
    agent = tenure.Agent("connectors", address)

    async def poll(lease: tenure.Lease) -> None:
        await recorder.lead(lease.name, lease.last_checkpoint, lease.heartbeat)

    for name in list_names(elections):
        agent.leader(name, heartbeat_timeout=30)(poll)
    agent.run()


if __name__ == "__main__":
    serve(Recorder(Path(sys.argv[1]), sys.argv[2]), int(sys.argv[3]), sys.argv[4])
