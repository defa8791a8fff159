"""Alerts in a real Alertmanager. The leader's task runs in virtual time, and sends through the real HTTP client."""

import asyncio
import base64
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


def firing(port, **headers):
    with closing(HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
        connection.request("GET", "/api/v2/alerts", headers=headers)
        alerts = json.load(connection.getresponse())
    return {each["labels"].get("job_name") or each["labels"]["alertname"]: each for each in alerts}


def test_alerts_fire_survive_restart_and_resolve():
    (port,) = free_ports(1)
    url = f"http://127.0.0.1:{port}/api/v2/alerts"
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
        assert alert["generatorURL"].startswith("https://tenure.test/#/occurrence/t/j0/")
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
        (message,) = render_test(url, "t", "", "", Sender(world.wall_ms()))
        assert not world.answer(message).error and list(firing(port)) == ["TenureTest"]
    assert world.delivered == world.tried


def test_alerts_follow_jobs_although_clocks_differ():
    (port,) = free_ports(1)
    url = f"http://127.0.0.1:{port}/api/v2/alerts"
    with servers.alertmanager(port):
        for ahead_s in (-600, -2, 0, 2, 120, 600):
            world = Notifying(epoch_ms=int(time.time() + ahead_s) * 1_000)
            world.answer = lambda message, world=world: asyncio.run(Webhooks([url], None, world, {}).attempt(message))
            world.define(name := f"j{ahead_s}", on_failure=url)
            for errors in (["down"], [""], ["down"], ["", "down"], ["", "down", ""], ["down", ""], ["down"], [""]):
                for error in errors:
                    world.end(name, error)
                world.run(3)
                assert list(firing(port)) == [name] * bool(errors[-1]), (ahead_s, errors)
            assert world.delivered == world.tried


def test_basic_authentication_uses_the_key_file(tmp_path):
    (port,) = free_ports(1)
    url = f"http://127.0.0.1:{port}/api/v2/alerts"
    file = tmp_path / "key"
    login = "ann:s3cret: p@ss/é"
    world = Notifying()
    (message,) = render_test(url, "t", "", "", Sender(world.wall_ms()))

    def error_with(line):
        file.write_text(line, encoding="utf-8")
        return asyncio.run(Webhooks([url], file, world, {}).attempt(message)).error

    users = "basic_auth_users: {ann: $2b$04$CCho8Gc9Cumc4JSdi5GxMOWDWaAws6hJ5ZAYCKXIxXcxK1M5htuoy}"
    with servers.alertmanager(port, users):
        rejected = "the answer was 401 Unauthorized: check the credentials for this URL in the file hooks_key"
        assert error_with(f"Basic ann:wrong {url}") == error_with(f"Basic {login} {url}/other") == rejected
        assert not error_with(f"Basic {login} http://127.0.0.1:{port}\r\n")
        assert list(firing(port, Authorization=f"Basic {base64.b64encode(login.encode()).decode()}")) == ["TenureTest"]
