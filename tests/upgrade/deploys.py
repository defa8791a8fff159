"""Rolling deploys of comparer.py, or of its twin in TypeScript, between a released client and today's."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from types import SimpleNamespace

import grpc.aio
import tenure
from tenure.v1 import job_pb2, job_pb2_grpc

from scripts import releases
from scripts.releases import LATEST
from tests.client.durable.support import Mail
from tests.services.work import BY, definition
from tests.upgrade.cluster import NOW, STOP_S, Cluster, cluster
from tests.upgrade.fleet import start
from tests.upgrade.test_replay import list_occurrences, run_until_idle

OLD, TODAY = "0.9.0", "today"
# Clients upgrade last, so those of the release before the latest can still run beside today's.
DEPLOYS = [(OLD, TODAY), (TODAY, OLD), (LATEST, TODAY), (TODAY, LATEST)]
SIDECARS = [LATEST, "unfinished", TODAY]
# Returns the command and the variables that run the worker with one of the two clients.
Program = Callable[[str], tuple[list[str], dict[str, str]]]


@dataclass
class Deploy:
    nodes: Cluster
    program: Program
    bank: Mail

    def connect(self) -> tenure.Client:
        return tenure.connect(self.nodes.address("n1"))

    async def trigger(self, *jobs: str) -> None:
        """Trigger the jobs without today's client, which rejects the sidecar of release 0.9.0."""
        definitions = [definition(job, retry={"attempts_max": 1}) for job in jobs]
        async with grpc.aio.insecure_channel(self.nodes.address("n1")) as channel:
            stub = job_pb2_grpc.JobServiceStub(channel)
            await stub.ApplyJobs(job_pb2.ApplyJobsRequest(jobs=definitions), timeout=STOP_S)
            for job in jobs:
                await stub.TriggerJob(job_pb2.TriggerJobRequest(tenant="default", name=job, **BY), timeout=STOP_S)

    async def upgrade_if_too_old(self) -> None:
        if self.nodes.releases["n1"] is releases.get(OLD):
            await self.nodes.stop("n1")
            await start(self.nodes, NOW)

    async def retry(self, *jobs: str) -> None:
        """Approve or retry the latest occurrence of each job."""
        rows = await list_occurrences(self.nodes)
        async with self.connect() as client:
            for job in jobs:
                if approval := next((row.approval_id for row in rows if row.job == job), ""):
                    await client.decide_approval(approval, approve=True, reason="test")
                else:
                    await client.retry_job((await client.occurrences(job))[0])

    async def accept(self, job: str) -> str:
        """Accept the job's only hold, and return its key."""
        async with self.connect() as client:
            (hold,) = await client.effects_in_doubt(job)
            await client.settle_effect(hold, happened=True, reason="the same work")
        return hold.key

    async def work(self, client: str, version: str) -> list[str]:
        command, variables = self.program(client)
        return await run_until_idle(self.nodes, [*command, self.nodes.address("n1"), self.bank.url, version], variables)

    async def finish(self, first: str, second: str) -> list[str]:
        """Run the second version. A release misses today's verdict about more than plain arguments, and asks again."""
        done = await self.work(second, "second")
        if first == TODAY and (asking := [row.job for row in await list_occurrences(self.nodes) if row.approval_id]):
            await self.retry(*asking)
            done += await self.work(second, "second")
        return sorted(done)

    async def read_states(self, *jobs: str) -> dict[str, str]:
        async with self.connect() as client:
            latest = {job: (await client.occurrences(job))[0] for job in jobs}
        return {job: "held" if each.held else str(each.state) for job, each in latest.items()}

    async def charge(self, client: str, status: int) -> None:
        """Let the waiting jobs send their keys to the bank, which answers with ``status``."""
        self.bank.faults = SimpleNamespace(get=lambda key: [status])
        await self.work(client, "first")

    def count_keys(self, job: str) -> tuple[int, int]:
        """Return the number of a job's requests, and that of their different keys."""
        keys = [each for each in self.bank.received if job in each]
        return len(keys), len(set(keys))


