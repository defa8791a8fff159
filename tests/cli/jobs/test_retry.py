"""``tenure job retry`` and the advice that leads to it. Each printed command is pasted into a shell as it is."""

from __future__ import annotations

import asyncio
import json
import shlex
from collections.abc import AsyncIterator, Iterator

import pytest
from tenure.v1 import job_pb2

from tests.cli.agent import Agent, agent
from tests.cli.shell import Shell
from tests.support import sidecars
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

TENANT = "acme"


def awkward(start: str) -> str:
    """Return a job name of the maximum length, with spaces, quotes and wildcards."""
    return f"""{start} it's "ann's" $HOME `id` [a]? #""".ljust(128, "x")


@pytest.fixture(scope="module")
def shell(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shell]:
    node = sidecars.one(tmp_path_factory.mktemp("r"), tenants=f"default,{TENANT}")
    node.start()
    try:
        asyncio.run(node.ready())
        yield Shell(node.address, TENANT)
    finally:
        node.kill()


@pytest.fixture
async def worker(shell: Shell) -> AsyncIterator[Agent]:
    async with agent(shell.address, tenant=TENANT) as opened:
        yield opened


def apply(shell: Shell, *names: str, **keys: object) -> None:
    jobs = [{"name": name, "owner": "a", "runbook_url": "https://example.org", "schedule": "manual"} for name in names]
    shell.tenure(f"job apply -f - <<'END'\n{json.dumps({'jobs': [job | keys for job in jobs]})}\nEND")


async def start(worker: Agent, name: str) -> job_pb2.Run:
    request = job_pb2.TriggerJobRequest(tenant=TENANT, name=name, payload=b"order 7", actor="shop", reason="an order")
    await worker.stub.TriggerJob(request, timeout=30)
    return await worker.claim(name)


async def fail(worker: Agent, name: str, error: str = "the provider is down") -> job_pb2.Run:
    run = await start(worker, name)
    await worker.fail(run, error, retryable=False)
    return run


async def states(worker: Agent, name: str) -> list[str]:
    response = await worker.stub.ListOccurrences(job_pb2.ListOccurrencesRequest(tenant=TENANT, job=name), timeout=30)
    return [job_pb2.OccurrenceState.Name(each.state).rpartition("_")[2].lower() for each in response.occurrences]


async def test_the_advised_retry_continues_the_same_occurrence_after_a_pause(shell: Shell, worker: Agent) -> None:
    name = awkward("mail")
    job = shlex.quote(name)
    apply(shell, name)
    await fail(worker, name, "an older failure")
    first = await fail(worker, name)

    declined = shell.tenure(f"job trigger {job} --reason again", answer="n", status=1)
    assert "can repeat that occurrence's effects" in declined.unwrapped
    paused = shell.tenure(f"pause {job}")
    explained = shell.tenure(f"explain {job}", answer="")
    assert explained.command("job") == declined.command("job retry")
    assert "pause of job" in shell.paste(explained.command("switch show")).text

    retried = shell.paste(explained.command("job retry"))
    assert "stays queued until the pause" in retried.text
    assert "no deadline until the switch ends" in shell.paste(retried.command("explain")).text
    # A second run must not move on to the older failure.
    assert "has not ended" in shell.tenure(f"job retry {job} --reason twice", status=1).text
    assert await states(worker, name) == ["pending", "failed"]

    shell.paste(paused.command("switch reason"))
    shell.paste(retried.command("switch clear"))
    second = await worker.claim(name)
    assert (second.idempotency_key, second.payload, second.attempt) == (first.idempotency_key, b"order 7", 2)
    await worker.complete(second)

    triggered = shell.tenure(f"job trigger {job} --reason 'a script is warned, but not asked'")
    assert triggered.text.startswith("tenure: warning:")
    assert "is held for review if it has not started" in shell.paste(triggered.command("explain") + " -o wide").text


