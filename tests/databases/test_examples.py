"""The example of each system, started as its first lines say."""

import os
import subprocess
import sys
from pathlib import Path

import psycopg
import pytest
from tenure import postgres

from tests.support.waiting import wait_until


@pytest.fixture
def example(tmp_path):
    def run(name, begins, **environment):
        """Its output, once two different lines have this beginning."""
        program = Path(__file__).parents[2] / f"examples/{name}_agent.py"
        out = tmp_path / "out"

        def has_worked():
            assert process.poll() is None
            return len({line for line in out.read_text().splitlines() if line.startswith(begins)}) >= 2

        command = [sys.executable, program]
        with out.open("w") as file, subprocess.Popen(command, env=os.environ | environment, stdout=file) as process:
            try:
                wait_until(has_worked, 180)
            finally:
                process.terminate()
        assert process.returncode == 0
        return out.read_text()

    return run


def test_postgres_example_runs_on_existing_schema(example, database):
    with psycopg.connect(database) as connection:
        connection.execute(postgres.sql())
        connection.execute("insert into tenure.fence values ('default/example-report', 1e9)")
    assert "all is well" in example("postgres", "mail example-report-", DATABASE_URL=database)


def test_redis_example_rejects_stale_holder(example, redis_url):
    assert example("redis", "report ", REDIS_URL=redis_url).startswith("rejected: a newer holder")


def test_temporal_example_publishes_with_token(example, temporal_address):
    assert "published with token" in example("temporal", "report of ", TEMPORAL_ADDRESS=temporal_address)
