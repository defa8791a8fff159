"""``tenure webhook test`` against a real sidecar, which reaches its receivers on loopback."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from sidecar.cli.app import run
from tests.client.jobs.test_tracing import uses_all
from tests.duties.test_webhooks import OLD, Receiver, Serve, answer_of
from tests.duties.test_webhooks import serve as serve
from tests.services.translate.test_webhooks import verified
from tests.support import sidecars
from tests.support.waiting import wait_until

pytestmark = pytest.mark.process

Tenure = Callable[..., tuple[int, str]]


class World:
    def __init__(self, serve: Serve) -> None:
        self.good = Receiver()
        self.good_url = f"http://127.0.0.1:{serve(self.good)}"
        self.bad_url = f"http://127.0.0.1:{serve(Receiver(answer_of('503 x', 'Retry-After: 20', body='internal')))}"
        self.mute_url = f"http://127.0.0.1:{serve(Receiver(b''))}"


@pytest.fixture
def world(serve: Serve) -> World:
    return World(serve)


@pytest.fixture
def tenure(world: World, tmp_path: Path, capsys: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[Tenure]:
    (tmp_path / "key").write_text(OLD)
    allowed = f"{world.good_url}/in,{world.bad_url},{world.mute_url}"
    node = sidecars.one(tmp_path, hooks_allowed=allowed, hooks_key=tmp_path / "key")

    def call(line: str, token: str = "") -> tuple[int, str]:
        monkeypatch.setenv("TENURE_TOKEN", token)
        status = run([*line.split(), "--address", node.address, "--timeout", "30s"])
        return status, "".join(capsys.readouterr())

    node.start()
    try:
        asyncio.run(node.ready())
        asyncio.run(uses_all(node))
        yield call
    finally:
        node.kill()
    assert "s3cret" not in "".join(node.lines())


def test_webhook_test_command_reports_each_delivery_outcome(tenure: Tenure, world: World, tmp_path: Path) -> None:
    good = world.good_url
    bad = world.bad_url
    mute = world.mute_url
    assert tenure(f"webhook test {good}/in/s3cret") == (0, f"{good}: accepted\n")
    ((_, headers, body),) = world.good.requests
    assert verified(headers, body, OLD) and "test" in json.loads(body)["type"]
    for line, status, text in (
        (f"{good}/s3cret", 1, "failed: not sent: the setting hooks_allowed does not cover"),
        (bad, 1, "failed: the answer was 503 Service Unavailable; try again in 20"),
        (mute, 3, "may have arrived: the connection was closed"),
        ("", 1, "tenant default has no webhooks"),
        ("nothing", 1, "JOB_NOT_FOUND"),
        ("ftp://x", 2, "not an http or https URL"),
        ("j --fleet", 2, "either --fleet"),
    ):
        found = tenure(f"webhook test {line}")
        assert found[0] == status and text in found[1] and "s3cret" not in found[1], found
    assert len(world.good.requests) == 1

    # A job has its own targets and the defaults, and each gets one message.
    own = {"on_failure": f"{good}/in/s3cret", "on_recovery": f"{good}/in/s3cret", "approval": {"notify": "j"}}
    job = {"name": "j", "owner": "a", "runbook_url": "https://r.test", "schedule": "manual", **own}
    (tmp_path / "j.yaml").write_text(json.dumps({"jobs": [job]}))
    applied = tenure(f"job apply -f {tmp_path}/j.yaml --reason test")
    assert applied[0] == 0, applied
    assert tenure(f"tenant hooks * --on-missed {bad}/s3cret --on-failure {mute} --reason test")[0] == 0
    status, output = tenure("webhook test j")
    first, second, third = output.splitlines()
    assert status == 1 and first == f"{good} (on_failure, on_recovery): accepted" and len(world.good.requests) == 2
    assert second.startswith(f"{bad} (on_missed): failed") and second.endswith("response: internal")
    assert third == "job j (approval.notify): skipped, because a test does not trigger jobs"
    outcomes = [each["outcome_text"] for each in json.loads(tenure("webhook test --fleet --json")[1])["results"]]
    assert outcomes == ["unknown", "failed"]

    # The operator of one tenant reads neither the fleet's URLs nor a receiver's response.
    operator, agent = (
        re.findall(r"tenure_\S+", tenure(f"auth token create {role} --role {role} --reason test")[1])[0]
        for role in ("operator", "agent")
    )
    status, output = tenure("webhook test j --json --reason drill", operator)
    assert status == 1 and "503" in output and "internal" not in output and "s3cret" not in output
    assert "NOT_ALLOWED" in tenure("webhook test --fleet", operator)[1]
    assert "NOT_ALLOWED" in tenure("webhook test j", agent)[1]
    wait_until(lambda: "drill" in tenure("audit --json", operator)[1])
    assert "s3cret" not in tenure("audit --json")[1]

    # A pager's test alert is resolved at once.
    assert tenure(f"webhook test {good}/in#format=pagerduty&routing_key={'s3cret':x<32}") == (0, f"{good}: accepted\n")
    assert [json.loads(body)["event_action"] for *_, body in world.good.requests[-2:]] == ["trigger", "resolve"]
