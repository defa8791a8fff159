"""Alerts in a real Alertmanager. The leader's task runs in virtual time, and sends through the real HTTP client."""

import asyncio
import json
import time
from contextlib import closing
from http.client import HTTPConnection

from sidecar.core import commands as c
from sidecar.core.extensions.budgets.specification import BudgetSpec, Cap, Window
from sidecar.core.kernel.costs import Unit
from sidecar.dev.ports import free_ports
from sidecar.duties.formats import Sender, render_test
from sidecar.duties.webhooks import Webhooks
from tests.databases import servers
from tests.support.notifying import Notifying


def firing(port):
    with closing(HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
        connection.request("GET", "/api/v2/alerts")
        alerts = json.load(connection.getresponse())
    return {each["labels"].get("job_name") or each["labels"]["alertname"]: each for each in alerts}


def test_alerts_fire_survive_restart_and_resolve():
    (port,) = free_ports(1)
    url = f"http://127.0.0.1:{port}/api/v2/alerts"
    # Virtual time stays behind Alertmanager's clock, which decides whether an alert has ended.
    world = Notifying(epoch_ms=int(time.time() - 3_600) * 1_000, estimated_tokens=1)
    world.answer = lambda message: asyncio.run(Webhooks([url], None, world, {}).attempt(message))
    names = [f"j{number}" for number in range(210)]
    with servers.alertmanager(port):
        for name in names:
            world.define(name, on_failure=url)
            world.end(name, "the ledger answers 503")
            world.now_ms += 10
        world.run(2)
        alert = firing(port)["j0"]
        assert set(firing(port)) == set(names) and len(world.delivered) <= 3
        assert "the ledger answers 503" in alert["annotations"]["summary"] and alert["annotations"]["owner"] == "a"
        assert alert["generatorURL"] == "https://tenure.test/#/job/t/j0"
        world.end("j0")
        world.delete(name="j1")
        world.end("j2", "another error")
        world.run(2)
        assert set(firing(port)) == set(names[2:])
    with servers.alertmanager(port):
        assert not firing(port)
        world.run(61, 1_000)
        assert set(firing(port)) == set(names[2:])
        for name in names[2:]:
            world.end(name)
            world.now_ms += 10
        spec = BudgetSpec(caps=(Cap(Unit.TOKENS, Window.MONTH, 1),), all_jobs=True, notify=url)
        world.do(c.SetBudget(tenant="t", name="llm", spec=spec, actor="ann"))
        world.end()
        world.run(2)
        assert list(firing(port)) == ["TenureBudgetAtCap"]
        world.do(c.SetBudget(tenant="t", name="llm", spec=None, actor="ann"))
        world.run(61, 1_000)
        assert not firing(port)
        (message,) = render_test(url, "t", "", "", Sender(int(time.time()) * 1_000))
        assert not world.answer(message).error and list(firing(port)) == ["TenureTest"]
    assert world.delivered == world.tried
