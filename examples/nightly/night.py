"""Embeds every customer's new documents each night, through OpenAI's Batch API.

`night:start` splits the work into parts, and reports on them. `night:submit` buys the batch of one part under a budget.
`night:collect` waits for that batch, and names no budget, because it must still run when the money is spent.
"""

import asyncio
import json
import os
import time
from collections import Counter
from typing import Any

import httpx2
import tenure.metering
import tenure.providers
from openai import APIError, AsyncOpenAI

from examples.nightly import documents

POLL_S = float(os.environ.get("POLL_S", "60"))
BUY_FOR_S = float(os.environ.get("BUY_FOR_S", "14400"))  # A part without budget by then is left for another night.
REPORT_AFTER_S = 22 * 3600  # The report then goes out with whatever is finished.
MODEL = "text-embedding-3-large"
USD_PER_TOKEN = 0.065 / 1_000_000
UNFINISHED = ("pending", "running", "retrying")
JOB: dict[str, Any] = {"owner": "search", "runbook_url": "https://wiki.example/night", "attempts_max": 15}
PART: dict[str, Any] = {**JOB, "overlap_policy": "allow", "concurrent_max": 1_000}

agent = tenure.Agent("embedder", slots=8)
openai = AsyncOpenAI(
    base_url=os.environ["PROVIDER_URL"],
    api_key=os.environ["PROVIDER_KEY"],
    http_client=tenure.metering.async_client(),  # It lets `patient` wait out a failed poll.
    max_retries=0,  # After a timeout, the SDK's own retry would buy a second batch.
    timeout=30,
)


@tenure.step
async def upload(ids: list[int]) -> tuple[str, float]:
    """Return the input file's ID, and the most that its batch can cost: no byte makes more than one model token."""
    texts = await asyncio.to_thread(documents.read, ids)
    request = {"method": "POST", "url": "/v1/embeddings"}
    lines = [{**request, "custom_id": str(id), "body": {"model": MODEL, "input": text}} for id, text in texts.items()]
    content = "\n".join(map(json.dumps, lines)).encode()
    async with agent.limit("openai"):
        file = await openai.files.create(file=("part.jsonl", content), purpose="batch")
    return file.id, USD_PER_TOKEN * sum(len(text.encode()) for text in texts.values())


async def list_bought(run: tenure.Run) -> dict[str, str]:
    """Return the ID of each part's batch, among those that the provider has created since the run was due."""
    bought = {}
    async with agent.limit("openai"):
        async for batch in openai.batches.list(limit=100):  # The SDK fetches further pages, newest first.
            if batch.created_at < run.due.timestamp() - 3600:  # The hour allows for the provider's clock.
                break
            bought[(batch.metadata or {}).get("part", "")] = batch.id
    return bought


async def find_batch(run: tenure.Run, part: str, file: str, usd: float) -> str | None:
    return (await list_bought(run)).get(part)


@tenure.effect(key="part", one_write=True, in_doubt=find_batch)
async def buy(run: tenure.Run, part: str, file: str, usd: float) -> str | None:
    """Return the batch's ID, or None if it is too late. The reservation is inside, so a replay does not count again."""
    if time.time() > run.json()["until"]:
        return None
    async with run.reserve(usd=usd) as call, agent.limit("openai"):
        batch = await openai.batches.create(
            input_file_id=file, endpoint="/v1/embeddings", completion_window="24h", metadata={"part": part}
        )
        call.settle(usd=usd)
    return str(batch.id)


async def start_collecting(batch: str) -> tenure.OccurrenceInfo:
    """Return the one occurrence that collects a batch, whoever asks first and however often."""
    return await agent.trigger_job("night:collect", key=batch, payload={"batch": batch})


@agent.job("night:submit", budget="night", retry_initial="10s", **PART)  # A lookup should not overtake a slow request.
@tenure.providers.patient
async def submit(run: tenure.Run) -> str | None:
    run.spend(usd=0)  # A run that buys nothing, and reports no cost, would be charged an estimate.
    part = run.json()
    batch = await buy(run, part["name"], *await upload(part["ids"]))
    return (await start_collecting(batch)).ref if batch else None


async def download(file: str | None) -> list[dict[str, Any]]:
    if not file:
        return []
    async with agent.limit("openai"):
        return [json.loads(line) for line in (await openai.files.content(file)).content.splitlines()]


