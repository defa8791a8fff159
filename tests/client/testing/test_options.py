"""The doubles reject a job option only where it would change an outcome that they do not model."""

from __future__ import annotations

from typing import Any

import pytest
import tenure
from tenure import testing
from tenure.testing._fake import options
from tenure.v1 import job_pb2

from tests.client.testing.backends import JOB


def job(handler: Any, **given: Any) -> Any:
    return tenure.Agent("shop").job("test", **JOB, **given)(handler)


def test_every_job_option_is_classified_once() -> None:
    classified = [*options._MODELLED, *options._IRRELEVANT, *options._ABOUT_STARTS]
    assert sorted(classified) == sorted(job_pb2.JobSpec.DESCRIPTOR.fields_by_name), "see testing/_fake/options.py"


def test_options_about_the_start_are_accepted() -> None:
    handler = job(lambda run: None, limits=["model"], budget="team", priority=5, pause_after_failures=3)
    assert testing.run(handler).state == "succeeded"


def test_shadow_mode_is_rejected_with_a_working_remedy() -> None:
    handler = job(lambda run: None, mode="shadow")
    with pytest.raises(tenure.TenureError, match="shadow mode"):
        testing.run(handler)
    with pytest.raises(tenure.TenureError, match="shadow mode"):
        testing.explore(handler, effects={"email": []})
    assert testing.run(lambda run: handler(run)).state == "succeeded"  # noqa: PLW0108


def test_attempt_after_the_starting_deadline_is_rejected() -> None:
    def handler(run: tenure.SyncRun) -> None:
        raise tenure.NotNow(after=300)

    job(handler, schedule="@hourly", starting_deadline=60)
    assert testing.run(handler).state == "not_now"
    with pytest.raises(tenure.TenureError, match="starting_deadline"):
        testing.run(handler, attempts=2)
    with pytest.raises(tenure.TenureError, match="starting_deadline"):
        testing.explore(handler, effects={"email": []})


def test_at_every_needs_a_valid_interval() -> None:
    assert testing.run(job(lambda run: None, schedule="@every 3s")).state == "succeeded"
    for bad, advice in (("@every", "every 30m"), ("@every soon", "every 30m"), ("@every 10ms", "an interval from 1s")):
        with pytest.raises(tenure.InvalidArgument, match=advice):
            testing.run(job(lambda run: None, schedule=bad))
