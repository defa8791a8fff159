"""Rows and models that a killed replica has stored behave the same in the next one."""

import os
import sys
import uuid
from pathlib import Path

import pytest
import tenure

from tests.support.waiting import wait_until

ROOT = Path(__file__).parents[2]


@pytest.fixture
def replay(address, replicas, receiver):
    """Return a function that kills a program when it reports its results, and returns its successor's output."""

    def replay(*command, **environment):
        job = f"results-{uuid.uuid4().hex}"
        environment |= {"JOB": job, "PYTHONPATH": os.pathsep.join([str(ROOT), os.environ.get("PYTHONPATH", "")])}
        receiver.block("/seen")
        first = replicas.start(*command, **environment)
        with tenure.connect_sync(address) as client:
            wait_until(lambda: "Traceback" in first.output or list(client.list_jobs(job)), 60)
            occurrence = client.trigger_job(job)
            wait_until(lambda: "Traceback" in first.output or receiver.count("/seen"), 60)
            first.kill()
            assert "stored:" not in first.output and "Traceback" not in first.output
            second = replicas.start(*command, **environment)
            wait_until(lambda: "Traceback" in second.output or receiver.count("/seen") == 2, 60)
            assert (receiver.count("/effect"), receiver.count("/step")) == (1, 1)
            receiver.release("/seen")
            client.wait_for_result(occurrence, timeout=60)
        before, after = receiver.bodies("/seen")
        assert before == after
        return second.output

    return replay


def list_warnings(output):
    return [line for line in output.splitlines() if "a later attempt repeats the step" in line]


def test_django_models_are_replayed_and_saved(replay):
    output = replay(sys.executable, "-m", "tests.applications.library.with_django")
    assert ["primary keys" in each for each in list_warnings(output)] == [True] * 7


def test_plain_rows_are_replayed(replay, receiver, database):
    output = replay(sys.executable, "-m", "tests.applications.library.with_rows", DATABASE_URL=database)
    assert receiver.count("/notify") == 1, "replayed rows identify the same effect"
    assert "Read the column by its name" in output
    assert ["Return primary keys" in each for each in list_warnings(output)] == [True] * 5


def test_node_postgres_results_are_replayed(replay, receiver, database):
    replay("node", Path(__file__).with_name("library") / "with_pg.cjs", DATABASE_URL=database)
    assert receiver.count("/notify") == 1, "a replayed result identifies the same effect"
    assert "command: 'INSERT'" in receiver.bodies("/seen")[1]
