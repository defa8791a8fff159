"""No list of the API is cut silently."""

from __future__ import annotations

import asyncio
import importlib
import re
from pathlib import Path

import pytest
from tenure.v1 import dedup_pb2, job_pb2, switch_pb2

from sidecar.core import commands
from sidecar.core.coordination.switches import Switch
from sidecar.core.kernel import field_bounds
from sidecar.core.machine import Machine
from sidecar.services.calls import pages
from sidecar.services.translate import switch_views
from tests.services.api import DEADLINE_S, agent, open_session, refused
from tests.services.cluster import Cluster, running_cluster
from tests.services.overview.reading import overview
from tests.services.overview.test_large import every
from tests.services.work import BY, apply, definition, machine, propose_all, wall_ms

PROTO = Path(__file__).parents[3] / "proto/tenure/v1"
LISTS = {
    name: file for file in sorted(PROTO.glob("*.proto")) for name in re.findall(r"rpc (List\w+)", file.read_text())
}
PAUSE = commands.SwitchMode.PAUSE
KILL = commands.SwitchMode.KILL


def test_every_list_has_pages_or_states_its_bound() -> None:
    assert {"ListJobs", "ListTenants"} <= LISTS.keys()
    for name, file in LISTS.items():
        messages = importlib.import_module(f"tenure.v1.{file.stem}_pb2")
        request = getattr(messages, f"{name}Request")
        response = getattr(messages, f"{name}Response")
        source = file.read_text().partition(f"message {name}Response {{")[2].partition("\n}")[0]
        paged = hasattr(request(), "page_token") and hasattr(response(), "next_page_token")
        assert paged or re.search(r"Never cut: .*at most", source), f"add pages to {name}, or state why it is never cut"


@pytest.mark.gate
async def test_agent_receives_the_default_maximum_of_switches(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    names = [f"{number:05}".ljust(field_bounds.JOB_NAME_BYTES_MAX, "x") for number in range(10_000)]
    longest = {"actor": "a" * field_bounds.ACTOR_BYTES_MAX, "reason": "r" * field_bounds.REASON_BYTES_MAX}
    assert len(names) == machine(cluster).limits.switches_max
    common = {"tenant": "default", "mode": PAUSE, "set_ms": 1, "set_wall_ms": wall_ms(), "identity": "i" * 128}
    rows = [Switch(switch=f"k{10**16 + at}", job=name, **common, **longest) for at, name in enumerate(names)]
    monkeypatch.setattr(Machine, "switches_concerning", lambda *_: rows)
    async with agent(cluster.stubs(local=True)) as one:
        received = [(each.scope, each.job, each.mode) for each in one.attached.switches.switches]
    assert received == [(switch_pb2.SWITCH_SCOPE_JOB, name, switch_pb2.SWITCH_MODE_PAUSE) for name in names]


@pytest.mark.parametrize(("kills", "mode"), [(1, PAUSE), (10, KILL)])
async def test_switches_that_do_not_fit_cover_the_tenant(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, kills: int, mode: int
) -> None:
    monkeypatch.setattr(switch_views, "SWITCH_BYTES_MAX", 200)
    names = [f"j{number}" for number in range(20)]
    stubs = cluster.stubs(local=True)
    await apply(stubs, *map(definition, names))
    modes = dict.fromkeys(names, PAUSE) | dict.fromkeys(names[-kills:], KILL)
    await propose_all(cluster, (commands.SetSwitch(tenant="default", job=job, mode=modes[job], **BY) for job in names))
    async with agent(stubs) as one:
        *listed, rest = one.attached.switches.switches
    assert listed[0].mode == KILL and all(each.scope == switch_pb2.SWITCH_SCOPE_JOB for each in listed)
    assert (rest.scope, rest.job, rest.mode) == (switch_pb2.SWITCH_SCOPE_TENANT, "", mode)
    assert rest.reason.startswith(f"{len(names) - len(listed)} job switches do not fit")


async def test_streams_share_one_list_of_switches(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    stubs = cluster.stubs(local=True)
    built = list[str]()
    concerning = Machine.switches_concerning

    def note(self: Machine, tenant: str) -> list[Switch]:
        built.append(tenant)
        return concerning(self, tenant)

    async with agent(stubs) as one, agent(stubs) as two, agent(stubs, tenant="other") as other:
        monkeypatch.setattr(Machine, "switches_concerning", note)
        await propose_all(cluster, [commands.SetSwitch(tenant="", job="", mode=PAUSE, **BY)])
        for each in (one, two, other):
            assert len((await each.push("switches")).switches) == 1
    assert sorted(built) == ["default", "other"]


async def test_long_page_of_jobs_continues_on_the_next(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sidecar.services.jobs.LISTED_MAX", 2)
    stubs = cluster.stubs(local=True)
    await apply(stubs, *map(definition, "abc"))
    for tenant in ("default", ""):
        request = job_pb2.ListJobsRequest(tenant=tenant, page_size=pages.SIZE_MAX)
        assert len((await stubs.job.ListJobs(request, timeout=DEADLINE_S)).jobs) == 2
        assert [job.name for job in await every(stubs.job.ListJobs, request, "jobs")] == ["a", "b", "c"]


@pytest.mark.gate
async def test_list_across_many_tenants_pages_and_yields(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    tenants = [f"t{number:03}".ljust(field_bounds.TENANT_BYTES_MAX - 1, "x") for number in range(100)]
    async with running_cluster(tmp_path, tenants=tuple(tenants)) as cluster:
        stubs = cluster.stubs(local=True)
        last = tenants[-1]
        await apply(stubs, *(definition("j", tenant) for tenant in tenants))
        jobs = await every(stubs.job.ListJobs, job_pb2.ListJobsRequest(page_size=30), "jobs")
        assert [job.tenant for job in jobs] == tenants
        first = await overview(cluster, page_size=60)
        rest = await overview(cluster, page_size=60, page_token=first.next_page_token)
        assert [job.tenant for job in (*first.jobs, *rest.jobs)] == tenants

        prefix = "k" * (field_bounds.KEY_BYTES_MAX - 1)
        session = await open_session(stubs, last)
        for key in (f"{prefix}1", f"{prefix}2"):
            claim = dedup_pb2.BeginRecordRequest(tenant=last, session_id=session, key=key)
            await stubs.dedup.BeginRecord(claim, timeout=DEADLINE_S)
        request = dedup_pb2.ListRecordsRequest(prefix=prefix, page_size=1)
        assert len(await every(stubs.dedup.ListRecords, request, "records")) == 2

        foreign = job_pb2.ListJobsRequest(page_token=pages.encode_page_token(("jobs",), "zz\n"))
        assert (await refused(stubs.job.ListJobs(foreign, timeout=DEADLINE_S))).reason == "PAGE_TOKEN_INVALID"

        order = list[str]()
        scan = Machine.walk_live

        def noting(*arguments: object, **options: bool) -> object:
            order.append("scan")
            asyncio.get_running_loop().call_soon(order.append, "other work")
            return scan(*arguments, **options)

        monkeypatch.setattr(Machine, "walk_live", noting)
        local = job_pb2.ListOccurrencesRequest(consistency="CONSISTENCY_LOCAL")
        await stubs.job.ListOccurrences(local, timeout=DEADLINE_S)
        assert order == ["scan", "other work"] * len(tenants)
