"""Metrics of jobs, and the rules and the board that use them. `make test-alerts` tries the rules themselves."""

from __future__ import annotations

import asyncio
import re
import sys
import tempfile
from pathlib import Path
from subprocess import PIPE

import pytest
import tenure
import yaml
from prometheus_client.parser import text_string_to_metric_families
from tenure.v1 import budget_pb2, budget_pb2_grpc, job_pb2, job_pb2_grpc

from sidecar.core.commands import Limits
from sidecar.core.machine import Machine
from sidecar.observability.metrics import Metrics
from sidecar.server.budget_metrics import BudgetMetrics
from sidecar.server.election_metrics import ElectionMetrics
from sidecar.server.job_metrics import JobMetrics
from sidecar.server.limit_metrics import LimitMetrics
from sidecar.server.outcome_metrics import OutcomeMetrics
from tests.services.work import definition
from tests.support.sidecars import ROOT, Process, all_ready, one, three
from tests.support.waiting import eventually

RULES = ROOT / "deploy/alerts/tenure.rules.yaml"
BOARD = ROOT / "deploy/grafana/tenure.json"


def of_jobs(node: Process) -> dict[tuple[str, str, str, str], float]:
    """By name, job, owner and outcome: every series that names a job."""
    samples = [each for family in text_string_to_metric_families(node.get("metrics")[1]) for each in family.samples]
    return {
        (each.name, each.labels["job_name"], each.labels["owner"], each.labels.get("outcome", "")): each.value
        for each in samples
        if "job_name" in each.labels
    }


def leader(nodes: list[Process]) -> Process | None:
    return next((node for node in nodes if "tenure_raft_is_leader 1.0" in node.get("metrics")[1]), None)


@pytest.mark.process
async def test_all_nodes_export_same_job_metrics_across_failover() -> None:
    with tempfile.TemporaryDirectory(prefix="t-") as folder:
        nodes = list(three(Path(folder), metrics_jobs_max=1).values())
        try:
            for node in nodes:
                node.start()
            await all_ready(nodes)
            await measured(nodes)
        finally:
            for node in nodes:
                node.kill()


async def measured(nodes: list[Process]) -> None:
    first = nodes[0]
    missed = ("tenure_job_due_times_total", "invoice", "billing", "missed")
    succeeded = (*missed[:-1], "succeeded")
    job = definition("invoice", owner="billing")
    async with first.channel() as channel, tenure.connect(f"unix:{first.socket}") as client:
        stub = job_pb2_grpc.JobServiceStub(channel)
        for each in (job, definition("beyond", owner="billing")):
            await stub.ApplyJobs(job_pb2.ApplyJobsRequest(jobs=[each], actor="ann"), timeout=10)
        await eventually(lambda: all(missed in of_jobs(node) for node in nodes))
        assert of_jobs(first)[missed] == of_jobs(first)[succeeded] == 0
        assert of_jobs(first)["tenure_job_workers", "invoice", "billing", ""] == 0
        await eventually(lambda: ("tenure_job_info", "", "", "") in of_jobs(first))
        assert "tenure_jobs_without_series 1.0" in first.get("metrics")[1]

        ran: list[str] = []
        client.job("invoice")(lambda run: ran.append(run.run_id))
        trigger = job_pb2.TriggerJobRequest(tenant="default", name="invoice", actor="ann", reason="test")
        working = asyncio.create_task(client.work())
        await stub.TriggerJob(trigger, timeout=10)
        await eventually(lambda: all(of_jobs(node)[succeeded] == 1 for node in nodes))
        working.cancel()
        await asyncio.gather(working, return_exceptions=True)
    await eventually(lambda: len({tuple(sorted(of_jobs(node).items())) for node in nodes}) == 1)
    before = of_jobs(first)
    old = leader(nodes)
    assert old is not None and before["tenure_job_last_success_timestamp_seconds", "invoice", "billing", ""] > 0
    old.kill()
    rest = [node for node in nodes if node is not old]
    await eventually(lambda: leader(rest) is not None)
    assert of_jobs(rest[0]) == of_jobs(rest[1]) == before


