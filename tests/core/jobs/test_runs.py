"""Queries about workers and runs. The golden scenarios in testdata cover the rules of runs."""

from sidecar.core import commands as c
from tests.core.job_world import World


def test_worker_counts_report_workers_free_slots_and_runs():
    world = World()
    assert world.machine.worker_counts() == {"t": (1, 1, 0)}
    world.trigger()
    second = world.join()
    assert world.machine.worker_counts() == {"t": (2, 1, 1)}
    world.do(c.ServeJobs(tenant="t", session=second, jobs=("j",), slots=0, plain_keys=True))
    assert world.machine.worker_counts() == {"t": (1, 0, 1)}
