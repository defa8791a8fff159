"""Temporal integration: start one workflow per occurrence, and hold a lease in an activity.

::

    @agent.job("report")
    async def report(run: tenure.Run) -> str:
        return await tenure.temporal.execute(temporal, run, Report.run, run.due.isoformat(), task_queue="reports")

``temporal`` is a ``temporalio.client.Client``.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from typing import Any, Unpack
from urllib.parse import quote

from tenure._api.agent import Agent, LeaseOptions
from tenure._api.client import Client
from tenure._api.fencing import effect_key
from tenure._api.run import Run
from tenure._base import errors
from tenure._durable.default_keys import check_same_work
from tenure._jobs.handler_errors import final_error
from tenure._session.connection import causes
from tenure._session.leases.lease import Lease

try:
    from temporalio import activity
    from temporalio.client import WorkflowFailureError
    from temporalio.common import WorkflowIDConflictPolicy, WorkflowIDReusePolicy
    from temporalio.exceptions import WorkflowAlreadyStartedError
    from temporalio.service import RPCError, RPCStatusCode
except ModuleNotFoundError as missing:
    message = "tenure.temporal needs Temporal's SDK: pip install temporalio"
    raise ModuleNotFoundError(message, name=missing.name) from missing

__all__ = ["activity_key", "execute", "lease", "start", "workflow_key"]
__dir__ = __all__.copy

log = logging.getLogger("tenure")

START_TIMEOUT = timedelta(seconds=30)
CANCEL_TIMEOUT = timedelta(seconds=5)
HEARTBEAT_MAX_S = 1.0
# Interrupt causes that cancel the workflow. After any other cause, the next attempt can wait for the same workflow.
UNWANTED = (causes.KILLED, causes.OPERATOR, causes.CANCELLED, causes.OVERLAP, causes.JOB_DELETED)
# The memo field that records which backfill or manual retry started a workflow, as "<sequence>.<manual retries>".
STARTED_BY = "tenure_started_by"


async def start(temporal: Any, run: Run, workflow: Any, *arguments: Any, key: str = "", **options: Any) -> Any:
    """Start the workflow of this occurrence, unless an earlier attempt already did. Return its handle either way.

    A manual retry or a backfill starts one new workflow with the same id, if the previous one ended without success.

    ``key`` distinguishes several workflows of one occurrence. ``options`` are passed to Temporal's ``start_workflow``.

    Once the run has finished, overlap policies and switches no longer affect the workflow. If an agent freezes while it
    starts a manual retry, its late request can start one more workflow, which `workflow_key` covers.
    """
    name = effect_key(run, key)
    id_options = {
        "id": name,
        "id_conflict_policy": WorkflowIDConflictPolicy.USE_EXISTING,
        "id_reuse_policy": WorkflowIDReusePolicy.REJECT_DUPLICATE,
    }
    conflicts = sorted(id_options.keys() & options.keys())
    if conflicts:
        message = f"Tenure sets {conflicts[0]}, so that an occurrence starts one workflow; for several, use key="
        raise errors.InvalidArgument(message, facts={"field": conflicts[0]})
    options = {"args": arguments, "rpc_timeout": START_TIMEOUT, **options, **id_options}
    options["memo"] = {"tenure_job": f"{run.tenant}/{run.job}", **(options.get("memo") or {})}
    if run.manual_retries or run.origin == "backfill":
        # Name this retry or backfill, so that its later attempts do not replace the workflow again.
        options["memo"][STARTED_BY] = f"{run.sequence}.{run.manual_retries}"
        if await _may_replace(temporal, run, name, options):
            options["id_reuse_policy"] = WorkflowIDReusePolicy.ALLOW_DUPLICATE_FAILED_ONLY
    run.raise_if_cancelled()
    try:
        handle = await temporal.start_workflow(workflow, **options)
    # An earlier attempt started this workflow, and it has finished. Return its handle.
    except WorkflowAlreadyStartedError:
        if isinstance(workflow, str):
            handle = temporal.get_workflow_handle(name, result_type=options.get("result_type"))
        else:
            handle = temporal.get_workflow_handle_for(workflow, name)
    check_same_work(run, key, temporal, [getattr(workflow, "__qualname__", workflow), options["args"]])
    return handle


async def _may_replace(temporal: Any, run: Run, name: str, options: dict[str, Any]) -> bool:
    """Return whether the latest workflow with this id was started before the run's backfill or manual retry."""
    latest = await _describe_workflow(temporal, name, options)
    if latest is None:
        return False
    started_by = await _read_started_by(temporal, name, options, latest)
    sequence, _, retries = started_by.partition(".")
    if sequence != str(run.sequence):  # The original run, which sets no memo, or another backfill started it.
        return True
    # Do not compare with `!=`. After a restore from a backup, the workflow can count more retries than the occurrence.
    return int(retries) < run.manual_retries


