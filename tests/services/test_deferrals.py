"""Which shared limit a deferral holds, with a real client and a real cluster."""

from __future__ import annotations

import urllib.error
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import tenure
from tenure._jobs.deferrals.deferrals import delay_source
from tenure.providers import patient
from tenure.v1 import job_pb2

from sidecar.core.kernel.levels import LEVEL
from tests.client.sidecar_helpers import working
from tests.services.cluster import Cluster
from tests.services.test_limits import limits
from tests.services.work import apply, definition, machine, trigger
from tests.support.waiting import eventually

Work = Callable[[tenure.Client], Awaitable[None]]
MODEL = "https://models.test/v1/chat/completions"
CHAT = "https://hooks.chat.test/post"


def too_many(url: str, headers: Any = None) -> Exception:
    error = urllib.error.HTTPError(url, 429, "slow down", headers or {"Retry-After": "1800"}, None)
    error.close()
    return error


async def model_rejects(client: tenure.Client) -> None:
    with patient:
        raise too_many(MODEL)


async def chat_rejects(client: tenure.Client) -> None:
    with patient:
        raise too_many(CHAT)


async def input_is_missing(client: tenure.Client) -> None:
    raise tenure.NotNow("no input yet", after=1_800)


async def rejected_in_a_block(client: tenure.Client) -> None:
    with patient:
        async with client.limit("outer"), client.limit("inner"):
            raise too_many(MODEL)


async def caught_after_a_block(client: tenure.Client) -> None:
    try:
        async with client.limit("inner"):
            raise too_many(MODEL)
    except urllib.error.HTTPError:
        raise tenure.NotNow(after=1_800) from None


async def converted_by_hand(client: tenure.Client) -> None:
    try:
        raise too_many(MODEL)
    except urllib.error.HTTPError as error:
        raise tenure.NotNow(after=1_800) from error


async def names_a_limit(client: tenure.Client) -> None:
    async with client.limit("inner"):
        raise tenure.NotNow(after=1_800, limit="named")


@patient(limit="named")
async def patient_names_a_limit(client: tenure.Client) -> None:
    raise too_many(CHAT)


async def names_no_limit(client: tenure.Client) -> None:
    with patient(limit=None):
        raise too_many(MODEL)


CASES: list[tuple[Work, list[str]]] = [
    (model_rejects, ["model"]),
    (chat_rejects, []),
    (input_is_missing, []),
    (rejected_in_a_block, ["inner"]),
    (caught_after_a_block, ["inner"]),
    (converted_by_hand, ["model"]),
    (names_a_limit, ["named"]),
    (patient_names_a_limit, ["named"]),
    (names_no_limit, []),
]


@pytest.mark.gate
@pytest.mark.parametrize(("work", "held"), CASES)
async def test_deferral_backs_off_only_the_provider_limit(cluster: Cluster, work: Work, held: list[str]) -> None:
    await eventually(lambda: machine(cluster).level == LEVEL)
    stubs = cluster.stubs()
    await apply(stubs, definition("ask", limits=["model"]))
    async with tenure.connect(cluster[0].socket) as client:

        @client.job("ask")
        async def ask(run: tenure.Run) -> None:
            await work(client)

        async with working(client, finish_timeout=0):
            await trigger(stubs, "ask")
            await eventually(lambda: machine(cluster).occurrences("default", "ask", None, 1)[0].is_deferred)
    assert [limit.name for limit in await limits(cluster) if limit.held_for_ms] == held


def test_deferral_reports_whether_delay_is_from_handler_provider_or_guess() -> None:
    guess = too_many(MODEL, {"x-ratelimit-remaining-tokens": "0", "x-ratelimit-reset-tokens": "6m"})
    assert [delay_source(tenure.NotNow(after=after)) for after in (30, too_many(MODEL), guess)] == [
        job_pb2.DELAY_SOURCE_HANDLER,
        job_pb2.DELAY_SOURCE_PROVIDER,
        job_pb2.DELAY_SOURCE_GUESS,
    ]


@pytest.mark.parametrize("limit", ["", 3, ["model"]])
def test_deferral_rejects_limit_that_is_not_a_name(limit: Any) -> None:
    with pytest.raises(tenure.InvalidArgument, match="name of a shared limit"):
        tenure.NotNow(limit=limit)
    with pytest.raises(TypeError, match=r"patient\(limit=NAME\)"):
        patient(limit)
