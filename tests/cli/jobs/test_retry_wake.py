"""``tenure job retry --wake``."""

from __future__ import annotations

import pytest

from sidecar.files.times import rfc3339
from tests.cli.agent import Agent
from tests.cli.jobs.test_retry import apply, shell, start, states, worker
from tests.cli.shell import Shell

__all__ = ["shell", "worker"]

pytestmark = pytest.mark.process


async def test_wake_ends_a_deferral_and_revives_nothing(shell: Shell, worker: Agent) -> None:
    apply(shell, "collect")
    run = await start(worker, "collect")
    which = f"collect {rfc3339(run.due_wall_ms)}"
    wake = f"job retry {which} --wake --reason 'the batch is done'"
    await worker.fail(run, "not yet", retryable=True, not_now=True, retry_after_ms=86_400_000)

    assert "nothing is changed" in shell.tenure(f"{wake} --dry-run").unwrapped
    assert "Woken" not in shell.tenure(f"explain {which}").text
    assert "a wake ends its delay" in shell.tenure(wake).unwrapped
    run = await worker.claim("collect")
    assert "Woken by" in shell.tenure(f"explain {which}").text
    assert "only a wake" in shell.tenure("audit --json").text

    assert "is running" in shell.tenure(wake).unwrapped
    await worker.fail(run, "the batch has failed", retryable=False)
    assert "a wake changes nothing" in shell.tenure(wake).unwrapped
    assert await states(worker, "collect") == ["failed"]


@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        ("collect", "needs the TIME"),
        ("'collect*' now", "cannot be used with a pattern"),
        ("collect now --all", "cannot be used with a pattern"),
        ("collect now --from-step fetch", "repeats nothing"),
    ],
)
def test_wake_takes_one_occurrence(shell: Shell, arguments: str, advice: str) -> None:
    apply(shell, "collect")
    assert advice in shell.tenure(f"job retry {arguments} --wake --reason done", status=2).unwrapped