async def _read_started_by(temporal: Any, name: str, options: dict[str, Any], latest: Any) -> Any:
    """Return the memo STARTED_BY of a workflow, or "" if it has none. ``latest`` describes its latest run."""
    started_by = await latest.memo_value(STARTED_BY, "")
    if started_by:
        return started_by
    # Continue-as-new can replace the memo, but the first run of the chain still has it.
    first_run_id = latest.raw_info.first_run_id
    if not first_run_id or first_run_id == latest.run_id:
        return ""
    first = await _describe_workflow(temporal, name, options, run_id=first_run_id)
    return await first.memo_value(STARTED_BY, "") if first else ""


async def _describe_workflow(temporal: Any, name: str, options: dict[str, Any], run_id: str | None = None) -> Any:
    """Return the description of a workflow's run, by default the latest, or None if there is no such run."""
    call = {option: options[option] for option in ("rpc_metadata", "rpc_timeout") if option in options}
    try:
        return await temporal.get_workflow_handle(name, run_id=run_id).describe(**call)
    except RPCError as error:
        if error.status != RPCStatusCode.NOT_FOUND:
            raise
        return None


async def execute(temporal: Any, run: Run, workflow: Any, *arguments: Any, key: str = "", **options: Any) -> Any:
    """Start the occurrence's workflow with `start`, and return the workflow's result.

    Raises `Permanent` if the workflow fails, because automatic retries are Temporal's responsibility. The run's
    group, if any, then stops.

    The workflow is cancelled by a kill switch, an operator's interrupt, the overlap policy ``cancel_running``, or the
    deletion of the job. It keeps running if the agent stops or dies, or if the run times out.
    """
    name = effect_key(run, key)
    try:
        handle = await start(temporal, run, workflow, *arguments, key=key, **options)
        return await handle.result()
    except WorkflowFailureError as error:
        cause: BaseException = error
        while cause.__cause__ is not None:
            cause = cause.__cause__
        raise final_error(f"the workflow {name} did not succeed: {cause}") from error
    except (asyncio.CancelledError, errors.RunEnded):
        if run.interrupt_cause in UNWANTED:
            await _cancel(temporal, name)
        raise


async def _cancel(temporal: Any, name: str) -> None:
    try:
        await temporal.get_workflow_handle(name).cancel(rpc_timeout=CANCEL_TIMEOUT)
    except RPCError as error:
        if error.status != RPCStatusCode.NOT_FOUND:
            log.error("could not cancel workflow %s (%s); run: temporal workflow cancel -w %s", name, error, name)


@asynccontextmanager
async def lease(client: Agent | Client, name: str, **options: Unpack[LeaseOptions]) -> AsyncIterator[Lease]:
    """Hold a lease in an activity: ``async with tenure.temporal.lease(agent, name) as lease``. See `Agent.lease`.

    Without ``wait``, this waits for the lease until Temporal cancels the activity. While waiting, it sends heartbeats
    with the previous attempt's details. The block must send its own heartbeats, so that Temporal notices if it hangs.
    """
    info = activity.info()
    options.setdefault("wait", None)
    options.setdefault("metadata", f"{info.activity_type:.60} of {info.workflow_id!s:.120}, attempt {info.attempt}")
    heartbeat_timeout = info.heartbeat_timeout or timedelta.max
    interval_s = min(heartbeat_timeout.total_seconds() / 3, HEARTBEAT_MAX_S)

    async def beat() -> None:
        while True:
            await asyncio.sleep(interval_s)
            activity.heartbeat(*info.heartbeat_details)

    beating = asyncio.create_task(beat())
    try:
        async with client.lease(name, **options) as held:
            beating.cancel()
            yield held
    finally:
        beating.cancel()


def activity_key() -> str:
    """Return an idempotency key for ``once`` that is unique to the current activity and equal in all its attempts.

    The key changes when the workflow is retried. Use `workflow_key` for an effect that must not repeat then.
    """
    info = activity.info()
    return f"{info.workflow_run_id}-{info.activity_id}"


def workflow_key(effect: str) -> str:
    """Return an idempotency key for a named effect of the current activity's workflow, such as ``f"pay-{invoice}"``.

    The key depends only on the workflow id and ``effect``. So it is equal across retries of the activity and of the
    workflow, continue-as-new, manual retries and backfills. An activity id cannot replace the name: it is a counter by
    default, and a retry that takes another path gives the same number to another activity.
    """
    if not isinstance(effect, str) or not effect:
        message = 'workflow_key() needs a name for the effect, such as "pay-invoice-17"'
        raise errors.InvalidArgument(message, facts={"field": "effect"})
    workflow_id = activity.info().workflow_id
    if not workflow_id:
        raise errors.InvalidArgument("this activity was not started by a workflow: use activity_key()")
    # Quoting removes colons from the name, so two different pairs of id and name never have the same key.
    return f"{workflow_id}:{quote(effect, safe='')}"