@agent.job("night:collect", **PART)
@tenure.providers.patient
async def collect(run: tenure.Run) -> dict[str, int]:
    """Store a batch's vectors, and count its outcomes. It is safe to repeat. A step would replay its first poll."""
    async with agent.limit("openai"):
        batch = await openai.batches.retrieve(run.json()["batch"])
    if batch.status not in ("completed", "failed", "expired", "cancelled"):
        raise tenure.NotNow(f"the batch is {batch.status}", after=POLL_S)
    # An expired or cancelled batch is billed for the requests that it finished, and a completed one can have errors.
    answers = {int(line["custom_id"]): line["response"]["body"] for line in await download(batch.output_file_id)}
    errors = await download(batch.error_file_id)
    await asyncio.to_thread(documents.save, {id: body["data"][0]["embedding"] for id, body in answers.items()})
    tokens = sum(body["usage"]["total_tokens"] for body in answers.values())
    return {f"batches {batch.status}": 1, "documents embedded": len(answers), "errors": len(errors), "tokens": tokens}


@tenure.step
async def plan(run: tenure.Run) -> dict[str, list[int]]:
    return await asyncio.to_thread(documents.claim_parts, run.due.timestamp())


@tenure.step
async def start_parts(run: tenure.Run) -> tuple[dict[str, str], int]:
    """Return each part's ref, and the number of documents. After a crash, the same keys start only missing parts."""
    parts = await plan(run)
    refs = {}
    for label, ids in parts.items():
        name = run.key(label)
        payload = {"name": name, "ids": ids, "until": run.due.timestamp() + BUY_FOR_S}
        refs[name] = (await agent.trigger_job("night:submit", key=name, payload=payload)).ref
    return refs, sum(map(len, parts.values()))


@tenure.step
async def join(run: tenure.Run, refs: dict[str, str], planned: int) -> dict[str, float]:
    """Return the night's totals. A deferral stores no result, so this step polls until the night is over."""
    age_s = time.time() - run.due.timestamp()
    may_wait = age_s < REPORT_AFTER_S
    submits = {name: await agent.get_occurrence(ref) for name, ref in refs.items()}
    may_buy = UNFINISHED if age_s < BUY_FOR_S else ("running",)
    if may_wait and any(each.state in may_buy for each in submits.values()):
        raise tenure.NotNow("parts are being submitted", after=POLL_S)

    # A part that died just after its purchase may have no budget to continue. The provider knows its batch.
    collects = {name: await agent.wait_for_result(each) for name, each in submits.items() if each.state == "succeeded"}
    missing = "parts not bought"
    try:
        bought = await list_bought(run) if len(collects) < len(refs) else {}
    except APIError:
        if may_wait:
            raise tenure.NotNow("the provider's list of batches is unavailable", after=POLL_S) from None
        bought = {}
        missing = "parts not known to be bought"
    for name in refs.keys() & bought.keys() - collects.keys():
        collects[name] = (await start_collecting(bought[name])).ref

    totals = Counter({missing: sum(not collects.get(name) for name in refs)})
    for ref in filter(None, collects.values()):
        state = (await agent.get_occurrence(ref)).state
        if may_wait and state in UNFINISHED:
            raise tenure.NotNow("batches are being collected", after=POLL_S)
        totals.update(await agent.wait_for_result(ref) if state == "succeeded" else {"batches not collected": 1})
    totals["documents planned"] = planned
    totals["documents in failed or missing batches"] = planned - totals["documents embedded"] - totals["errors"]
    return {**totals, "usd": round(totals["tokens"] * USD_PER_TOKEN, 6)}


@tenure.effect(one_write=True)
async def send_report(totals: dict[str, float]) -> None:
    async with httpx2.AsyncClient(timeout=30) as http:
        (await http.post(os.environ["REPORT_URL"], json=totals)).raise_for_status()


@agent.job("night:start", schedule="0 1 * * *", starting_deadline="23h", catch_up_window="23h", **JOB)
async def start(run: tenure.Run) -> dict[str, float]:
    totals = await join(run, *await start_parts(run))
    await send_report(totals)
    return totals


if __name__ == "__main__":
    agent.run()
