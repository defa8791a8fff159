"""Commands and the Python client with more rows than fit on a page."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest
import tenure
from tenure.v1 import budget_pb2, budget_pb2_grpc, job_pb2, limit_pb2, limit_pb2_grpc

from sidecar.core import commands
from sidecar.core.kernel.levels import LEVEL
from sidecar.dev.jobs import Jobs
from sidecar.services import approvals
from sidecar.services.calls import pages
from sidecar.services.overview import operations
from sidecar.services.translate import budget_views
from tests.cli.agent import agent
from tests.cli.console import Console
from tests.services.api import DEADLINE_S
from tests.services.cluster import Cluster
from tests.services.conftest import cluster
from tests.services.overview.reading import overview
from tests.services.test_actions import asking
from tests.services.test_budgets import set_budget
from tests.services.work import BY, apply, assigned, definition, machine, propose_all, trigger, worker
from tests.support import sidecars
from tests.support.waiting import eventually

__all__ = ["cluster"]


async def run(cluster: Cluster, arguments: str, status: int = 0) -> str:
    console = Console(cluster[0].address, "default", Path())
    return (await asyncio.to_thread(console.tenure, arguments, status=status)).text


async def queue(cluster: Cluster, job: str, count: int, tenant: str = "default") -> None:
    await propose_all(cluster, [commands.TriggerJob(tenant=tenant, name=job, payload=b"1", **BY)] * count)


@pytest.fixture(autouse=True)
async def upgraded(cluster: Cluster) -> None:
    await eventually(lambda: machine(cluster).level == LEVEL)


@pytest.mark.process
async def test_hold_behind_5000_others_is_listed(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> None:
    await apply(cluster.stubs(), definition("newsletter"), definition("payout"))
    await queue(cluster, "newsletter", 5_000)
    await queue(cluster, "payout", 1)
    folder = tmp_path_factory.mktemp("n")
    await run(cluster, f"backup save {folder}/backup")
    new = sidecars.one(folder, cluster_id="c2")
    console = Console(new.address, "default", folder)
    names = ("node_id", "cluster_id", "peers", "data_dir", "socket")
    flags = " ".join(f"--{name.replace('_', '-')} {new.settings[name]}" for name in names)
    await asyncio.to_thread(console.paste, f"tenure backup restore {folder}/backup {flags} --insecure")
    new.start()
    try:
        await new.ready()
        for jobs in ("payout", "'*out'"):
            held = await asyncio.to_thread(console.tenure, f"job held {jobs} --json")
            assert [each["job"] for each in held.json()] == ["payout"]
        async with tenure.connect(new.address) as client:
            found = await client.occurrences("*", held_only=True)
        assert len({(each.job, each.due_wall_ms, each.sequence) for each in found}) == len(found) == 5_001
    finally:
        new.kill()


async def test_trigger_warns_of_failure_behind_empty_pages(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pages, "SCAN_MAX", 5)
    await apply(cluster.stubs(), definition("j"))
    await queue(cluster, "j", 20)
    async with agent(cluster[0].socket) as one:
        await one.fail(await one.claim("j"), "down", retryable=False)
    assert "it can repeat that occurrence's effects" in await run(cluster, "job trigger j --reason test", 1)


async def test_limit_is_reported_only_if_it_cuts(cluster: Cluster) -> None:
    await apply(cluster.stubs(), *map(definition, ("a-eu", "a-us", "b-eu", "c-eu")))
    for job in ("a-eu", "a-us", "b-eu", "c-eu"):
        await queue(cluster, job, 1)
    for command, count in (
        ("job ls", 4),
        ("job ls '*-eu'", 3),
        ("job occurrences '*-eu'", 3),
        ("job ls --all-tenants", 4),
    ):
        notice = f"there are more than {count - 1}; --limit 0 shows all"
        assert (await run(cluster, f"{command} --limit {count - 1}")).splitlines()[count:] == [notice]
        assert len(json.loads(await run(cluster, f"{command} --limit {count} --json"))) == count
        listed, _, error = (await run(cluster, f"{command} --limit {count - 1} --json")).strip().rpartition("\n")
        assert (len(json.loads(listed)), json.loads(error)) == (count - 1, {"truncated": notice})


async def ask_for_approvals(cluster: Cluster) -> None:
    """Open five requests for each of three jobs."""
    stubs = cluster.stubs(local=True)
    await apply(stubs, *map(definition, "abc"))
    async with worker(stubs, ["*"]) as one:
        await one.do(2, serve_jobs=job_pb2.ServeJobsRequest(jobs=["*"], slots=1, plain_keys=True, follows_paths=True))
        for number, job in enumerate("abc", 1):
            await trigger(stubs, job)
            await one.do(number + 2, **asking(await assigned(one, number), *"12345", arguments="{}"))


async def test_approvals_of_all_pages_are_listed(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(approvals, "LISTED_MAX", 2)
    monkeypatch.setattr(operations, "SHOWN_MAX", 4)
    await ask_for_approvals(cluster)
    listed = json.loads(await run(cluster, "approval ls --all-tenants --json"))
    assert [each["job"] for each in listed] == sorted("abc" * 5)
    ids = [each["approval_id"] for each in listed]
    assert len(set(ids)) == 15
    async with tenure.connect(cluster[0].socket) as client:
        assert [each.id for each in await client.list_approvals()] == ids
        assert [each.id for each in await client.list_approvals("b")] == ids[5:10]
    assert len(json.loads(await run(cluster, "explain c --json"))["approvals"]) == 5
    assert "pending approvals: default/a, default/b, default/c" in await run(cluster, "job export")
    assert "and 11 more: tenure approval ls --all-tenants" in await run(cluster, "status --all -o wide")


@pytest.mark.gate
async def test_fleet_kill_names_every_unacknowledged_run(cluster: Cluster) -> None:
    await apply(cluster.stubs(), *(definition(f"j{number}", "other") for number in range(60)))
    async with worker(cluster.stubs(local=True), ["*"], slots=60, tenant="other", ttl_ms=600_000) as one:
        for number in range(60):
            await queue(cluster, f"j{number}", 1, "other")
        await assigned(one, 60)
        text = await run(cluster, "kill --fleet --reason test --wait-max 1ms", 3)
    assert all(f"other/{each.run.job} {each.run.run_id}:" in text for each in one.pushed("run_assigned"))


async def test_budget_summaries_count_what_they_omit(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(operations, "SHOWN_MAX", 1)
    monkeypatch.setattr(budget_views, "UNSETTLED_SHOWN_MAX", 1)
    monkeypatch.setattr(budget_views, "UNCONFIRMED_SHOWN_MAX", 1)
    stubs = cluster.stubs(local=True)
    for tenant in ("default", "other"):
        await set_budget(stubs, tenant)
        limit = limit_pb2.SetLimitRequest(tenant=tenant, name="l", bounds={"runs_at_once": 1}, **BY)
        await limit_pb2_grpc.LimitServiceStub(stubs.channel).SetLimit(limit, timeout=DEADLINE_S)
    await apply(stubs, *(definition(job, budget="b", estimated_cost_micros=100_000) for job in "xyz"))
    async with agent(cluster[0].socket) as one:
        for job in "xyz":
            await trigger(stubs, job)
            await one.claim(job)
        await set_budget(stubs, amount=1)
        request = budget_pb2.ListBudgetsRequest(tenant="default")
        (budget,) = (
            await budget_pb2_grpc.BudgetServiceStub(stubs.channel).ListBudgets(request, timeout=DEADLINE_S)
        ).budgets
        assert (len(budget.unconfirmed), budget.unconfirmed_total) == (1, 3)
    assert "and 2 more, which are listed once these are settled" in await run(cluster, "budget show b")
    now = await overview(cluster)
    assert (len(now.budgets), now.budgets_total, len(now.shared_limits), now.shared_limits_total) == (1, 2, 1, 2)
    assert "and 1 more to check: tenure budget ls" in await run(cluster, "status --all -o wide", 1)


async def test_development_cluster_sees_all_jobs(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pages, "SIZE_DEFAULT", 2)
    await apply(cluster.stubs(), *map(definition, "abcde"))
    await run(cluster, "pause '*' --reason test --yes")
    seen = await Jobs(cluster.stubs().channel).poll()
    assert list(seen.jobs) == sorted(each.job for each in seen.switches) == list("abcde")
