"""How a job is described with keyword arguments."""

from __future__ import annotations

from datetime import UTC, datetime, time, timedelta
from typing import Any, cast

import grpc
import pytest
import tenure
from tenure._api.jobs.options import job_spec
from tenure._jobs.undefined_jobs import unknown
from tenure.v1 import job_pb2

from tests.client.double import Double, refusal

REQUIRED: tenure.JobOptions = {"owner": "me", "runbook_url": "https://runbooks.test/x"}


def spec(**options: Any) -> job_pb2.JobSpec:
    return job_spec(cast(tenure.JobOptions, {**REQUIRED, **options}))


def test_durations_are_seconds_and_omitted_options_stay_unset() -> None:
    assert spec(schedule="manual").schedule.HasField("manual")
    made = spec(schedule="0 9 * * *", zone="Europe/Berlin", timeout=1.5, retry_initial=0.25, attempts_max=2)
    assert (made.schedule.cron, made.schedule.zone, made.timeout_ms) == ("0 9 * * *", "Europe/Berlin", 1_500)
    assert (made.retry.initial_ms, made.retry.attempts_max) == (250, 2)
    assert not made.HasField("starting_deadline_ms")


def test_none_means_option_is_omitted() -> None:
    assert spec(**dict.fromkeys(tenure.JobOptions.__annotations__.keys() - REQUIRED.keys())) == spec()


def test_each_schedule_kind_is_converted() -> None:
    for five in (timedelta(minutes=5), "every 5m", "every 300", "Every 4m60s"):
        assert spec(schedule=five).schedule.interval.every_ms == 300_000
    assert spec(schedule=datetime(2030, 1, 1, tzinfo=UTC)).schedule.once_wall_ms == 1_893_456_000_000
    assert spec().schedule.WhichOneof("kind") == "manual"
    assert spec(expected_by=time(6)).expected_by == "06:00"
    assert spec(selector={"zone": "a", "cohort": ["x", "y"]}).selector[1].values == ["x", "y"]


@pytest.mark.parametrize(
    ("options", "error", "words"),
    [
        ({"initial": 5}, TypeError, "did you mean retry_initial"),
        ({"ownr": "x"}, TypeError, r"did you mean owner\?"),
        ({"schedule": "every 5 minutes"}, ValueError, "schedule must be a cron expression such as"),
        ({"schedule": datetime(2030, 1, 1)}, ValueError, "time zone"),
        ({"run_timeout": [20]}, ValueError, "run_timeout must be a number, a timedelta or text"),
        ({"overlap_policy": "forbid"}, ValueError, "one of skip, buffer_one"),
        ({"mode": "unspecified"}, ValueError, "one of live, shadow"),
    ],
)
def test_invalid_options_are_rejected_immediately(options: dict[str, Any], error: type[Exception], words: str) -> None:
    with pytest.raises(error, match=words):
        spec(**options)


async def test_spelling_suggestion_is_omitted_when_job_name_exists(
    server: Double, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def named(*_: object) -> list[str]:
        return ["letter", "litter"]

    monkeypatch.setattr("tenure._jobs.undefined_jobs._list_names", named)
    server.refuse = lambda _: refusal(grpc.StatusCode.NOT_FOUND, "JOB_NOT_FOUND")
    async with tenure.connect(server.address) as client:
        assert await unknown(client._connection, "letter") == ""
        assert "did you mean letter" in await unknown(client._connection, "leter")
        server.refuse = lambda _: None
