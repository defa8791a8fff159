"""The header of a backup file, for tests that fill a backup directory."""

from __future__ import annotations

from sidecar.consensus.snapshots import Header, encode_header


def header(**changes: str) -> bytes:
    owner = {"cluster_id": "prod", "node_id": "n1", "cluster_identity": "ours"} | changes
    return encode_header(Header(format=1, index=9, term=1, previous_term=1, payload_bytes=0, **owner))
