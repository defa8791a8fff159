"""Rolling deploys between today's client and release 0.10.0, whose digests cover only a part of a call's inputs."""

import shutil
from pathlib import Path

import pytest

from tests.typescript.test_released_formats import build  # noqa: F401  a fixture
from tests.upgrade.deploys import TODAY, deploy_of

pytestmark = pytest.mark.process

RELEASE = "0.10.0"
SAME = ("excused", "service", "reloaded", "idempotent", "approved", "loop", "loop-field")
OTHER = ("other-customer", "lost-flag", "lost-part", "loop-customer")
JOBS = (*SAME, *OTHER, "other-step", "other-object")
FIRST_HALF = (
    "customer-ann field-ann loop-ann pay-excused pay-flag pay-other pay-part pay-reloaded read-excused read-other "
    "refund-other refund-same send-1"
)


async def deploy_between(build, folder: Path, first: str, second: str, sidecar: str):  # noqa: F811
    """Return what the second client has done, and the state of each job."""
    command = [shutil.which("node") or "node", str(Path(__file__).with_name("upgrader.cjs"))]
    async with deploy_of(lambda client: ([*command, str(build(client))], {}), sidecar, folder) as deploy:
        await deploy.trigger(*JOBS)
        assert await deploy.work(first, "first") == FIRST_HALF.split()
        await deploy.retry(*JOBS)
        return await deploy.work(second, "second"), await deploy.read_states(*JOBS)


async def test_release_s_records_are_compared_as_before(build, tmp_path):  # noqa: F811
    done, states = await deploy_between(build, tmp_path, RELEASE, TODAY, TODAY)
    assert done == ["pay-approved", "read-other"]
    succeeded = dict.fromkeys((*SAME, "other-step"), "succeeded")
    assert states == succeeded | dict.fromkeys(OTHER, "held") | {"other-object": "failed"}


@pytest.mark.parametrize("sidecar", [TODAY, "unfinished"])
async def test_release_repeats_nothing_of_today_s(build, tmp_path, sidecar):  # noqa: F811
    done, states = await deploy_between(build, tmp_path, TODAY, RELEASE, sidecar)
    assert done == ["read-other"]
    assert {states[job] for job in ("excused", "loop", "other-step")} == {"succeeded"}
    assert {states[job] for job in OTHER} == {"held"}
    assert states["other-object"] == "failed"
