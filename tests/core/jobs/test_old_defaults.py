"""The longest backoff and the catch-up window follow other options, except in a definition from before that rule."""

import pytest
from msgspec.structs import replace
from tenure._api.jobs.options import job_spec

from sidecar.core import commands as c
from sidecar.core.coordination.requests import fingerprint_of
from sidecar.core.jobs.specification import HOUR_MS
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.results import Reason
from sidecar.services.translate.job_specs import list_omitted, spec_of
from tests.core.jobs.test_definitions import Code

JOB = {"owner": "a", "runbook_url": "https://a.example", "schedule": "@daily", "retry_initial": "10m"}
JOB |= {"misfire_policy": "all", "catch_up_max": 7}
OLD = (1, 1, 1)
NEW = (10, 168, 168)


class Author(Code):
    """Sends definitions as the services build them, from a file or from code."""

    def __init__(self, way, level=9):
        super().__init__(level=level)
        self.way = way

    def command(self, way=None, **options):
        message = job_spec(JOB | options)
        if self.machine.level < Feature.TRUE_TIMES:  # The services of release 0.9.0 filled in fixed defaults.
            message.retry.max_ms = message.retry.max_ms or 60_000
            message.catch_up_window_ms = message.catch_up_window_ms or HOUR_MS
        fields = {"tenant": "t", "name": "d", "spec": spec_of(message, ""), **list_omitted(message)}
        way = way or self.way
        if way == "file":
            return c.ApplyJobs(jobs=(c.JobDefinition(**fields),), actor="ann")
        return c.DefineJob(**fields, session=self.session, replaces=way == "replace")

    def write(self, way=None, **options):
        """Return the job's revision, its longest backoff in minutes, and its window and deadline in hours."""
        (applied,) = self.do(self.command(way, **options)).jobs
        spec = self.spec
        hours = (spec.catch_up_window_ms // HOUR_MS, spec.starting_deadline_ms // HOUR_MS)
        return applied.revision, (spec.retry.max_ms // 60_000, *hours)


@pytest.fixture(params=["file", "code", "replace"])
def way(request):
    return request.param


@pytest.mark.gate
@pytest.mark.parametrize(
    ("options", "old", "new"), [({}, OLD, NEW), ({"catch_up_window": "2d"}, (1, 48, 48), (10, 48, 48))]
)
def test_old_definition_keeps_its_defaults_until_it_changes(way, options, old, new):
    author = Author(way)
    assert author.write(**options) == (1, old)
    author.upgrade(10)
    assert author.write(**options) == author.write("file", **options) == (1, old)
    assert author.write(owner="b", **options) == author.write(owner="b", **options) == (2, new)


@pytest.mark.gate
def test_removing_a_chosen_window_is_a_change(way):
    author = Author(way, level=10)
    assert author.write(catch_up_window="1h") == (1, (10, 1, 1))
    assert author.write() == author.write() == (2, NEW)


def test_new_defaults_do_not_recreate_a_deleted_job():
    author = Author("code")
    author.write()
    author.delete()
    author.upgrade(10)
    assert author.do(author.command()).reason is Reason.JOB_DELETED
    assert author.write(owner="b") == (1, NEW)


def test_defaults_do_not_overwrite_an_operators_values():
    author = Author("code")
    author.write()
    author.write("file", retry_max="30m", catch_up_window="2d")
    author.upgrade(10)
    assert author.write(owner="b") == (3, (30, 48, 48))
    assert author.write(retry_initial="1h") == (4, (60, 48, 48))


def test_retry_across_the_upgrade_is_the_same_request(way):
    author = Author(way)
    before = author.command()
    author.upgrade(10)
    assert fingerprint_of(author.command()) == fingerprint_of(before)


def test_edit_that_resets_both_gets_the_new_defaults():
    author = Author("file")
    author.write()
    author.upgrade(10)
    (definition,) = author.command().jobs
    author.do(c.ApplyJobs(jobs=(replace(definition, is_edit=True),), actor="ann"))
    assert author.write() == (2, NEW)
