"""The agent for tickets: a hand-written loop whose tool sends emails. A full night has the default timings."""

from __future__ import annotations

import json
import os
from typing import Any

import tenure
import tenure.metering

from chaos.emails.agent import parse_options

JOB = "tickets"
SLOTS = 4
# In dollars per million model tokens.
INPUT_PRICE = 3
OUTPUT_PRICE = 15
TIMEOUT_S = 600.0


def main() -> None:
    import httpx2  # Only this agent needs it, not the scenario that imports the constants.

    options = parse_options()
    agent = tenure.Agent("support", slots=SLOTS)
    price = tenure.Price(input=INPUT_PRICE, output=OUTPUT_PRICE)
    model = httpx2.AsyncClient(transport=tenure.metering.async_transport(price=price), timeout=TIMEOUT_S)
    mail = httpx2.AsyncClient(headers={"User-Agent": options.name}, timeout=TIMEOUT_S, trust_env=False)

    @tenure.step(varies="options")
    async def ask(messages: list[Any]) -> Any:
        request = {"model": "stand-in", "messages": messages, "max_tokens": 4_000}
        response = await model.post(f"http://127.0.0.1:{options.model_port}/v1/chat/completions", json=request)
        return response.raise_for_status().json()["choices"][0]["message"]

    @tenure.effect(one_write=True, varies="options")
    async def email(to: str, text: str) -> None:
        response = await mail.post(f"http://127.0.0.1:{options.api_port}/", json={"to": to, "text": text})
        response.raise_for_status()

    @agent.job(JOB)
    @tenure.providers.patient
    async def answer(run: tenure.Run) -> None:
        messages = [{"role": "user", "content": run.json()["ticket"]}]
        while (reply := await ask(messages)).get("tool_calls"):
            messages.append(reply)
            for call in reply["tool_calls"]:
                await email(**json.loads(call["function"]["arguments"]))
                messages.append({"role": "tool", "tool_call_id": call["id"], "content": "sent"})

    if finish_timeout := os.environ.get("EMAILS_FINISH_TIMEOUT"):
        agent.run(finish_timeout=finish_timeout)
    else:
        agent.run()


if __name__ == "__main__":
    main()
