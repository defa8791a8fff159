"""Queries about workers and runs. The golden scenarios in testdata cover the rules of runs."""

from sidecar.core import commands as c
from sidecar.core.jobs.occurrence_rows import ResultType
from tests.core.job_world import World


def test_worker_counts_report_workers_free_slots_and_runs():
    world = World()
    assert world.machine.worker_counts() == {"t": (1, 1, 0)}
    world.trigger()
    second = world.join()
    assert world.machine.worker_counts() == {"t": (2, 1, 1)}
    world.do(c.ServeJobs(tenant="t", session=second, jobs=("j",), slots=0, plain_keys=True))
    assert world.machine.worker_counts() == {"t": (1, 0, 1)}


def test_completed_run_stores_its_result_type():
    world = World(level=4)
    world.trigger()
    world.do(c.CompleteRun(**world.holder, result=b"1", result_type=ResultType.TEXT))
    assert world.row.result_type is ResultType.TEXT
