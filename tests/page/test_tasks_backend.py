"""The task app's backend gets edits as a model writes them. tests/page has the app in a browser."""

import json
import runpy
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
import tenure
from fastapi import HTTPException

from tests.support.sidecars import ROOT, running
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

TASK = {"prompt": "tea", "time": "09:00", "zone": "Asia/Tokyo", "email": True}


@pytest.fixture
async def app(tmp_path, monkeypatch):
    async with running(tmp_path) as node:
        monkeypatch.setenv("TENURE_ADDRESS", node.address)
        monkeypatch.setenv("OPERATOR_TOKEN", "")
        names = runpy.run_path(ROOT / "examples/tasks/backend.py")
        async with names["backend"].lifespan():
            yield names


async def create(app, **fields):
    reply = await app["create"]("ann", "task:ann:1", app["Task"](**TASK | fields))
    (job,) = await app["jobs_of"]("ann")
    return job, reply["warnings"]


async def test_edit_drops_blanks_and_returns_warnings(app):
    job, warnings = await create(app)
    assert warnings == []
    for blank in (None, "", " ", "null", "None", 0, False, {}, []):
        await app["edit"]("ann", job, {"prompt": blank, "time": blank, "zone": blank, "email": None})
    assert (await app["backend"].get_job(job)).revision == 1
    with pytest.raises(HTTPException, match="timezone"):
        await app["edit"]("ann", job, {"timezone": "UTC"})

    reply = await app["edit"]("ann", job, {"zone": "EST", "email": False})
    assert "America/New_York has summer time" in reply["warnings"][0]
    payload = json.loads((await app["backend"].get_job(job)).options["payload"])
    assert payload == TASK | {"zone": "EST", "email": False, "customer": "ann"}


async def test_repeated_create_overwrites_nothing(app):
    app["create"].__globals__["TASKS_MAX"] = 1
    job, _ = await create(app)
    await app["pause_or_resume"](job, False)
    assert await create(app) == (job, [])
    with pytest.raises(HTTPException, match="earlier try has added a task"):
        await create(app, prompt="rice")
    task = await app["describe_task"](job)
    assert (task["prompt"], task["enabled"]) == ("tea", False)


async def test_error_after_a_write_is_no_failure(app, monkeypatch):
    async def lose_cluster(job):
        raise tenure.Unavailable("no leader")

    monkeypatch.setattr(app["backend"], "get_job", lose_cluster)
    with pytest.raises(tenure.Unavailable) as raised:
        await create(app)
    response = app["explain_error"](SimpleNamespace(url=SimpleNamespace(path="/")), raised.value)
    assert await app["jobs_of"]("ann") == ["task:ann:1"]
    assert (response.status_code, b"outcome is unknown" in response.body) == (503, True)


async def test_edit_warns_if_a_queued_run_misses_it(app):
    job, _ = await create(app)
    await app["run_now"](job, "click")
    assert "cancel and run again" in str(await app["edit"]("ann", job, {"prompt": "rice"}))


async def test_moved_reminder_cancels_its_old_occurrence(app):
    job, warnings = await create(app, time=f"{datetime.now(UTC) - timedelta(minutes=1):%Y-%m-%d %H:%M}", zone="UTC")
    assert warnings == ["That time has passed."]
    await eventually(lambda: app["backend"].occurrences(job))
    for changes, state in (({"prompt": "rice"}, "pending"), ({"time": "2041-03-15 09:00"}, "cancelled")):
        reply = await app["edit"]("ann", job, changes)
        assert "cancel and run again" not in str(reply)
        assert [each.state for each in await app["backend"].occurrences(job)] == [state]
