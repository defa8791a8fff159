"""A minimal job specification that several tests share."""

from __future__ import annotations

from sidecar.core.jobs import specification as s

MANUAL = s.Schedule(kind=s.ScheduleKind.MANUAL)


SPEC = s.JobSpec(owner="team", runbook_url="https://r", schedule=MANUAL)
