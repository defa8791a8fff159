"""A budget holds a job back, as a receiver of webhooks sees it."""

import json
from datetime import UTC, datetime

from tests.services.test_budgets import set_budget
from tests.services.translate.webhook_server import hooked, status_warnings
from tests.services.work import apply, assigned, complete, definition, explain, trigger, worker
from tests.support.waiting import eventually

DOLLAR = 1_000_000


def zone_far_from_midnight():
    """Return a zone whose month cannot end during a test. A job is not held if the next window is about to start."""
    return "UTC" if datetime.now(UTC).hour < 23 else "Asia/Tokyo"


async def spend(agent, number, dollars):
    end = complete(await assigned(agent, number))
    end["complete_run"].spent.usd_micros = dollars * DOLLAR
    await agent.do(number + 1, **end)


async def test_budget_and_job_notify_each_state_change_once():
    async with hooked() as (stubs, server, address):
        url = f"{address}/tenure"
        zone = zone_far_from_midnight()
        await set_budget(stubs, amount=10 * DOLLAR, notify=url, zone=zone)
        job = definition("report", budget="b", estimated_cost_micros=DOLLAR, on_missed=url, on_recovery=url)
        await apply(stubs, job)

        def types():
            return [json.loads(body)["type"] for _, _, body in server.requests]

        async with worker(stubs, ["report"]) as agent:
            await trigger(stubs, "report")
            await spend(agent, 1, 8)
            await eventually(lambda: types() == ["budget.warning"])
            for number in range(3):
                await trigger(stubs, "report", payload=b"%d" % number)
            await eventually(lambda: len(types()) == 3)
            await set_budget(stubs, amount=1_000 * DOLLAR, notify=url, zone=zone)
            await spend(agent, 2, 1)
            await eventually(lambda: "job.recovered" in types() and "budget.recovered" in types())
        assert sorted(types()) == [
            "budget.exhausted",
            "budget.recovered",
            "budget.warning",
            "job.held",
            "job.recovered",
        ]
        held = json.loads(server.requests[types().index("job.held")][2])["data"]
        assert held["job"] == "report" and held["reason"].startswith("budget: b has $2 left of $10")


async def test_undelivered_notification_names_its_budget():
    async with hooked() as (stubs, _, address):
        await set_budget(stubs, amount=10 * DOLLAR, notify=f"{address}/not-allowed", zone=zone_far_from_midnight())
        await apply(stubs, definition("report", budget="b", estimated_cost_micros=DOLLAR), definition("other"))
        async with worker(stubs, ["report"]) as agent:
            await trigger(stubs, "report")
            await spend(agent, 1, 8)

        async def is_listed():
            return "(budget default/b, warning)" in (await explain(stubs, "report")).explanation

        await eventually(is_listed)
        assert "(budget default/b, warning)" in await status_warnings(stubs)
        assert "notification" not in (await explain(stubs, "other")).explanation
