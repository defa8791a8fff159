"""Release 0.9.0 stores no digests of a call's inputs by name. Each client still continues what the other has begun."""

import sys
from pathlib import Path

import pytest

from scripts import releases
from tests.upgrade import deploys
from tests.upgrade.cluster import NOW, program_environment
from tests.upgrade.deploys import DEPLOYS, OLD, SIDECARS, TODAY, deploy_of

pytestmark = pytest.mark.process

JOBS = ("methods", "closures", "objects", "caught", "approved", "timed-out", "tools")
HALVES = (
    "draft-ann send-ann read greet-bob search stamp decline send-bill ship turn order-hal turn order-hal",
    "end-methods end-bob end-first end-caught pay-out-7 ship end-tool-first",
)
both_directions = pytest.mark.parametrize(("first", "second"), DEPLOYS)
all_sidecars = pytest.mark.parametrize("sidecar", SIDECARS)
# The clients that have stored calls at feature level 9, whose records have no digests of inputs.
level_9_clients = pytest.mark.parametrize("first", [OLD, "0.10.0"])


def program(client):
    release = NOW if client == TODAY else releases.get(client)
    return [sys.executable, str(Path(__file__).with_name("comparer.py"))], program_environment(release)


@all_sidecars
@both_directions
async def test_same_inputs_need_no_hold(first, second, sidecar, tmp_path):
    async with deploy_of(program, sidecar, tmp_path) as deploy:
        await deploys.check_same_inputs(deploy, first, second, JOBS, HALVES)


@both_directions
async def test_approval_of_captured_data(first, second, tmp_path):
    async with deploy_of(program, "unfinished", tmp_path) as deploy:
        await deploys.check_further_approval(deploy, first, second)


@pytest.mark.parametrize("sidecar", [OLD, *SIDECARS])
async def test_other_plain_argument_is_held_unless_it_varies(sidecar, tmp_path):
    async with deploy_of(program, sidecar, tmp_path) as deploy:
        await deploys.check_other_arguments(deploy)


@all_sidecars
async def test_release_takes_the_hold_for_that_of_one_call(sidecar, tmp_path):
    async with deploy_of(program, sidecar, tmp_path) as deploy:
        await deploys.check_hold_is_of_one_call(deploy)


@all_sidecars
@both_directions
async def test_keys_of_a_repeated_charge(first, second, sidecar, tmp_path):
    async with deploy_of(program, sidecar, tmp_path) as deploy:
        await deploys.check_keys(deploy, first, second)


@level_9_clients
async def test_charge_from_before_the_upgrade_keeps_its_key(first, tmp_path):
    async with deploy_of(program, OLD, tmp_path) as deploy:
        await deploys.check_keys(deploy, first, TODAY)


@level_9_clients
async def test_calls_from_before_the_upgrade_need_no_hold(first, tmp_path):
    async with deploy_of(program, OLD, tmp_path) as deploy:
        await deploys.check_same_inputs(deploy, first, TODAY, JOBS, HALVES)


@level_9_clients
async def test_approval_from_before_the_upgrade_counts(first, tmp_path):
    async with deploy_of(program, OLD, tmp_path) as deploy:
        await deploys.check_further_approval(deploy, first, TODAY)
