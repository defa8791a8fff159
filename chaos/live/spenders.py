"""The agent of the LLM smoke test, and the check of its spending.

``agent`` runs the jobs of model_agent.py and examples/research_agent.py, and logs each model call. The first
``research`` call that gets a response keeps its budget reservation open. Its agent then asks the scenario to kill it.

``check FOLDER TOKENS ADDRESS`` compares the log of model calls with the rate limit, the model server's log, and the
cluster's budgets.
"""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from contextvars import ContextVar
from pathlib import Path
from typing import Any

import aiohttp
import tenure
from tenure.providers import retry_after

from chaos.live.model_agent import ModelAgent
from examples.digest_agent import build_agent, build_parser
from examples.model_stand_in import now_ms
from examples.research_agent import PRICE, Researcher

LogEntry = dict[str, Any]
# The tolerance for timers and clocks, which round to milliseconds.
ROUNDING_MS = 10
call: ContextVar[LogEntry] = ContextVar("call")


class LoggingResearcher(Researcher):
    name: str

    async def ask(self, run: tenure.Run, question: str) -> str:
        call.set({"job": run.job, "wanted_ms": now_ms()})
        try:
            return await super().ask(run, question)
        except aiohttp.ClientResponseError as error:
            # The shared limit reports a 429 to the cluster before this error is raised. Log that moment, so that the
            # check knows which later calls had to wait.
            if error.status == 429:
                self._log("reported", until_ms=call.get()["answered_ms"] + 1_000 * (retry_after(error) or 0))
            raise
        except tenure.OverBudget:
            self._log("over budget")
            raise

    async def post(self, run: tenure.Run, question: str) -> Any:
        self._log("sent")
        try:
            answer = await super().post(run, question)
        finally:
            call.get()["answered_ms"] = now_ms()
        if run.job == "research":
            with suppress(FileExistsError), self.outbox.with_name("volunteer").open("x") as file:
                self._log("volunteered", run=run.run_id, usd_micros=PRICE.most(answer["usage"]["total_tokens"]))
                print(self.name, end="", file=file, flush=True)
                try:
                    await asyncio.Event().wait()
                # The agent was not killed. Remove the file, so that a later call can ask for the kill.
                finally:
                    self.outbox.with_name("volunteer").unlink()
        return answer

    def _log(self, event: str, **facts: object) -> None:
        with self.outbox.with_name("calls.jsonl").open("a") as log:
            log.write(json.dumps({"event": event, "at_ms": now_ms(), **call.get(), **facts}) + "\n")


async def agent(words: Sequence[str]) -> None:
    parser = build_parser(__doc__)
    parser.add_argument("--url", required=True)
    options = parser.parse_args(words)
    options.model = f"{options.url}/summarize"
    replica = build_agent(options)
    async with aiohttp.ClientSession() as http:
        with options.history.open("a", buffering=1) as history:
            researcher = LoggingResearcher(
                replica, http, options.url, "stand-in", options.ledger.with_name("outbox.jsonl")
            )
            researcher.name = options.name
            replica.job("summarize")(ModelAgent(options, history, http).summarize)
            replica.job("research")(researcher.research)
            replica.job("explore")(researcher.explore)
            await replica.work()
            await replica.close()


def find_limit_violations(calls: Sequence[LogEntry], billed: Sequence[LogEntry], tokens_a_month: int) -> Iterator[str]:
    """Yield a message for each call that ignored a reported HTTP 429, and a message if the token budget was exceeded.

    A call must respect a 429 if it asked the shared rate limit for permission after the 429 was reported. It must also
    do so if it was still waiting because of an earlier 429. Other calls are exempt, because they may already have been
    in flight.
    """
    reports = sorted((each["at_ms"], each["until_ms"]) for each in calls if each["event"] == "reported")
    for each in (each for each in calls if each["event"] == "sent"):
        free_ms = each["wanted_ms"]
        for at_ms, until_ms in reports:
            free_ms = max(free_ms, until_ms - ROUNDING_MS) if at_ms < free_ms else free_ms
        if each["at_ms"] < free_ms:
            early_ms = free_ms + ROUNDING_MS - each["at_ms"]
            yield f"a call of {each['job']} began {early_ms:.0f} ms before the retry time of a reported 429"
    allowed = tokens_a_month * len({time.gmtime(each["at_ms"] / 1_000).tm_mon for each in calls})
    if (used := sum(each["tokens"] for each in billed)) > allowed:
        yield f"the model counted {used} tokens for explore, whose budget is {allowed}"
    if not (reports and billed):
        yield "the run was inconclusive: no 429 was reported, or explore used no model tokens"


def find_reservation_violations(calls: Sequence[LogEntry], budgets: Sequence[LogEntry]) -> Iterator[str]:
    doubts = {run["run_id"]: run["in_doubt"]["usd_micros"] for each in budgets for run in each["unsettled"]}
    if not any(doubts.get(each["run"], 0) >= each["usd_micros"] for each in calls if each["event"] == "volunteered"):
        yield "no agent was killed while it had an open reservation, or that reservation does not count as spent"
    if any(use["reserved"] for each in budgets for use in each["uses"]):
        yield "a reservation has outlived its run"


def check(folder: Path, tokens_a_month: int, address: str) -> bool:
    calls, asked = (
        list(map(json.loads, (folder / name).read_text().splitlines())) for name in ("calls.jsonl", "requests.jsonl")
    )
    billed = [each for each in asked if each["event"] == "asked" and each["key"] == "explore"]
    violations = list(find_limit_violations(calls, billed, tokens_a_month))
    events = [each["event"] for each in calls]
    listing = [sys.executable, "-m", "sidecar", "budget", "ls", "--json", "--address", address, "--timeout", "60"]
    violations += find_reservation_violations(calls, json.loads(subprocess.check_output(listing)))
    print(
        "; ".join(violations)
        or f"{events.count('sent')} calls respected {events.count('reported')} reported 429s; explore used "
        f"{sum(each['tokens'] for each in billed)} of {tokens_a_month} tokens, "
        f"and {events.count('over budget')} reservations were rejected; a killed reservation counts as spent"
    )
    return not violations


if __name__ == "__main__":
    if sys.argv[1] == "agent":
        asyncio.run(agent(sys.argv[2:]))
    else:
        sys.exit(not check(Path(sys.argv[2]), int(sys.argv[3]), sys.argv[4]))
