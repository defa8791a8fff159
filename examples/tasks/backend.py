"""The web API. Tenure holds all its data: a job `task:CUSTOMER:ID` for each task, and a budget for each customer."""

import asyncio
import hashlib
import json
import os
import secrets
from collections.abc import AsyncIterator
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Annotated, Any

import tenure
from fastapi import Body, Cookie, Depends, FastAPI, HTTPException, Request, Response
from fastapi.responses import FileResponse, JSONResponse, StreamingResponse
from pydantic import BaseModel, Field, ValidationError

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
    if not (task.isascii() and task.isalnum()):
        raise HTTPException(404)
    return f"task:{customer}:{task}"


Job = Annotated[str, Depends(own_job)]
Flag = Annotated[bool, Body(embed=True)]


class Task(BaseModel, extra="forbid"):
    prompt: str = Field(min_length=1, max_length=2_000)
    time: str = Field(pattern=r"^([0-9]{4}-[0-9]{2}-[0-9]{2}[ T])?[0-9]{2}:[0-9]{2}$")  # With a date, it runs once.
    zone: str = Field(min_length=1)  # A new task with an empty zone would run in UTC.
    email: bool

    def options(self, customer: str) -> tenure.JobOptions:
        hour, minute = self.time.split(":")
        schedule = f"{minute} {hour} * * *" if hour.isdecimal() else self.time
        return {"schedule": schedule, "zone": self.zone, "payload": {**self.model_dump(), "customer": customer}}


def is_blank(name: str, value: object) -> bool:
    """Return whether a form or a model means "leave this field alone". For a flag, false is a value."""
    if isinstance(value, str):
        return value.strip().lower() in ("", "null", "undefined") or value == "None"
    return not value and not (name == "email" and value == 0)


async def warnings_of(job: str) -> dict[str, list[str]]:
    """Return what the caller should know about a schedule that is valid, but may not be what they meant."""
    found = await backend.get_job(job)
    due = found.options and found.options["schedule"]
    has_passed = isinstance(due, datetime) and due < datetime.now(due.tzinfo)
    return {"warnings": [*found.warnings, *(["That time has passed."] if has_passed else [])]}


@app.exception_handler(tenure.TenureError)
def explain_error(request: Request, error: tenure.TenureError) -> Response:
    """Reply in the product's words, because Tenure's own messages are for operators."""
    for kind, status, text in (
        (tenure.NotFound, 404, "That no longer exists."),
        (tenure.InvalidArgument, 422, "Check the time and the time zone."),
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
async def create(customer: Customer, form: Task) -> dict[str, list[str]]:
    if len(await jobs_of(customer)) >= TASKS_MAX:
        raise HTTPException(409, f"You can have {TASKS_MAX} tasks.")
    budget = f"customer:{customer}"
    try:
        await backend.get_budget(budget)  # Keep a cap that an operator has changed.
    except tenure.NotFound:
        await backend.set_budget(budget, usd="1/month")
    options = form.options(customer)
    options.update({"protected": True, "budget": budget, "owner": "tasks", "runbook_url": "https://wiki.example/tasks"})
    options["remove_when_over"] = False  # A past reminder stays listed, so that it is erased with the account.
    job = own_job(customer, secrets.token_hex(8))
    await backend.apply_job(job, **options)
    return await warnings_of(job)


@app.put("/tasks/{task}")
async def edit(customer: Customer, job: Job, changes: dict[str, Any]) -> dict[str, list[str]]:
    before = await backend.get_job(job)
    old: Any = before.options
    fields = json.loads(old["payload"]) | {name: each for name, each in changes.items() if not is_blank(name, each)}
    del fields["customer"]
    try:
        await backend.edit_job(job, expected_revision=before.revision, **Task(**fields).options(customer))
    except ValidationError as error:
        raise HTTPException(422, "; ".join(f"{each['loc'][0]}: {each['msg']}" for each in error.errors())) from None
    except tenure.JobConflict:
        raise HTTPException(409, "The task has just changed. Try again.") from None

    new: Any = (await backend.get_job(job)).options
    reply = await warnings_of(job)
    has_started = any(each.attempt for each in await backend.occurrences(job, state=UNFINISHED))
    if new["payload"] != old["payload"] and has_started:
        reply["warnings"].append("An unfinished run may not use this change. To apply it, cancel and run again.")
    return reply


@app.put("/tasks/{task}/enabled")
async def pause_or_resume(job: Job, enabled: Flag) -> None:
    await backend.edit_job(job, enabled=enabled)


@app.post("/tasks/{task}/runs")
async def run_now(job: Job) -> None:
    unfinished = await backend.occurrences(job, state=UNFINISHED)
    if any(each.waits_for_budget for each in unfinished):
        raise HTTPException(409, "Your budget for this month is spent. The task continues when there is more.")
    if any(not each.approval_id for each in unfinished):  # A second click would queue another run.
        raise HTTPException(409, "This task is already running.")
    await backend.trigger_job(job)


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
