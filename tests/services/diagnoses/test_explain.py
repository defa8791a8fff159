"""The wording of explanations in states that are hard to reach through the API."""

import pytest
from msgspec.structs import replace

from sidecar.services.diagnoses import explain
from tests.core.job_world import World


@pytest.mark.parametrize("excess", [0, 1])
def test_explanation_never_exceeds_attempt_limit(excess):
    world = World()
    world.trigger()
    (job,) = world.machine.all_jobs()
    allowed = job.spec.retry.attempts_max
    used = allowed + excess
    text = explain._describe_attempt_counts(job, replace(world.row, attempt=used)).full
    assert (f"{used} of {allowed}" in text, f"now allows {allowed}" in text) == (not excess, bool(excess))
