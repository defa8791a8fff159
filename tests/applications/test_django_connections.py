"""Runs and terms return Django's connections. django_replica.py has the handlers, and Postgres does the counting."""

import uuid
from pathlib import Path

import psycopg
import pytest
import tenure

from tests.applications.replicas import TIMEOUT_S
from tests.support.waiting import wait_until

WAYS = ["sensitive", "plain", "threads", "own_pool", "bridged", "wrapper", "step_and_lookup"]
TABLE = "create table django_content_type as select id, 'a' app_label, 'b' model from generate_series(1, 3) id"
UNPOOLED = """select from pg_stat_activity
    where datname = current_database() and application_name in ('default', 'persistent')"""


class Application:
    def __init__(self, client, database):
        self.prefix = f"django-{uuid.uuid4().hex[:8]}"
        self.client = client
        self.database = database

    def trigger(self, job):
        name = f"{self.prefix}-{job}"
        wait_until(lambda: any(each.name == name for each in self.client.list_jobs()), TIMEOUT_S, name)
        return self.client.trigger_job(name, payload={})

    def run(self, *jobs):
        return [self.client.wait_for_result(each) for each in list(map(self.trigger, jobs))]

    def assert_all_returned(self, after):
        with psycopg.connect(self.database, autocommit=True) as connection:
            wait_until(lambda: not connection.execute(UNPOOLED).rowcount, what=f"no connection after {after}")
        wait_until(lambda: self.run("borrowed") == [0], what=f"a full pool after {after}")


@pytest.fixture
def app(replicas, address, database):
    with psycopg.connect(database) as connection:
        connection.execute(TABLE)
    with tenure.connect_sync(address) as client:
        application = Application(client, database)
        replica = replicas.python(
            Path(__file__).with_name("django_replica.py"), application.prefix, DATABASE_URL=database
        )
        yield application
    assert "could not clean up" not in replica.output


def test_every_way_to_query_returns_its_connections(app):
    for job in [*WAYS, "forking"]:
        app.run(job)
        app.assert_all_returned(job)
    app.run(*["sensitive", "plain", "threads", "own_pool"] * 4)
    app.assert_all_returned("concurrent runs")


def test_failed_and_cancelled_runs_return_connections(app, receiver):
    app.run("unconfigured")
    for job in ("failing", "failing_async"):
        with pytest.raises(tenure.OccurrenceFailed, match="ValueError"):
            app.run(job)
        app.assert_all_returned(job)
    receiver.block("/pause")
    app.trigger("timed_out")
    receiver.wait_for("/cancelled")
    receiver.release("/pause")
    receiver.wait_for("/same")
    app.assert_all_returned("a timeout")


def test_terms_and_every_replica_calls_return_connections(app, receiver):
    for job, calls in (("everywhere", 1), ("everywhere_async", 2), ("lead", 4)):
        app.run(job)
        receiver.wait_for("/called", calls)
        app.assert_all_returned(job)


def test_connection_in_use_survives_other_runs(app, receiver):
    app.run("plain")
    for number, job in enumerate(("iterating", "leftover", "atomic", "request", "outsider"), 1):
        receiver.block("/pause")
        occurrence = app.trigger(job)
        receiver.wait_for("/pause", number)
        app.run("sensitive")
        receiver.release("/pause")
        app.client.wait_for_result(occurrence)
        receiver.wait_for("/same", number)
        if job not in ("request", "outsider"):  # Their connections belong to no run.
            app.assert_all_returned(job)


def test_abandoned_atomic_block_does_not_swallow_later_writes(app):
    assert app.run("abandoning") + app.run("abandoning") == [1, 1]


@pytest.mark.parametrize("holder", ["lingering", "outsider"])
def test_first_attempt_after_database_restart_succeeds(app, receiver, postgres, holder):
    app.run("plain")
    receiver.block("/pause")
    app.trigger(holder)  # It keeps the connections of the shared thread open.
    receiver.wait_for("/pause")
    app.run("threads")
    postgres.restart()
    assert app.run("sensitive", "threads", "plain") == [None] * 3


def test_anyio_threads_return_connections_and_recover(app, postgres):
    for job in ("tools", "anyio_calls"):
        app.run(job)
        app.assert_all_returned(job)
    postgres.restart()
    for job in ("tools", "anyio_calls", "anyio_transaction"):
        app.run(job)
        app.assert_all_returned(f"a restart and {job}")
