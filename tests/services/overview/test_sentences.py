"""A problem's sentence is short, and viewers read it without the agent's error."""

import pytest
from tenure.v1 import job_pb2

from sidecar.services.calls.access.secret_text import conceal
from sidecar.services.diagnoses.health import HealthCheck
from sidecar.services.overview.sentences import DOUBTS, state_problem
from sidecar.services.translate.job_views import Views
from tests.services.overview.outage import fail_jobs, overview_with
from tests.services.work import machine


def test_every_cause_of_doubt_has_words():
    assert {job_pb2.DOUBT_CAUSE_UNSPECIFIED, *DOUBTS} == set(job_pb2.DoubtCause.values())


@pytest.mark.gate
@pytest.mark.parametrize(
    ("error", "brief"),
    [
        ("500 for 'https://a:b@x.test/v1?k=1'\nFor more information check: https://docs.test/500", "500 for 'x.test'"),
        ("locked\n(Background on this error at: https://docs.test/e)", "locked"),
        ("interrupted (Timeout: 5 s)", "Timeout: 5 s"),
        ("word " * 100, "word " * 25 + "..." + " word" * 13),
    ],
    ids=["request", "link", "wrapped", "long"],
)
async def test_error_is_brief_and_secret(cluster, error, brief):
    await fail_jobs(cluster, {"mail": error})
    [group] = (await overview_with(cluster, failed=1)).groups
    assert group.sentence == f"1 occurrence of other/mail failed ({brief})."
    problems = HealthCheck(machine(cluster), Views(cluster[0].runtime)).assess(
        machine(cluster).job("other", "mail"), []
    )
    assert conceal(state_problem(problems)) == "1 occurrence of other/mail failed."