@asynccontextmanager
async def deploy_of(program: Program, sidecar: str, folder: Path) -> AsyncIterator[Deploy]:
    unfinished = replace(NOW, name=LATEST, environment={"TENURE_FEATURE_LEVEL_MAX": str(releases.level_of(LATEST))})
    async with cluster(folder / "c", ["n1"]) as nodes:
        await start(nodes, {"unfinished": unfinished, TODAY: NOW}.get(sidecar) or releases.get(sidecar))
        with Mail().serving() as bank:
            yield Deploy(nodes, program, bank)


async def check_same_inputs(
    deploy: Deploy, first: str, second: str, jobs: Sequence[str], halves: Sequence[str]
) -> None:
    begun = halves[0].split()
    if OLD in (first, second):  # It records no digest of this job's random ID, and compares none.
        jobs = (*jobs, "unrecorded")
        begun.append("send-ida")
    await deploy.trigger(*jobs)
    assert await deploy.work(first, "first") == sorted(begun)
    await deploy.upgrade_if_too_old()
    await deploy.retry(*jobs)
    assert await deploy.finish(first, second) == sorted(halves[1].split())
    assert await deploy.read_states(*jobs) == dict.fromkeys(jobs, "succeeded")


async def check_further_approval(deploy: Deploy, first: str, second: str) -> None:
    """A verdict also covers captured variables and inner objects."""
    await deploy.trigger("approved-further")
    assert await deploy.work(first, "first") == []
    await deploy.upgrade_if_too_old()
    await deploy.retry("approved-further")
    assert await deploy.finish(first, second) == ["pay-out-8"]


async def check_other_arguments(deploy: Deploy) -> None:
    """A record of release 0.9.0 has only the digests of its arguments, by position."""
    held = ("amount", "new-argument", "unknown")
    await deploy.trigger(*held, "excused")
    assert await deploy.work(OLD, "first") == ["quote", *(f"refund-{job}" for job in held)]
    await deploy.upgrade_if_too_old()
    await deploy.retry(*held, "excused")
    assert await deploy.work(TODAY, "second") == []
    assert await deploy.read_states(*held, "excused") == dict.fromkeys(held, "held") | {"excused": "succeeded"}

    for job in held:
        assert "-inputs-state-" in await deploy.accept(job)
    assert await deploy.work(TODAY, "second") == ["refund-unknown"]
    assert await deploy.read_states(*held) == dict.fromkeys(held, "succeeded")

    await deploy.trigger("amount")  # The next occurrence meets the same record.
    assert await deploy.work(TODAY, "second") == []
    assert await deploy.read_states("amount") == {"amount": "held"}


async def check_hold_is_of_one_call(deploy: Deploy) -> None:
    """Release 0.9.0 continues after an accepted hold for inputs, and does not take it for leave to skip an effect."""
    jobs = ("amount", "skipping")
    await deploy.trigger(*jobs)
    assert await deploy.work(TODAY, "first") == ["hello", "refund-amount", "refund-skipping"]
    await deploy.retry(*jobs)
    assert await deploy.work(TODAY, "second") == []
    for job in jobs:
        await deploy.accept(job)
    assert await deploy.work(OLD, "third") == []
    assert await deploy.read_states(*jobs) == {"amount": "succeeded", "skipping": "held"}


async def check_keys(deploy: Deploy, first: str, second: str) -> None:
    """A charge times out, and another client repeats it, in the same occurrence and in the next."""
    await deploy.trigger("charge-same", "charge-next")
    await deploy.charge(first, 504)
    await deploy.upgrade_if_too_old()
    await deploy.retry("charge-same")
    await deploy.trigger("charge-next")
    await deploy.charge(second, 200)

    assert set((await deploy.read_states("charge-same", "charge-next")).values()) == {"succeeded"}
    assert deploy.count_keys("charge-same") == (2, 1)
    # Release 0.9.0 does not ask for the first key of another occurrence.
    assert deploy.count_keys("charge-next") == (2, 2 if second == OLD else 1)
