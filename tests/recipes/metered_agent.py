"""An agent process that calls a model until its budget is spent: ``python -m tests.recipes.metered_agent JOB URL``."""

from __future__ import annotations

import sys
from contextlib import suppress

import tenure
import tenure.metering

from tests.recipes.model_clients import Call, chat, responses
from tests.recipes.provider_server import GPT, GPT_WITH_CACHE_WRITES
from tests.support.prices import use_fixed_prices

SLOTS = 3


def main(job: str, url: str) -> None:
    use_fixed_prices()
    agent = tenure.Agent("metered", slots=SLOTS)
    http = tenure.metering.async_client(wait=0)  # At the cap, the runs would otherwise wait for each other.

    @agent.job(job)
    async def explore(run: tenure.Run) -> None:
        with suppress(tenure.OverBudget):
            while True:
                await chat(Call(url, GPT, http))
                await responses(Call(url, GPT_WITH_CACHE_WRITES, http, stream=True))

    agent.run()


if __name__ == "__main__":
    main(*sys.argv[1:])
