"""Receives the provider's webhooks. Each only ends a wait, so one that is early, late, repeated or lost is harmless."""

import os
from contextlib import suppress

import tenure
from fastapi import FastAPI, HTTPException, Request
from openai import APIError

from examples.nightly.night import agent, openai, start_collecting

app = FastAPI()


@app.post("/")
async def wake(request: Request) -> None:
    try:
        event = openai.webhooks.unwrap(await request.body(), request.headers, secret=os.environ["WEBHOOK_SECRET"])
    except ValueError:
        raise HTTPException(400, "The signature is missing or wrong.") from None
    if not event.type.startswith("batch."):
        return
    try:
        async with agent.limit("openai"):
            batch = await openai.batches.retrieve(event.data.id)
        if "part" in (batch.metadata or {}):  # Other programs may share the account.
            with suppress(tenure.NotFound):  # The batch was collected long ago.
                await agent.retry_job(await start_collecting(batch.id), wake=True)
    except (APIError, tenure.TenureError):
        raise HTTPException(503, "Try again later.") from None
