"""An omitted starting deadline covers the catch-up window, except in a definition that is older than that rule."""

import random

import pytest
from msgspec.structs import replace

from sidecar.core import commands as c
from sidecar.core.coordination.requests import fingerprint_of
from sidecar.core.jobs.specification import DAY_MS, HOUR_MS
from sidecar.core.kernel.results import Reason
from tests.core.job_world import WHO
from tests.core.jobs.test_definitions import OLD, Code


class Author(Code):
    """Sends definitions as the services build them, from a file or from code."""

    def __init__(self, way, level=6):
        super().__init__(level=level)
        self.way = way

    def command(self, way=None, session=None, **options):
        spec = replace(OLD, **{"catch_up_window_ms": DAY_MS, **options})
        omits = self.machine.level >= 7 and "starting_deadline_ms" not in options
        if omits:
            spec = replace(spec, starting_deadline_ms=spec.default_deadline_ms)
        fields = {"tenant": "t", "name": "d", "spec": spec, "omits_deadline": omits}
        way = way or self.way
        if way == "file":
            return c.ApplyJobs(jobs=(c.JobDefinition(**fields),), actor="ann")
        return c.DefineJob(**fields, session=session or self.session, replaces=way == "replace")

    def write(self, way=None, **options):
        """Return the job's revision and its deadline in hours."""
        (applied,) = self.do(self.command(way, **options)).jobs
        return applied.revision, self.spec.starting_deadline_ms // HOUR_MS


@pytest.fixture(params=["file", "code", "replace"])
def way(request):
    return request.param


def upgraded(way):
    author = Author(way)
    assert author.write() == (1, 1)
    author.upgrade(7)
    return author


@pytest.mark.gate
def test_old_definition_keeps_its_hour_until_it_changes(way):
    author = upgraded(way)
    settled_ms = author.machine.job("t", "d").settled_ms
    assert author.write() == author.write("file", starting_deadline_ms=HOUR_MS) == author.write("replace") == (1, 1)
    author.restore()
    assert author.write() == (1, 1)
    assert author.write(owner="b") == author.write(owner="b") == (2, 24)
    assert author.write(catch_up_window_ms=2 * HOUR_MS) == (3, 2)
    assert author.write(catch_up_window_ms=0) == (4, 1)
    assert author.write(catch_up_window_ms=31 * DAY_MS) == (5, 31 * 24)
    assert author.machine.job("t", "d").settled_ms == settled_ms


@pytest.mark.gate
def test_removing_a_chosen_hour_is_a_change(way):
    author = Author(way, level=7)
    assert author.write(starting_deadline_ms=HOUR_MS) == (1, 1)
    author.restore()
    assert author.write(starting_deadline_ms=HOUR_MS) == (1, 1)
    assert author.write() == author.write() == (2, 24)


def test_advised_deadline_can_be_removed_again(way):
    author = upgraded(way)
    assert author.write(starting_deadline_ms=DAY_MS) == author.write() == (2, 24)


@pytest.mark.parametrize(("level", "expected"), [(6, (3, 1)), (7, (4, 24))])
def test_rollback_restores_whether_the_hour_was_chosen(level, expected):
    author = Author("file", level)
    author.write(starting_deadline_ms=HOUR_MS)
    author.upgrade(7)
    author.write(owner="b")
    author.do(c.RollbackJob(tenant="t", name="d", to_revision=1, **WHO))
    assert author.spec.starting_deadline_ms == HOUR_MS
    assert author.write() == expected


@pytest.mark.gate
@pytest.mark.parametrize("seed", range(4))
def test_restarts_during_a_deploy_change_nothing(seed):
    rng = random.Random(seed)
    author = upgraded("replace" if seed % 2 else "code")
    author.write(owner="b")
    for _ in range(6):
        session = author.join()
        assert author.write(session=session, owner=rng.choice(["old", "b"])) == (2, 24)
        if rng.random() < 0.5:
            author.leave(session)


@pytest.mark.parametrize("level", [6, 7])
def test_new_default_does_not_recreate_a_deleted_job(level):
    author = Author("code", level)
    author.write()
    author.delete()
    author.upgrade(7)
    assert author.do(author.command()).reason is Reason.JOB_DELETED
    assert author.write(owner="b") == (1, 24)


def test_default_does_not_overwrite_an_operators_deadline():
    author = upgraded("code")
    assert author.write("file", starting_deadline_ms=2 * DAY_MS) == author.write() == (2, 48)
    assert author.write(owner="b") == (3, 48)
    assert author.write(catch_up_window_ms=0) == (4, 48)
    assert author.write(starting_deadline_ms=3 * HOUR_MS) == (5, 3)


def test_retry_across_the_upgrade_is_the_same_request(way):
    author = Author(way)
    sent = [author.command()]
    author.upgrade(7)
    sent.append(author.command())
    if way == "file":
        sent = [c.ApplyFile(tenant="t", actor="ann", jobs=each) for each in sent]
    assert fingerprint_of(sent[0]) == fingerprint_of(sent[1])
