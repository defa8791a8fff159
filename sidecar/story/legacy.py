"""Reads what sidecars before 0.5.0 state only in a sentence. The CLI needs it to advise on their occurrences."""

from __future__ import annotations

from tenure.v1.job_pb2 import Occurrence

from sidecar.core.jobs.reasons import ADVICE


def is_capped_by_unconfirmed(occurrence: Occurrence) -> bool:
    """Return whether an older sidecar blames an unconfirmed cost, which it does by advising to settle that cost."""
    is_from_older_sidecar = not occurrence.HasField("capped_by_unconfirmed")
    return is_from_older_sidecar and ADVICE in occurrence.error
