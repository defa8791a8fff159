"""Jobs that need attention are grouped by cause."""

from __future__ import annotations

import pytest

from sidecar.services.overview.groups import GROUPS_MAX, error_signature
from tests.services.cluster import Cluster
from tests.services.overview.outage import fail_jobs, overview_with, provider_errors
from tests.services.overview.reading import overview
from tests.services.work import apply, definition


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("timed out after 3 s", "timed out after 12.75 s"),
        ("no order 7c9e6679-7425-40de-944b-e07fc1f90ae7", "no order deadbeef-0000-4000-8000-abcdefabcdef"),
        ("request req_aBcDeFgHiJ failed", "request req_9x8y failed"),
        ("550 ann@example.com is unknown", "550 bob.o+x@example.org is unknown"),
        ("commit deadbeefcafe is gone", "commit 12ab34cd is gone"),
    ],
)
def test_ids_and_numbers_do_not_distinguish_errors(one: str, other: str) -> None:
    assert error_signature(one) == error_signature(other) != error_signature(f"another: {other}")


@pytest.mark.gate
async def test_jobs_with_same_cause_form_one_group(cluster: Cluster) -> None:
    named = {f"mail-{name}": f"no template for mail-{name}" for name in ("ann", "bob")}
    # The name "disk" is also an ordinary word of the error.
    same = {"disk": "the disk is full", "mail-eve": "the disk is full"}
    await fail_jobs(cluster, provider_errors(12) | named | same)
    now = await overview_with(cluster, failed=16)
    assert [(group.count, group.job_prefix) for group in now.groups] == [
        (12, "digest-00"),
        (2, ""),
        (2, "mail-"),
    ]
    assert "APIError: 503" in now.groups[0].example.explanation
    members = await overview(cluster, group_id=now.groups[2].group_id)
    assert [job.name for job in members.jobs] == list(named) and members.troubled_total == 16
    assert not (await overview(cluster, group_id="gone")).jobs


@pytest.mark.gate
async def test_many_distinct_errors_do_not_hide_other_causes(cluster: Cluster) -> None:
    await fail_jobs(cluster, {f"j{at}": "z" * (at + 1) for at in range(GROUPS_MAX + 5)})
    await apply(cluster.stubs(), definition("typo", budget="lab"), actor="ann")
    now = await overview_with(cluster, failed=GROUPS_MAX + 5, budget_missing=1)
    assert (len(now.groups), now.groups_total) == (GROUPS_MAX, GROUPS_MAX + 6)
    assert now.groups[-1].sentence == "Budget lab does not exist, so typo cannot run."
