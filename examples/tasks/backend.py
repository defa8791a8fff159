"""The web API. Tenure holds all its data: a job `task:CUSTOMER:ID` for each task, and a budget for each customer."""

import asyncio
import hashlib
import json
import os
import secrets
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any

import tenure
from fastapi import Body, Cookie, Depends, FastAPI, HTTPException, Request, Response
from fastapi.responses import FileResponse, JSONResponse, StreamingResponse
from pydantic import BaseModel, Field

backend = tenure.Agent("task-backend", token=os.environ["OPERATOR_TOKEN"])
app = FastAPI(lifespan=backend.lifespan)
UNFINISHED = ("pending", "running", "retrying")
TASKS_MAX = 20


def sign_in(account: Annotated[str, Cookie(min_length=32)]) -> str:
    """Return the customer's opaque ID. Each browser is one customer: put your own authentication here."""
    return hashlib.sha256(account.encode()).hexdigest()[:24]


Customer = Annotated[str, Depends(sign_in)]


def own_job(customer: Customer, task: str) -> str:
    """Build the name from the signed-in customer, so that no request can name another's job or a pattern."""
    if not task.isalnum():
        raise HTTPException(404)
    return f"task:{customer}:{task}"


Job = Annotated[str, Depends(own_job)]
Flag = Annotated[bool, Body(embed=True)]


class Task(BaseModel):
    prompt: str = Field(min_length=1, max_length=2_000)
    time: str = Field(pattern=r"^[0-9]{2}:[0-9]{2}$")
    zone: str
    email: bool

    def options(self, customer: str) -> tenure.JobOptions:
        hour, minute = self.time.split(":")
        payload = {**self.model_dump(), "customer": customer}
        return {"schedule": f"{minute} {hour} * * *", "zone": self.zone, "payload": payload}


@app.exception_handler(tenure.TenureError)
def explain_error(request: Request, error: tenure.TenureError) -> Response:
    """Reply in the product's words, because Tenure's own messages are for operators."""
    for kind, status, text in (
        (tenure.NotFound, 404, "That no longer exists."),
        (tenure.InvalidArgument, 422, "Check the time and the time zone."),
        (tenure.Skipped, 409, "This task is already running."),
    ):
        if isinstance(error, kind):
            return JSONResponse({"detail": text}, status)
    print(f"{request.url.path}: {error}", flush=True)
    return JSONResponse({"detail": "That could not be completed. Try again later."}, 503)


@app.get("/")
def page(account: Annotated[str, Cookie()] = "") -> Response:
    response = FileResponse(Path(__file__).with_name("page.html"), headers={"Cache-Control": "no-store"})
    response.set_cookie("account", account or secrets.token_hex(16), httponly=True, samesite="lax")
    return response


async def jobs_of(customer: str) -> list[str]:
    return [job.name async for job in backend.list_jobs(f"task:{customer}:*")]


@app.post("/tasks")
async def create(customer: Customer, form: Task) -> None:
    if len(await jobs_of(customer)) >= TASKS_MAX:
        raise HTTPException(409, f"You can have {TASKS_MAX} tasks.")
    budget = f"customer:{customer}"
    try:
        await backend.get_budget(budget)  # Keep a cap that an operator has changed.
    except tenure.NotFound:
        await backend.set_budget(budget, usd="1/month")
    options = form.options(customer)
    options.update({"protected": True, "budget": budget, "owner": "tasks", "runbook_url": "https://wiki.example/tasks"})
    await backend.apply_job(own_job(customer, secrets.token_hex(8)), **options)


@app.put("/tasks/{task}")
async def edit(customer: Customer, job: Job, form: Task) -> None:
    await backend.edit_job(job, **form.options(customer))


@app.put("/tasks/{task}/enabled")
async def pause_or_resume(job: Job, enabled: Flag) -> None:
    await backend.edit_job(job, enabled=enabled)


@app.post("/tasks/{task}/runs")
async def run_now(job: Job) -> None:
    if any(each.waits_for_budget for each in await backend.occurrences(job, state=UNFINISHED)):
        raise HTTPException(409, "Your budget for this month is spent. The task continues when there is more.")
    await backend.trigger_job(job, must_run=True)


@app.delete("/tasks/{task}/runs/{run}")
async def cancel(job: Job, run: str) -> None:
    await backend.cancel_occurrence(f"{job}@{run}")


async def requests_of(customer: str) -> dict[str, Any]:
    """Return the emails to approve, by ID. A request with another cause would let the customer exceed a budget."""
    requests = await backend.list_approvals(f"task:{customer}:*")
    return {each.id: json.loads(each.arguments)["text"] for each in requests if each.cause == "action"}


@app.put("/approvals/{approval}")
async def decide(customer: Customer, approval: str, approve: Flag) -> None:
    if approval not in await requests_of(customer):  # IDs are guessable.
        raise HTTPException(404)
    await backend.decide_approval(approval, approve=approve, actor=customer)


@app.delete("/tasks/{task}")
async def erase(job: Job) -> None:
    """Stop the task, and then erase it. After an error it is still listed, so the customer can try again."""
    await backend.edit_job(job, enabled=False)
    for occurrence in await backend.occurrences(job, state=UNFINISHED):
        with suppress(tenure.OccurrenceCancelled, tenure.OccurrenceFailed):
            await backend.wait_for_result(await backend.cancel_occurrence(occurrence))
    await backend.delete_job(job, erase=True)


@app.delete("/account")
async def delete_account(customer: Customer, response: Response) -> None:
    await asyncio.gather(*map(erase, await jobs_of(customer)))
    with suppress(tenure.NotFound):
        await backend.delete_budget(f"customer:{customer}")
    response.delete_cookie("account")


async def describe_task(job: str) -> dict[str, Any]:
    options: Any = (await backend.get_job(job)).options
    listed = await backend.occurrences(job)
    shown = listed[:5] + [each for each in listed[5:] if each.state in UNFINISHED]
    runs = []
    for run in await asyncio.gather(*map(backend.get_occurrence, shown)):
        is_open = run.state in UNFINISHED
        text = (run.checkpoint if is_open else run.result).decode()
        state = "needs approval" if run.approval_id else run.state
        if run.waits_for_budget:
            state = "waits for budget"
            text = ""
        run_id = run.ref.rpartition("@")[2]
        runs.append({"id": run_id, "due": run.due_wall_ms, "state": state, "open": is_open, "text": text})
    return {**json.loads(options["payload"]), "id": job.rpartition(":")[2], "enabled": options["enabled"], "runs": runs}


@app.get("/account")
async def describe_account(customer: Customer) -> dict[str, Any]:
    spending = ""
    with suppress(tenure.NotFound):
        budget = await backend.get_budget(f"customer:{customer}")
        spending = f"${budget.spent.usd:.2f} of ${budget.cap.usd:.2f} spent this month"
    tasks = await asyncio.gather(*map(describe_task, await jobs_of(customer)))
    tasks.sort(key=lambda task: (task["time"], task["prompt"]))
    return {"tasks": tasks, "approvals": await requests_of(customer), "spending": spending}


@app.get("/events")
def watch(customer: Customer) -> Response:
    async def events() -> AsyncIterator[str]:
        # uvicorn waits for open streams before it stops. This one ends after five seconds, and the browser reconnects.
        for _ in range(10):
            with suppress(tenure.NotFound):  # A task was erased while it was being read.
                yield f"retry: 100\ndata: {json.dumps(await describe_account(customer))}\n\n"
            await asyncio.sleep(0.5)

    return StreamingResponse(events(), media_type="text/event-stream")
