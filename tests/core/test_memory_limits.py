"""The stores that only a node's memory limits, and the amounts from which that memory is estimated."""

from sidecar.core import commands as c
from sidecar.core.jobs.runs.call_log import STEP_BYTES_PART
from sidecar.core.jobs.runs.commands import Call, CallState
from sidecar.core.kernel.levels import LEVEL
from sidecar.core.kernel.results import Reason
from tests.core.coordination.campaign import Campaign, X
from tests.core.job_world import World


def test_elections_and_checkpoints_are_counted_and_bounded():
    campaign = Campaign(LEVEL)
    campaign.do(c.SetLimits(limits=c.Limits(elections_max=1, checkpoint_bytes_max=3_000)))
    campaign.acquire(campaign.a)
    holder = X | {"session": campaign.a, "token": campaign.machine.last_token}
    campaign.do(c.CheckpointLease(**holder, sequence=1, state=bytes(3_000)))
    campaign.do(c.CheckpointLease(**holder, sequence=2, state=bytes(3_001)), Reason.CHECKPOINTS_FULL)
    campaign.acquire(campaign.b)
    campaign.do(c.AcquireLease(tenant="t", name="y", session=campaign.a, election=c.ElectionSpec()))
    assert campaign.machine.election("t", "y") is None

    expected = {"elections": 1, "checkpoint_bytes": 3_000, "leases": 2, "waiters": 1, "sessions": 2}
    assert campaign.machine.count_in_memory().items() >= expected.items()
    full = {each.kind for each in campaign.machine.fullness(0) if each.used == each.limit}
    assert full == {"elections", "checkpoint_bytes"}


def test_calls_are_sealed_before_a_small_log_drops_them():
    world = World(c.Limits(step_bytes_max=STEP_BYTES_PART * 5_000), level=LEVEL)
    call = Call(number=1, kind=1, state=CallState.REUSED, name="n" * 100)
    for _ in range(20):
        world.trigger()
        world.do(c.ReportCalls(**world.holder, calls=(call,)))
        world.complete()
    in_memory = world.machine.usage["occurrences"].in_history["t"]
    assert 0 < in_memory == world.machine.count_in_memory()["call_bytes"] / 356 < 20
