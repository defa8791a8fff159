"""The deploys of tests/upgrade/test_stored_inputs.py, with the TypeScript clients."""

import shutil
from pathlib import Path

import pytest

from tests.typescript.test_released_formats import build  # noqa: F401  a fixture
from tests.upgrade import deploys
from tests.upgrade.deploys import OLD, SIDECARS, TODAY, deploy_of
from tests.upgrade.test_stored_inputs import all_sidecars, both_directions, level_9_clients

pytestmark = pytest.mark.process

JOBS = ("methods", "objects", "caught", "approved", "timed-out")
HALVES = (
    "draft-ann send-ann search stamp decline send-bill ship",
    "end-methods end-first end-caught pay-out-7 ship",
)


@pytest.fixture
def program(build):  # noqa: F811
    node = shutil.which("node")
    assert node is not None, "the TypeScript client's tests need Node"
    worker = str(Path(__file__).with_name("comparer.cjs"))
    return lambda client: ([node, worker, str(build(client))], {"CLIENT": client})


@all_sidecars
@both_directions
async def test_same_inputs_need_no_hold(program, first, second, sidecar, tmp_path):
    async with deploy_of(program, sidecar, tmp_path) as deploy:
        jobs, halves = JOBS, HALVES
        if first == TODAY:  # A release asks for this approval again, as the next test shows.
            jobs, halves = [job for job in JOBS if job != "approved"], (HALVES[0], HALVES[1].replace("pay-out-7", ""))
        await deploys.check_same_inputs(deploy, first, second, jobs, halves)


@both_directions
async def test_approval_of_an_inner_object(program, first, second, tmp_path):
    async with deploy_of(program, "unfinished", tmp_path) as deploy:
        await deploy.trigger("approved-further")
        for client in [first, second] if first == TODAY else [first]:
            assert await deploy.work(client, "first") == []
            await deploy.retry("approved-further")
        assert await deploy.work(second, "second") == ["pay-out-8"]


@pytest.mark.parametrize("sidecar", [OLD, *SIDECARS])
async def test_other_plain_argument_is_held_unless_it_varies(program, sidecar, tmp_path):
    async with deploy_of(program, sidecar, tmp_path) as deploy:
        await deploys.check_other_arguments(deploy)


@all_sidecars
async def test_release_takes_the_hold_for_that_of_one_call(program, sidecar, tmp_path):
    async with deploy_of(program, sidecar, tmp_path) as deploy:
        await deploys.check_hold_is_of_one_call(deploy)


@all_sidecars
@both_directions
async def test_keys_of_a_repeated_charge(program, first, second, sidecar, tmp_path):
    async with deploy_of(program, sidecar, tmp_path) as deploy:
        await deploys.check_keys(deploy, first, second)


@level_9_clients
async def test_charge_from_before_the_upgrade_keeps_its_key(program, first, tmp_path):
    async with deploy_of(program, OLD, tmp_path) as deploy:
        await deploys.check_keys(deploy, first, TODAY)


@level_9_clients
async def test_calls_from_before_the_upgrade_need_no_hold(program, first, tmp_path):
    async with deploy_of(program, OLD, tmp_path) as deploy:
        await deploys.check_same_inputs(deploy, first, TODAY, JOBS, HALVES)


@level_9_clients
async def test_approval_from_before_the_upgrade_counts(program, first, tmp_path):
    async with deploy_of(program, OLD, tmp_path) as deploy:
        await deploys.check_further_approval(deploy, first, TODAY)
