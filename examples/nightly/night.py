"""Embeds every customer's new documents each night, through OpenAI's Batch API.

`night:start` splits the work into parts, and reports on them. `night:submit` buys the batch of one part under a budget.
`night:collect` waits for that batch, and names no budget, because it must still run when the money is spent.
"""

import asyncio
import itertools
import json
import os
import time
from collections import Counter
from contextlib import suppress
from typing import Any

import httpx2
import tenure.metering
import tenure.providers
from openai import APIError, AsyncOpenAI, RateLimitError
from openai.types import Batch

from examples.nightly import documents

POLL_S = float(os.environ.get("POLL_S", "60"))
VALIDATION_POLL_S = POLL_S / 12
FULL_QUEUE_WAIT_S = 30 * POLL_S  # Each purchase counts toward OpenAI's 2,000 batches an hour.
BUY_FOR_S = float(os.environ.get("BUY_FOR_S", "28800"))  # A part that is not bought by then is left for the next night.
REPORT_AFTER_S = 22 * 3600  # The report then goes out with whatever is finished.
MODEL = "text-embedding-3-large"
USD_PER_TOKEN = 0.065 / 1_000_000
UNFINISHED = ("pending", "running", "retrying")
JOB: dict[str, Any] = {"owner": "search", "runbook_url": "https://wiki.example/night", "attempts_max": 15}
PART: dict[str, Any] = {**JOB, "overlap_policy": "allow", "concurrent_max": 1_000}

# A batch's ID, and the time to buy its part again if the provider's queue was full.
Purchase = tuple[str, float | None]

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


async def list_batches() -> dict[str, Batch]:
    """Return each purchase's batch, by name. This reads all pages, because the API promises no order."""
    async with agent.limit("openai"):
        return {(batch.metadata or {}).get("part", ""): batch async for batch in openai.batches.list(limit=100)}


def error_codes(batch: Batch) -> list[str]:
    return sorted({each.code or "no code" for each in (batch.errors and batch.errors.data) or []})


async def wait_for_validation(batch: Batch) -> Batch:
    """Return the batch once the provider has accepted or rejected it. A rejected batch costs nothing."""
    while batch.status == "validating":
        await asyncio.sleep(VALIDATION_POLL_S)
        with suppress(APIError):
            async with agent.limit("openai"):
                batch = await openai.batches.retrieve(batch.id)
    return batch


def to_purchase(batch: Batch) -> Purchase:
    was_queue_full = "token_limit_exceeded" in error_codes(batch)
    return batch.id, time.time() + FULL_QUEUE_WAIT_S if was_queue_full else None


async def find_purchase(run: tenure.Run, name: str, file: str, usd: float) -> Purchase | bool | None:
    """Look up an earlier try. A request that was sent can still arrive, so a missing batch never allows another."""
    if batch := (await list_batches()).get(name):
        return to_purchase(await wait_for_validation(batch))
    if run.last_checkpoint != name.encode():
        return None  # Nothing was sent, or the answer was a 429.
    if time.time() < run.json()["until"]:
        raise tenure.NotNow("the outcome of a purchase is not known yet", after=5 * POLL_S)
    return False  # This holds the part for review.


@tenure.effect(key="name", in_doubt=find_purchase)
async def buy(run: tenure.Run, name: str, file: str, usd: float) -> Purchase | None:
    """Buy a batch, or return None if it is too late. The reservation is inside, so a replay does not count again."""
    if time.time() > run.json()["until"]:
        return None
    async with run.reserve(usd=usd) as call:
        async with agent.limit("openai"):
            await run.checkpoint(name)  # From here on, the batch may exist.
            try:
                batch = await openai.batches.create(
                    input_file_id=file, endpoint="/v1/embeddings", completion_window="24h", metadata={"part": name}
                )
            except RateLimitError:
                await run.checkpoint("")
                raise
        batch = await wait_for_validation(batch)
        call.settle(usd=0 if batch.status == "failed" else usd)
    return to_purchase(batch)


async def start_collecting(batch: str) -> tenure.OccurrenceInfo:
    """Return the one occurrence that collects a batch, whoever asks first and however often."""
    return await agent.trigger_job("night:collect", key=batch, payload={"batch": batch})


@agent.job("night:submit", budget="night", **PART)
@tenure.providers.patient
async def submit(run: tenure.Run) -> str | None:
    """Buy a part until the provider has room for it. Return the ref that collects its last batch, if it has any."""
    run.spend(usd=0)  # A run that buys nothing, and reports no cost, would be charged an estimate.
    part = run.json()
    file, usd = await upload(part["ids"])
    batch = None
    for number in itertools.count():  # Each attempt replays the earlier purchases.
        purchase = await buy(run, f"{part['name']}.{number}", file, usd)
        if not purchase:
            await asyncio.to_thread(documents.release, part["ids"], claimed_before=part["until"])
            break
        batch, buy_again_at = purchase
        if not buy_again_at:
            break
        if time.time() < buy_again_at:
            raise tenure.NotNow("the provider's queue is full", after=FULL_QUEUE_WAIT_S)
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
    outcome = ": ".join([f"batches {batch.status}", *error_codes(batch)])
    return {outcome: 1, "documents embedded": len(answers), "errors": len(errors), "tokens": tokens}


@tenure.step
async def plan(run: tenure.Run) -> dict[str, list[int]]:
    return await asyncio.to_thread(documents.claim_parts, run.due.timestamp())


@tenure.step
async def start_parts(run: tenure.Run) -> tuple[list[str], int]:
    """Return each part's ref, and the number of documents. After a crash, the same keys start only missing parts."""
    parts = await plan(run)
    refs = []
    for label, ids in parts.items():
        name = run.key(label)
        payload = {"name": name, "ids": ids, "until": run.due.timestamp() + BUY_FOR_S}
        refs.append((await agent.trigger_job("night:submit", key=name, payload=payload)).ref)
    return refs, sum(map(len, parts.values()))


async def find_collections(submits: list[tenure.OccurrenceInfo]) -> tuple[list[str], int]:
    """Return the refs that collect these parts' batches, and the number of purchases whose batch was not found."""
    refs = [await agent.wait_for_result(each) for each in submits if each.state == "succeeded"]
    # A part that was interrupted after its purchase may be held, or lack the budget to continue.
    sent = [each.checkpoint.decode() for each in submits if each.state != "succeeded" and each.checkpoint]
    batches = {}
    with suppress(APIError):
        batches = await list_batches() if sent else {}
    found = [(await start_collecting(batches[name].id)).ref for name in sent if name in batches]
    return [*filter(None, refs), *found], len(sent) - len(found)


@tenure.step
async def join(run: tenure.Run, refs: list[str], planned: int) -> dict[str, float]:
    """Return the night's totals. A deferral stores no result, so this step polls until the night is over."""
    age_s = time.time() - run.due.timestamp()
    may_wait = age_s < REPORT_AFTER_S
    submits = [await agent.get_occurrence(ref) for ref in refs]
    may_buy = UNFINISHED if age_s < BUY_FOR_S else ("running",)
    if may_wait and any(each.state in may_buy for each in submits):
        raise tenure.NotNow("parts are being submitted", after=POLL_S)
    collects, unknown = await find_collections(submits)
    if may_wait and unknown:
        raise tenure.NotNow("the outcome of a purchase is not known yet", after=5 * POLL_S)

    totals = Counter({"parts not bought": len(refs) - len(collects) - unknown, "parts not known to be bought": unknown})
    for ref in collects:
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
