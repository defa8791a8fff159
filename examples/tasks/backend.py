"""The web API. Tenure holds all its data: a job `task:CUSTOMER:ID` for each task, and a budget for each customer."""

import asyncio
import hashlib
import json
import os
import secrets
from contextlib import suppress
from datetime import datetime, timedelta
from pathlib import Path
from typing import Annotated, Any

import tenure
from fastapi import Body, Cookie, Depends, FastAPI, HTTPException, Request, Response
from fastapi.responses import FileResponse, JSONResponse
from pydantic import BaseModel, Field, ValidationError

backend = tenure.Agent("task-backend", token=os.environ["OPERATOR_TOKEN"], timeout=10)
app = FastAPI(lifespan=backend.lifespan)
UNFINISHED = ("pending", "running", "retrying")
TASKS_MAX = 20
COOKIE_AGE_S = 400 * 86_400  # Browsers allow no more. Each visit renews it.


def sign_in(account: Annotated[str, Cookie()] = "") -> str:
    """Return the customer's opaque ID. Each browser is one customer: put your own authentication here."""
    if len(account) < 32:
        raise HTTPException(401, "You are signed out. Reload the page.")
    return hashlib.sha256(account.encode()).hexdigest()[:24]


Customer = Annotated[str, Depends(sign_in)]


def own_job(customer: Customer, task: str) -> str:
    """Build the name from the signed-in customer, so that no request can name another's job or a pattern."""
    if not (task.isascii() and task.isalnum() and len(task) <= 32):
        raise HTTPException(404)
    return f"task:{customer}:{task}"


Job = Annotated[str, Depends(own_job)]
Flag = Annotated[bool, Body(embed=True)]


class Task(BaseModel, extra="forbid", str_strip_whitespace=True):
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
        (tenure.LimitReached, 409, "We have no capacity for that. Try again later."),
        (tenure.SwitchedOff, 409, "We have suspended this task. Try again later."),
    ):
        if isinstance(error, kind):
            return JSONResponse({"detail": text}, status)
    print(f"{request.url.path}: {error}", flush=True)
    # Even a definite error is no failure of the request: an earlier call or an earlier try may have made the change.
    return JSONResponse({"detail": "The outcome is unknown. Repeating this request is safe."}, 503)


@app.get("/")
def page(account: Annotated[str, Cookie()] = "") -> Response:
    response = FileResponse(Path(__file__).with_name("page.html"), headers={"Cache-Control": "no-store"})
    account = account if len(account) >= 32 else secrets.token_hex(16)
    response.set_cookie("account", account, max_age=COOKIE_AGE_S, httponly=True, samesite="lax")
    return response


async def jobs_of(customer: str) -> list[str]:
    return [job.name async for job in backend.list_jobs(f"task:{customer}:*")]


@app.post("/tasks/{task}")
async def create(customer: Customer, job: Job, form: Task) -> dict[str, list[str]]:
    """Create a task under an ID that the browser has chosen, so that a repeated request creates no second one."""
    if len(set(await jobs_of(customer)) - {job}) >= TASKS_MAX:
        raise HTTPException(409, f"You can have {TASKS_MAX} tasks.")
    budget = f"customer:{customer}"
    try:
        await backend.get_budget(budget)  # Keep a cap that an operator has changed.
    except tenure.NotFound:
        await backend.set_budget(budget, usd="1/month")
    options = form.options(customer)
    options.update({"protected": True, "budget": budget, "owner": "tasks", "runbook_url": "https://wiki.example/tasks"})
    options["remove_when_over"] = False  # A past reminder stays listed, so that it is erased with the account.
    try:
        await backend.apply_job(job, expected_revision=0, **options)
    except tenure.JobConflict:
        existing: Any = (await backend.get_job(job)).options
        if json.loads(existing["payload"]) != options["payload"]:
            raise HTTPException(412, "Your earlier try has added a task. To add this one too, add it again.") from None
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
    # A run keeps its payload once it has started, or if "Run now" has created it, which gives it a sequence number.
    keeps_payload = any(each.attempt or each.sequence for each in await backend.occurrences(job, state=UNFINISHED))
    if new["payload"] != old["payload"] and keeps_payload:
        reply["warnings"].append("An unfinished run may not use this change. To apply it, cancel and run again.")
    return reply


@app.put("/tasks/{task}/enabled")
async def pause_or_resume(job: Job, enabled: Flag) -> None:
    await backend.edit_job(job, enabled=enabled)


@app.post("/tasks/{task}/runs")
async def run_now(job: Job, key: Annotated[str, Body(embed=True, pattern="^[0-9a-z]{1,32}$")]) -> dict[str, list[str]]:
    """Start a run. The browser keeps its key until it has an answer, so a repeated request starts no second one."""
    unfinished = await backend.occurrences(job, state=UNFINISHED)
    if any(each.waits_for_budget for each in unfinished):
        raise HTTPException(409, "Your budget for this month is spent. The task continues when there is more.")
    if any(not each.approval_id for each in unfinished):  # A second click would queue another run.
        raise HTTPException(409, "This task is already running.")
    run = await backend.trigger_job(job, key=key, retention_ms=timedelta(days=1))
    return {"warnings": ["Your earlier try has already started this run."] if run.repeated else []}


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
        raise HTTPException(404, "That email no longer waits for a decision. Its task shows what has happened.")
    await backend.decide_approval(approval, approve=approve, actor=customer)


@app.delete("/tasks/{task}")
async def erase(job: Job) -> None:
    """Stop the task, and then erase it. After an error it is still listed, so the customer can try again."""
    await backend.edit_job(job, enabled=False)
    for occurrence in await backend.occurrences(job, state=UNFINISHED):
        with suppress(tenure.OccurrenceCancelled, tenure.OccurrenceFailed, tenure.OccurrenceUnknown):
            await backend.wait_for_result(await backend.cancel_occurrence(occurrence))
    try:
        await backend.delete_job(job, erase=True)
    except tenure.Definite as error:
        if error.reason != "JOB_IN_DOUBT":
            raise
        raise HTTPException(409, "A task is paused but not deleted. We must first check its last email.") from None


@app.delete("/account")
async def delete_account(customer: Customer, response: Response) -> None:
    for error in await asyncio.gather(*map(erase, await jobs_of(customer)), return_exceptions=True):
        if error and not isinstance(error, tenure.NotFound):  # An earlier try may be erasing the same tasks.
            raise error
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
        if run.state == "unknown":
            state = "may have finished"
        elif run.waits_for_budget:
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
    try:
        tasks = await asyncio.gather(*map(describe_task, await jobs_of(customer)))
    except tenure.NotFound:  # A task was erased while it was being read.
        tasks = await asyncio.gather(*map(describe_task, await jobs_of(customer)))
    tasks.sort(key=lambda task: (task["time"], task["prompt"]))
    return {"tasks": tasks, "approvals": await requests_of(customer), "spending": spending}
