"""Shows a hold of the whole path as a question about the occurrence. It is stored like an effect in doubt."""

from __future__ import annotations

from collections.abc import Sequence

from tenure.v1 import job_pb2
from tenure.v1.story_pb2 import Period

from sidecar.text.reasons import LEFT_PATH


def mark_attempts(attempts: Sequence[Period], entries: Sequence[job_pb2.ProgressEntry]) -> None:
    """Show an attempt as held, not as failed, if it stopped because its handler left the recorded path."""
    for hold in (each for each in entries if each.whole_path):
        # The hold belongs to the last attempt that started before it.
        attempt = next((each for each in reversed(attempts) if each.started_wall_ms <= hold.started_wall_ms), None)
        if attempt is None or attempt.open:
            continue
        attempt.text = f"Held, because {LEFT_PATH}"
        attempt.failed = False
        # While the question is open, show the call that ended the attempt as held, not as failed.
        if hold.state == job_pb2.PROGRESS_STATE_IN_DOUBT:
            for call in (each for each in attempt.calls if each.fatal):
                call.state = job_pb2.CALL_STATE_HELD
