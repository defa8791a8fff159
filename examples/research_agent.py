"""An agent that calls a model within a budget and a shared limit, and emails each answer once.

See examples/README.md.
It works with any server that implements OpenAI's chat API, such as vLLM. It sends OPENAI_API_KEY if that is set.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import aiohttp
import tenure
from tenure.providers import patient

PRICE = tenure.Price(input=3, output=15)  # dollars per million tokens
ANSWER_TOKENS = 60
TEMPLATE_TOKENS = 40  # the server wraps the question in its chat template


@tenure.resource  # Its fields are settings, which a deploy may change.
@dataclass
class Researcher:
    agent: tenure.Agent
    http: aiohttp.ClientSession
    url: str
    model: str
    outbox: Path

    async def research(self, run: tenure.Run) -> str:
        """Ask the model the question in the payload, and email the answer."""
        with patient:  # a 429 defers the run without using up an attempt
            text = await self.answer(run, run.payload.decode())
        return await self.send(run, "lab", text)

    async def explore(self, run: tenure.Run) -> None:
        """Call the model in an endless loop, like a runaway agent. Only the budget stops it."""
        with patient:
            while True:
                await self.ask(run, "What else?")

    @tenure.step(key="question")
    async def answer(self, run: tenure.Run, question: str) -> str:
        return await self.ask(run, question)

    async def ask(self, run: tenure.Run, question: str) -> str:
        most = len(question.encode()) + TEMPLATE_TOKENS + ANSWER_TOKENS  # a token has at least one byte
        async with run.reserve(tokens=most, price=PRICE, wait=2) as call, self.agent.limit("model", tokens=most):
            answer = await self.post(run, question)
            call.settle(answer["usage"])
        return str(answer["choices"][0]["message"]["content"])

    async def post(self, run: tenure.Run, question: str) -> Any:
        messages = [{"role": "user", "content": question}]
        body = {"model": self.model, "messages": messages, "max_tokens": ANSWER_TOKENS, "user": run.job}
        async with self.http.post(f"{self.url}/chat/completions", json=body, raise_for_status=True) as answer:
            return await answer.json()

    async def find(self, run: tenure.Run, team: str, text: str) -> str | None:
        """Check whether an interrupted attempt sent the email. Return its text from the outbox, or None."""
        sent = map(json.loads, self.outbox.read_text().splitlines() if self.outbox.exists() else ())
        return next((each["text"] for each in sent if each["due_ms"] == run.due_wall_ms), None)

    @tenure.effect(key="team", one_write=True, in_doubt=find)
    async def send(self, run: tenure.Run, team: str, text: str) -> str:
        """Simulate an email server that cannot detect duplicates."""
        to = f"{team}@example.org"
        mail = {"job": run.job, "due_ms": run.due_wall_ms, "token": run.token, "to": to, "text": text}
        with self.outbox.open("a") as outbox:
            outbox.write(json.dumps(mail) + "\n")
        return text


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--url", required=True, help="base URL of the model server, such as http://127.0.0.1:8000/v1")
    parser.add_argument("--model", default="stand-in")
    parser.add_argument("--outbox", type=Path, default=Path("outbox.jsonl"))
    options = parser.parse_args()
    headers = {"Authorization": f"Bearer {key}"} if (key := os.environ.get("OPENAI_API_KEY")) else {}
    agent = tenure.Agent("researcher", slots=2)
    async with aiohttp.ClientSession(headers=headers) as http:
        researcher = Researcher(agent, http, options.url, options.model, options.outbox)
        agent.job("research")(researcher.research)
        agent.job("explore")(researcher.explore)
        await agent.work()  # until SIGTERM or Ctrl-C
        await agent.close()


if __name__ == "__main__":
    asyncio.run(main())
