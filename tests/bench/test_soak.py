"""The soak notices growth, idle agents, and missing or duplicate effects."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest

from bench.durable import soak, typescript
from bench.durable.deployment import LANGUAGES, TURNS, Deployment
from bench.durable.receiver import Receiver
from bench.schedulers import run_scheduler

WAIT_S = 120.0
DEPLOYS_MAX = 5


@pytest.mark.parametrize(
    ("memory_mb", "rate", "problems"),
    [
        ([100, 120, 100, 100, 120, 100, 102, 102, 130], 1, []),
        ([100, 102, 104], 1, ["agent grew by 4.0 MB"]),
        ([10, 10, 11], 1, []),
        ([100, 100, 100], 0, ["agent did no work in the last third, so its memory proves nothing"]),
        ([100, 100], 1, ["too few samples after the warm-up: raise --minutes"]),
    ],
)
def test_memory_must_be_flat_under_work(memory_mb: list[float], rate: int, problems: list[str]) -> None:
    samples = [
        soak.Sample(minute, {soak.MEMORY: {"agent": mb}}, Counter(agent=1 + minute * rate))
        for minute, mb in enumerate(memory_mb)
    ]
    assert list(soak.judge(samples, ["agent"])) == problems


def test_report_shows_memory_over_time() -> None:
    samples = [soak.Sample(minute, {soak.MEMORY: {"agent": 100 + minute}}, Counter()) for minute in range(15)]
    assert soak.tabulate_memory(samples) == [["median MB from minute", "0", "12"], ["agent", "105.5", "113.0"]]
    assert soak.tabulate_memory([]) == [["median MB from minute"]]


def test_receiver_counts_missing_and_duplicate_effects() -> None:
    receiver = Receiver()
    for agent, turn in (("python-0", 0), ("python-0", 1), ("python-1", 1)):
        receiver.add(agent, "a", turn)
    assert receiver.count_duplicates() == 1
    assert receiver.count_missing(["a", "b"], turns=3) == 4
    assert [receiver.count_hand_overs(language) for language in LANGUAGES] == [1, 0]


@pytest.mark.process
@pytest.mark.skipif(not typescript.is_installed(), reason="needs Node and the TypeScript client's packages")
async def test_loops_of_both_languages_survive_deploys(tmp_path: Path) -> None:
    deployment = Deployment(tmp_path, loops=8, turn_s=1)
    receiver = deployment.receiver

    def new_agents_work() -> bool:
        return all(receiver.by_agent[f"{language}-{deployment.deploys}"] for language in LANGUAGES)

    async def deploy_and_finish_loops() -> None:
        assert await deployment.wait_for(new_agents_work, WAIT_S)
        await deployment.deploy()
        begun = list(receiver.senders)
        assert await deployment.wait_for(lambda: not receiver.count_missing(begun, TURNS), WAIT_S)

    async with run_scheduler(deployment):
        await soak.Soak(deployment).rush(deletions=TURNS)
        assert deployment.deletions >= TURNS
        # A deploy can fall between two loops of its agent.
        while not all(map(receiver.count_hand_overs, LANGUAGES)):
            assert deployment.deploys < DEPLOYS_MAX
            await deploy_and_finish_loops()
        await deployment.review()
        memory_mb = soak.read_usage(deployment)[soak.MEMORY]
    heaps = {f"Node's {thread} {part}" for thread in ("main", "session") for part in ("heap", "code")}
    assert memory_mb.keys() == {"n1", "n2", "n3", *deployment.staying, *heaps}
    assert deployment.records and not deployment.failures and not receiver.count_duplicates()
