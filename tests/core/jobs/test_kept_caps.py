"""An agent that omits an operator's caps keeps them, but can remove its own."""

import pytest
from msgspec.structs import replace

from sidecar.core import commands as c
from sidecar.core.jobs.kept_caps import FIELDS
from sidecar.core.kernel.identity import Role
from sidecar.core.kernel.results import JobChange, Reason
from tests.core.job_world import AGENT, WHO
from tests.core.jobs.test_definitions import OLD, Code

OPERATOR = replace(AGENT, identity="ann", role=Role.OPERATOR)
CAPS = {"budget": "b", "max_cost_micros": 5, "max_tokens": 6, "limits": ("api",)}
CAPS |= dict.fromkeys(("on_failure", "on_missed", "on_recovery"), "alerts")
CAPPED = replace(OLD, **CAPS)
BARE = replace(OLD, priority=1)


class Caps(Code):
    def __init__(self, level=10):
        super().__init__(level=level)

    def apply(self, spec, by, **options):
        job = c.JobDefinition(tenant="t", name="d", spec=spec, **options)
        return self.do(c.ApplyJobs(jobs=(job,), actor="x"), by)


def test_omitted_caps_stay_through_many_applies():
    world = Caps()
    world.apply(CAPPED, OPERATOR)
    assert set(CAPS) == set(FIELDS)
    assert world.apply(OLD, AGENT).jobs[0].change is JobChange.UNCHANGED
    for spec in (BARE, CAPPED, BARE):  # Repeating a value does not make it the agent's.
        world.apply(spec, AGENT)
        assert world.spec == replace(spec, **CAPS)
    world.apply(BARE, OPERATOR)
    assert world.spec == BARE


@pytest.mark.parametrize("level", [9, 10])
def test_cap_that_an_agent_lowers_stays_the_operators(level):
    world = Caps(level)
    world.apply(CAPPED, OPERATOR)
    world.upgrade(10)
    world.apply(replace(CAPPED, max_cost_micros=4), AGENT, is_edit=True)
    world.apply(BARE, AGENT)
    assert world.spec.max_cost_micros == 4


@pytest.mark.parametrize("name", FIELDS)
def test_empty_value_and_edit_remove_a_cap(name):
    for options in ({"emptied": (name,)}, {"is_edit": True}):
        world = Caps()
        world.apply(CAPPED, OPERATOR)
        without = replace(CAPPED, **{name: getattr(OLD, name)})
        world.apply(without, AGENT, **options)
        assert world.spec == without


@pytest.mark.parametrize("is_edit", [False, True])
def test_operators_edit_leaves_agents_caps_to_it(is_edit):
    world = Caps()
    world.apply(CAPPED, AGENT)
    world.apply(replace(CAPPED, max_tokens=2), OPERATOR, is_edit=is_edit)
    world.apply(OLD, AGENT)
    assert world.spec == replace(OLD if is_edit else CAPPED, max_tokens=2)


def test_rollback_makes_its_changes_an_operators():
    world = Caps()
    world.apply(CAPPED, AGENT)
    world.apply(OLD, AGENT)
    world.do(c.RollbackJob(tenant="t", name="d", to_revision=0, **WHO), OPERATOR)
    world.apply(OLD, AGENT)
    assert world.spec == CAPPED


def test_estimate_above_kept_cap_is_rejected():
    world = Caps()
    world.apply(CAPPED, OPERATOR)
    assert world.apply(replace(OLD, estimated_tokens=7), AGENT).reason is Reason.JOB_PROTECTED
    assert world.spec == CAPPED


@pytest.mark.parametrize("level", [9, 10])
@pytest.mark.parametrize("replaces", [False, True])
def test_code_removes_only_its_own_caps(level, replaces):
    world = Caps(level)
    world.send(CAPPED)
    world.apply(replace(CAPPED, max_tokens=2), OPERATOR, is_edit=level == 10)
    world.upgrade(10)
    world.send(replace(CAPPED, owner="later"))
    world.send(BARE, replaces=replaces)
    assert world.spec == replace(BARE, max_tokens=2)
    world.send(BARE, session=world.last, replaces=True, emptied=("max_tokens",))
    assert world.spec == BARE


def test_older_caps_are_kept_once_the_level_rises():
    world = Caps(level=9)
    world.apply(CAPPED, OPERATOR)
    world.apply(OLD, AGENT)
    assert world.spec == OLD
    world.apply(CAPPED, AGENT)
    world.upgrade(10)
    world.apply(BARE, AGENT)
    assert world.spec == replace(BARE, **CAPS)