@pytest.mark.process
async def test_alert_commands_find_jobs_beyond_the_cap() -> None:
    with tempfile.TemporaryDirectory(prefix="t-") as folder:
        node = one(Path(folder), metrics_jobs_max=0)
        try:
            node.start()
            await node.ready()
            await find_unnamed_jobs(node)
        finally:
            node.kill()


async def find_unnamed_jobs(node: Process) -> None:
    async def follow(command: str) -> str:
        arguments = (*command.split()[1:], "--address", f"unix:{node.socket}")
        process = await asyncio.create_subprocess_exec(
            Path(sys.executable).with_name("tenure"), *arguments, stdout=PIPE
        )
        output, _ = await process.communicate()
        assert not process.returncode
        return output.decode()

    async def follow_alert(name: str) -> str:
        command = re.findall(rf"alert: {name}\n.*?{{{{- else }}}}(.*?){{{{ end", RULES.read_text(), re.S)[0]
        return await follow(
            command.replace("{{ $labels.tenant }}", "default").replace("{{ $labels.outcome }}", "failed")
        )

    jobs = [definition("broken", retry={"attempts_max": 1}), definition("silent", budget="models"), definition("alone")]
    async with node.channel() as channel, tenure.connect(f"unix:{node.socket}") as client:
        cap = {"unit": "BUDGET_UNIT_TOKENS", "window": "BUDGET_WINDOW_DAY", "amount": 1_000}
        budget = budget_pb2.SetBudgetRequest(tenant="default", name="models", spec={"caps": [cap]}, actor="ann")
        await budget_pb2_grpc.BudgetServiceStub(channel).SetBudget(budget, timeout=10)
        stub = job_pb2_grpc.JobServiceStub(channel)
        await stub.ApplyJobs(job_pb2.ApplyJobsRequest(jobs=jobs, actor="ann"), timeout=10)
        client.job("broken")(lambda run: 1 / 0)
        client.job("silent")(lambda run: None)
        working = asyncio.create_task(client.work())
        for name in ("alone", "broken", "silent", "silent", "silent"):
            trigger = job_pb2.TriggerJobRequest(tenant="default", name=name, payload=b"{}", actor="ann", reason="test")
            await stub.TriggerJob(trigger, timeout=10)
        await eventually(lambda: ("tenure_job_last_failure_timestamp_seconds", "", "", "failed") in of_jobs(node))
        await eventually(lambda: of_jobs(node).get(("tenure_job_unreported_runs", "", "", "")) == 3)
        working.cancel()
        await asyncio.gather(working, return_exceptions=True)
    assert of_jobs(node)["tenure_job_waiting_since_timestamp_seconds", "", "", ""] > 0
    assert "broken" in await follow_alert("TenureJobFailed")
    assert "alone" in await follow_alert("TenureJobLate")
    assert re.search(r'"unreported": "?3', await follow_alert("TenureCostNotReported"))


def test_rules_and_grafana_dashboard_use_existing_metrics() -> None:
    registry = Metrics().registry
    JobMetrics(registry, lambda: Machine(Limits()), jobs_max=1)
    OutcomeMetrics(registry, Machine, jobs_max=1, since_ms=0)
    ElectionMetrics(registry, Machine)
    LimitMetrics(registry, Machine)
    list(BudgetMetrics(registry, Machine, lambda: 0, jobs_max=1).scan())
    exported = {family.name for family in registry.collect()}
    named = re.findall(r"\b(tenure_[a-z_]+?)(?:_total|_bucket)?\b", RULES.read_text() + BOARD.read_text())
    assert named and exported >= set(named)


def test_each_alert_has_runbook_section_and_first_command() -> None:
    groups = yaml.safe_load(RULES.read_text())["groups"]
    alerts = {rule["alert"]: rule["annotations"] for group in groups for rule in group["rules"] if "alert" in rule}
    sections = re.findall(
        r"^### (Tenure\w+)\n\n((?:[^#\n].*\n)+)", (ROOT / "docs/operate/runbook-jobs.md").read_text(), re.M
    )
    assert len(alerts) > 10 and [name for name, _ in sections] == list(alerts)
    for name, text in sections:
        assert re.search(r"`tenure [^`]+`|\]\(.+\)", text), f"{name} has neither a command nor a link to a procedure"
        assert alerts[name]["runbook_url"] == f"http://127.0.0.1:8322/#/runbook/{name}" and alerts[name]["next"]