async def test_retry_by_pattern_previews_confirms_and_queues_once(shell: Shell, worker: Agent) -> None:
    names = [f"digest-{number}" for number in range(40)]
    apply(shell, *names, "digest-x", "other-1")
    apply(shell, "digest-99", delivery="at_most_once")
    await asyncio.gather(
        *(fail(worker, name, f"503 for {name}") for name in (*names, "digest-x", "digest-99", "other-1"))
    )
    retry = "job retry 'digest-[0-9]*' --since 2h"

    preview = shell.tenure(f"{retry} --reason fixed", status=2).text
    assert "40 occurrences of 40 jobs can be retried" in preview and "     40  failed: 503 for digest-" in preview
    assert "(one example; " in preview
    assert "example" not in shell.tenure("job retry 'other-*' --dry-run").text
    assert "1 occurrence cannot be retried" in preview and "--repeat-at-most-once" in preview and "--yes" in preview
    assert len(shell.tenure(f"{retry} --dry-run --json", status=1).json()["retried"]) == 40
    shell.tenure(f"{retry} --reason fixed", answer="n", status=1)
    assert await states(worker, "digest-0") == ["failed"]

    advised = shell.tenure("job occurrences 'digest-[0-9]*' --state failed --since 2h").command("job retry")
    assert "40 queued again, 1 not retried" in shell.paste(advised, answer="y", status=1).text
    again = shell.tenure(f"{retry} --reason fixed --yes --json", status=1).json()
    assert again["retried"] == [] and [each["cause"] for each in again["rejected"]] == ["at_most_once"]
    assert [await states(worker, name) for name in ("digest-0", "digest-x", "other-1")] == [
        ["pending"],
        *[["failed"]] * 2,
    ]


async def test_advised_commands_for_held_occurrence_work(shell: Shell, worker: Agent) -> None:
    name = awkward("bill")
    apply(shell, name, delivery="at_most_once")
    for _ in range(3):
        async with agent(shell.address, tenant=TENANT) as lost:
            await start(lost, name)

    async def all_held() -> bool:
        return await states(worker, name) == ["unknown"] * 3

    await eventually(all_held)
    assert f"leaves out held occurrences: {TENANT}/{name} (3)" in shell.tenure("job export bill").text
    held = shell.tenure(f"job held {shlex.quote(name)}", answer="").commands
    shell.paste(next(each for each in held if "--as succeeded" in each))
    shell.paste([each for each in held if "--as failed" in each][1])
    continued = shell.paste([each for each in held if "job retry" in each][2], answer="y")
    assert "happens twice" in continued.unwrapped and "Continue it?" in continued.text
    assert await states(worker, name) == ["succeeded", "failed", "pending"]


async def test_rejected_retry_advises_resolve_command(shell: Shell, worker: Agent) -> None:
    name = awkward("doubt")
    apply(shell, name)
    run = await start(worker, name)
    await worker.doubt(run, "email", "ann", "TimeoutError")
    await worker.fail(run, "TimeoutError", retryable=False)
    rejected = shell.tenure(f"job retry {shlex.quote(name)} --reason fixed", status=1)
    settle = shell.paste(rejected.command("explain")).command("dedup resolve")
    assert "continues" in shell.paste(settle).text


async def test_error_advice_targets_same_tenant_and_job(shell: Shell, worker: Agent) -> None:
    name = awkward("error")
    job = shlex.quote(name)
    apply(shell, name)
    await fail(worker, name)
    assert "error it" in shell.paste(shell.tenure("job show absent", status=1).command("job ls")).text
    missing = shell.tenure(f"job resolve {job} '1h ago' --attempt 1 --as failed --reason x", status=1)
    assert "the provider is down" in shell.paste(missing.command("job occurrences")).text

    shell.tenure(f"kill {job}")
    shell.paste(shell.tenure(f"job trigger {job} --reason x", status=1).command("switch ls"))
    *_, clear, retry = shell.tenure(f"explain {job}").commands
    shell.paste(clear)
    shell.paste(retry)
    assert await states(worker, name) == ["pending"]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("job retry 'a*' 09:00 --reason x", "TIME selects one occurrence"),
        ("job retry 'a*' --since soon --reason x", "not a duration or a time"),
        ("job retry 'a*' --state succeeded --reason x", "is not one of failed"),
        ("job retry a", "missing option '--reason'"),
    ],
)
def test_wrong_usage_is_explained(shell: Shell, arguments: str, message: str) -> None:
    assert message in shell.tenure(arguments, status=2).text


async def test_preview_warns_of_work_that_was_given_up(shell: Shell, worker: Agent) -> None:
    apply(shell, "given-up", delivery="at_most_once")
    async with agent(shell.address, tenant=TENANT) as lost:
        run = await start(lost, "given-up")
    give_up = job_pb2.ResolveOccurrenceRequest(
        tenant=TENANT, job=run.job, due_wall_ms=run.due_wall_ms, sequence=run.sequence, attempt=1,
        resolution=job_pb2.OCCURRENCE_RESOLUTION_FAILED, actor="ann", reason="test",
    )  # fmt: skip
    await worker.stub.ResolveOccurrence(give_up, timeout=30)
    await fail(worker, "given-up")
    preview = shell.tenure("job retry given-up --all --state failed --since 1h --repeat-at-most-once --dry-run").text
    assert "includes 1 occurrence that an operator gave up" in preview and "2 would be retried" in preview
