"""An agent whose job calls a model server that can be slow, rate-limit requests, or hang.

A hang needs no special code: the job's timeout cancels the run, which closes the connection. Backoff needs none either:
the agent passes on the server's Retry-After value, and the scheduler waits that long.
"""

from __future__ import annotations

import argparse
import asyncio
from typing import TextIO

import aiohttp
import tenure

from examples.digest_agent import DigestAgent, build_agent, build_parser, digest_of


class ModelAgent(DigestAgent):
    def __init__(self, options: argparse.Namespace, history: TextIO, http: aiohttp.ClientSession) -> None:
        super().__init__(options, history)
        self.http = http

    async def summarize(self, run: tenure.Run) -> dict[str, object]:
        """Send a document to the model, and write the response to the ledger."""
        text = self.document(run).read_text(encoding="utf-8")
        with self.cleaning_up(run):
            words = await self.ask(run, text)
            return await self.write(run, words, digest_of(text))

    @tenure.step
    async def ask(self, run: tenure.Run, text: str) -> list[int]:
        """Call the model. The headers let the server recognize a repeated request and a stale caller."""
        headers = {"Idempotency-Key": run.idempotency_key, "Fencing-Token": str(run.token)}
        try:
            async with self.http.post(self.options.model, json={"text": text}, headers=headers) as answer:
                if answer.status == 429:
                    raise tenure.Retry("too many requests", after=float(answer.headers["Retry-After"]))
                if answer.status >= 500:
                    raise tenure.Retry(f"the model server answers {answer.status}")
                if answer.status >= 400:
                    raise tenure.Permanent(f"the model server answers {answer.status}: {await answer.text()}")
                return [int(words) for words in (await answer.json())["words"]]
        except aiohttp.ClientError as error:
            raise tenure.Retry(f"the model server cannot be reached: {error}") from error


async def main() -> None:
    parser = build_parser(__doc__)
    parser.add_argument("--model", required=True, metavar="URL", help="the model server's endpoint")
    options = parser.parse_args()
    agent = build_agent(options)
    # The HTTP client needs no timeout, because the run has one.
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=None)) as http:
        with options.history.open("a", buffering=1) as history:
            agent.job("summarize")(ModelAgent(options, history, http).summarize)
            await agent.work()  # until SIGTERM or Ctrl-C
            await agent.close()


if __name__ == "__main__":
    asyncio.run(main())
