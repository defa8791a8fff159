"""The table that maps each error to its gRPC status, reason code, outcome and retry delay.

Errors have three sources: ``Reason`` (the state machine rejected the command), ``Failure`` (the proposal produced no
result) and ``Problem`` (the API layer rejected the call). Each error has exactly one row, which unary calls and stream
operations share. docs/reference/errors.md is generated from this table, and a test compares the two.

Rules:
* An outcome is *indefinite* if the write may have been applied. Every such failure has the status DEADLINE_EXCEEDED and
  the reason OUTCOME_UNKNOWN, whatever its cause. The client should retry with the same request id. INTERNAL and any
  status without an ErrorDetail are also indefinite.
* Every other error is *definite*: this try was not applied and never will be. It covers the other tries of its request
  id only if it is *final* (``is_final``).
"""

# ruff: noqa: E501 - the meanings are lines of a table
from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from enum import Enum, unique

import grpc

from sidecar.core.coordination.tenants import KINDS, SEALED_KINDS
from sidecar.core.kernel.commands import Limits
from sidecar.core.kernel.results import Reason, Rejected
from sidecar.proposer.outcomes import Failed, Failure, Outcome
from sidecar.services.calls.rejection import ABOUT_ONE_TRY, ErrorRow
from sidecar.services.calls.rejection import ApiError as ApiError
from sidecar.services.calls.rejection import shorten as shorten
from sidecar.text.warnings import KEY_LIMITS

Code = grpc.StatusCode


@unique
class Problem(Enum):
    """Errors that the API layer raises. Each value is the reason code that callers see."""

    MALFORMED_MESSAGE = "MALFORMED_MESSAGE"
    UNKNOWN_FIELD = "UNKNOWN_FIELD"
    DEADLINE_REQUIRED = "DEADLINE_REQUIRED"
    TENANT_INVALID = "TENANT_INVALID"
    TENANT_NOT_FOUND = "TENANT_NOT_FOUND"
    NOT_ALLOWED = "NOT_ALLOWED"
    TOKEN_INVALID = "TOKEN_INVALID"
    NAME_INVALID = "NAME_INVALID"
    KEY_INVALID = "KEY_INVALID"
    FIELD_REQUIRED = "FIELD_REQUIRED"
    FIELD_INVALID = "FIELD_INVALID"
    FIELD_TOO_LARGE = "FIELD_TOO_LARGE"
    VALUE_OUT_OF_RANGE = "VALUE_OUT_OF_RANGE"
    PAGE_TOKEN_INVALID = "PAGE_TOKEN_INVALID"
    STREAM_PROTOCOL = "STREAM_PROTOCOL"
    STREAM_OPERATIONS_FULL = "STREAM_OPERATIONS_FULL"
    STREAM_ENDED = "STREAM_ENDED"
    SLOW_READER = "SLOW_READER"
    REVISION_COMPACTED = "REVISION_COMPACTED"
    REVISION_FUTURE = "REVISION_FUTURE"
    WATCHERS_FULL = "WATCHERS_FULL"
    DRAINING = "DRAINING"
    READ_NOT_CONFIRMED = "READ_NOT_CONFIRMED"
    WAIT_CANCELLED = "WAIT_CANCELLED"
    NODE_NOT_FOUND = "NODE_NOT_FOUND"
    LEADERSHIP_NOT_TRANSFERRED = "LEADERSHIP_NOT_TRANSFERRED"
    MEMBERS_BUSY = "MEMBERS_BUSY"
    MEMBERS_NOT_CHANGED = "MEMBERS_NOT_CHANGED"
    SNAPSHOT_FAILED = "SNAPSHOT_FAILED"
    INTERNAL = "INTERNAL"


def _row(code: grpc.StatusCode, meaning: str, *, retry_ms: int = 0, definite: bool = True) -> ErrorRow:
    return ErrorRow(code, definite, retry_ms, meaning)


# fmt: off
PROBLEMS: Mapping[Problem, ErrorRow] = {
    Problem.MALFORMED_MESSAGE: _row(Code.INVALID_ARGUMENT, "The request cannot be parsed as the method's message type, or a string field is not valid UTF-8. Fix the encoder."),
    Problem.UNKNOWN_FIELD: _row(Code.INVALID_ARGUMENT, "The client is newer than this sidecar and sent a field that the sidecar does not know. The facts give the field's path and number, and the sidecar's version. Upgrade the sidecar, or leave the field out."),
    Problem.DEADLINE_REQUIRED: _row(Code.INVALID_ARGUMENT, "The call has no deadline, or a stream operation has no `timeout_ms`. Set one, or run the sidecar with `require_deadline` off."),
    Problem.TENANT_INVALID: _row(Code.INVALID_ARGUMENT, "The tenant is empty, too long or has characters that are not allowed."),
    Problem.TENANT_NOT_FOUND: _row(Code.NOT_FOUND, "The tenant is well formed but not configured on this sidecar. Check `TENURE_TENANT` and the sidecar's `tenants`."),
    Problem.NOT_ALLOWED: _row(Code.PERMISSION_DENIED, "The caller's role does not allow this call, or does not apply to this tenant. The facts give the caller's role and the required role. Use the operator socket, or ask an operator."),
    Problem.TOKEN_INVALID: _row(Code.UNAUTHENTICATED, "The access token in the `authorization` metadata is unknown, expired or revoked. Ask an operator for a new one."),
    Problem.NAME_INVALID: _row(Code.INVALID_ARGUMENT, "A lease name, job name or prefix is empty, too long or not printable, or has a slash or a space where none is allowed."),
    Problem.KEY_INVALID: _row(Code.INVALID_ARGUMENT, "An idempotency key is empty, only white space, or longer than 512 bytes."),
    Problem.FIELD_REQUIRED: _row(Code.INVALID_ARGUMENT, "A required field is empty; the fact `field` names it."),
    Problem.FIELD_INVALID: _row(Code.INVALID_ARGUMENT, "A field has an invalid value; the facts name the field and the allowed values."),
    Problem.FIELD_TOO_LARGE: _row(Code.INVALID_ARGUMENT, "A field is longer than its fixed limit; the facts name the field, the size and the limit."),
    Problem.VALUE_OUT_OF_RANGE: _row(Code.INVALID_ARGUMENT, "A number (ttl, wait, capacity, token, ...) is outside its range; the facts name the field and the range."),
    Problem.PAGE_TOKEN_INVALID: _row(Code.INVALID_ARGUMENT, "The page token was not issued for this list, tenant and prefix. Start from the first page."),
    Problem.STREAM_PROTOCOL: _row(Code.INVALID_ARGUMENT, "The client violated the `Connect` protocol, and the stream ends. A stream must attach once, promptly, in its first message. Operation ids start at 1, and each id has one body."),
    Problem.STREAM_OPERATIONS_FULL: _row(Code.RESOURCE_EXHAUSTED, "This stream has reached its fixed limit of pending operations. Wait for results, then resend the operation.", retry_ms=50),
    Problem.STREAM_ENDED: _row(Code.UNAVAILABLE, "The sidecar is closing this stream. Reconnect and resume the session.", retry_ms=100),
    Problem.SLOW_READER: _row(Code.RESOURCE_EXHAUSTED, "The client read too slowly, or a sidecar with many busy streams checks whether this one is still read. A watcher resumes from the fact `resume_revision`; an observer starts again; an agent reconnects and resumes its session.", retry_ms=100),
    Problem.REVISION_COMPACTED: _row(Code.OUT_OF_RANGE, "The events at this revision have been compacted. List again, or watch from the fact `first_revision`."),
    Problem.REVISION_FUTURE: _row(Code.OUT_OF_RANGE, "The revision is beyond the cluster's next revision: it comes from another cluster, or from before a restore. List again."),
    Problem.WATCHERS_FULL: _row(Code.RESOURCE_EXHAUSTED, "This sidecar's limit (`watchers_max`, or `rpcs_max` for observers) or the tenant's quota of watches or lease observers is reached. Close some, or use another node.", retry_ms=5_000),
    Problem.DRAINING: _row(Code.UNAVAILABLE, "The sidecar is shutting down. It serves existing sessions but opens no new ones. Use another sidecar.", retry_ms=1_000),
    Problem.READ_NOT_CONFIRMED: _row(Code.UNAVAILABLE, "A linearizable read could not be confirmed: no leader, or no quorum. Try again, or read with `CONSISTENCY_LOCAL`.", retry_ms=500),
    Problem.WAIT_CANCELLED: _row(Code.ABORTED, "The caller cancelled the operation while it waited. It has left the queue, and had no effect."),
    Problem.NODE_NOT_FOUND: _row(Code.NOT_FOUND, "No node of the cluster has this id; the fact `nodes` lists them."),
    Problem.LEADERSHIP_NOT_TRANSFERRED: _row(Code.FAILED_PRECONDITION, "Leadership did not move: no leader is known, or the target is already the leader, is unreachable or has not caught up. The fact `leader` names the current leader.", retry_ms=1_000),
    Problem.MEMBERS_BUSY: _row(Code.UNAVAILABLE, "Membership cannot change yet: the node has not caught up, the leader is changing, or another change is in progress. Try again.", retry_ms=200),
    Problem.MEMBERS_NOT_CHANGED: _row(Code.FAILED_PRECONDITION, "The change would lose the quorum, or conflicts with the current membership. The message explains what to do first."),
    Problem.SNAPSHOT_FAILED: _row(Code.FAILED_PRECONDITION, "The snapshot could not be written, or another is already being written. The previous snapshot is intact.", retry_ms=1_000),
    Problem.INTERNAL: _row(Code.INTERNAL, "A bug in the sidecar; see its log for details. The request may have been applied.", definite=False),
}

REASONS: Mapping[Reason, ErrorRow] = {
    Reason.EXPIRED_REQUEST: _row(Code.UNAVAILABLE, "The caller's deadline passed before the cluster processed this try, so the try was not applied.", retry_ms=100),
    Reason.REQUEST_ID_REUSED: _row(Code.INVALID_ARGUMENT, "This request id was already used for a different request. Every distinct request needs its own id."),
    Reason.REQUEST_FORGOTTEN: _row(Code.FAILED_PRECONDITION, "The client has acknowledged this operation id, so its outcome was discarded. Operation ids must increase."),
    Reason.REQUESTS_FULL: _row(Code.RESOURCE_EXHAUSTED, "The cluster has reached its limit of remembered requests (`limits_requests_max`). Slow down.", retry_ms=1_000),
    Reason.INVALID_COMMAND: _row(Code.INVALID_ARGUMENT, "A value in the request is out of bounds. The sidecar usually detects this earlier and returns a more specific error."),
    Reason.SESSION_NOT_FOUND: _row(Code.NOT_FOUND, "The session never existed, has expired or was closed. Its leases and runs are lost; open a new session."),
    Reason.SESSION_FOREIGN: _row(Code.PERMISSION_DENIED, "The session belongs to another tenant."),
    Reason.SESSIONS_FULL: _row(Code.RESOURCE_EXHAUSTED, "The cluster's session limit (`limits_sessions_max`, `limits_sessions_per_tenant_max`) or the tenant's session quota is reached. It is not final for an `Attach`, which may be repeated with the same request id.", retry_ms=5_000),
    Reason.SESSION_TAKEN_OVER: _row(Code.ABORTED, "A newer stream has attached to this session, so this stream ends or cannot attach. Do not reconnect unless you intend to take the session back."),
    Reason.LEASE_HELD: _row(Code.ALREADY_EXISTS, "Other sessions hold all of the lease's slots, and any requested wait has timed out. The facts name the holder.", retry_ms=500),
    Reason.LEASE_CAPACITY_MISMATCH: _row(Code.FAILED_PRECONDITION, "The lease is in use with a different capacity. All its holders and waiters must specify the same capacity."),
    Reason.LEASES_FULL: _row(Code.RESOURCE_EXHAUSTED, "The limit of leases (`limits_leases_max`) is reached.", retry_ms=5_000),
    Reason.WAITERS_FULL: _row(Code.RESOURCE_EXHAUSTED, "The queue for this lease is full (`limits_waiters_per_lease_max`, `limits_waiters_max`).", retry_ms=1_000),
    Reason.TOKEN_STALE: _row(Code.FAILED_PRECONDITION, "The fencing token is no longer current: the lease was lost, released or granted again. Stop the work that depends on it."),
    Reason.TOKEN_UNKNOWN: _row(Code.FAILED_PRECONDITION, "The fencing token is larger than any granted for this name, so it comes from somewhere else."),
    Reason.NOT_HOLDER: _row(Code.FAILED_PRECONDITION, "The fencing token is current, but belongs to another session."),
    Reason.LOCK_DELAY: _row(Code.ALREADY_EXISTS, "The previous holder's session expired, and the lock delay that it requested has not passed yet.", retry_ms=500),
    Reason.TRANSFER_TARGET_INVALID: _row(Code.FAILED_PRECONDITION, "The target session is unknown, belongs to another tenant, or already holds the lease. After a graceful transfer, the message says why it did not get the lease."),
    Reason.ELECTION_NOT_FOUND: _row(Code.NOT_FOUND, "There is no such election: it was never declared, or was retired or forgotten."),
    Reason.ELECTION_IN_USE: _row(Code.FAILED_PRECONDITION, "The election cannot be retired, because it has a leader, a standby, or a live replica whose term has just failed."),
    Reason.CHECKPOINTS_FULL: _row(Code.RESOURCE_EXHAUSTED, "The elections' checkpoints above 1 KiB have reached their fixed total of 64 MiB for a tenant, or 128 MiB for the cluster. Store less, or retire unused elections.", retry_ms=5_000),
    Reason.CHECKPOINT_SUPERSEDED: _row(Code.FAILED_PRECONDITION, "The holder of the lease has stored another checkpoint with the same or a higher sequence number."),
    Reason.WAIT_NOT_FOUND: _row(Code.NOT_FOUND, "There is no such waiter in the queue."),
    Reason.RECORD_MISMATCH: _row(Code.FAILED_PRECONDITION, "The key is in use with a different fingerprint, which means that it was reused for different work."),
    Reason.RECORD_NOT_FOUND: _row(Code.NOT_FOUND, "There is no record of this key: it was never started, or its retention has expired."),
    Reason.RECORD_NOT_RUNNING: _row(Code.FAILED_PRECONDITION, "The record has no running attempt to complete or fail."),
    Reason.ATTEMPT_STALE: _row(Code.FAILED_PRECONDITION, "This is not the current attempt of the record or occurrence. Discard the work, or check the current state before you decide."),
    Reason.FENCE_STALE: _row(Code.FAILED_PRECONDITION, "The fencing token that protects the record is no longer current. Discard the work."),
    Reason.RECORDS_FULL: _row(Code.RESOURCE_EXHAUSTED, "The records fill their share of the smallest voter's disk or memory, a quota, or a limit that is set (`limits_records_max`, `limits_record_bytes_max`). New keys, triggers and backfills leave an eighth of each limit to the effects of accepted work, which waits if that is used too. No key is evicted before its retention ends.", retry_ms=5_000),
    Reason.STEPS_FULL: _row(Code.RESOURCE_EXHAUSTED, "The limit of stored step results (`limits_step_bytes_max`) is reached. Results of unfinished occurrences are never evicted, and one job cannot take all the space. The run continues without the stored result. If it then fails, its occurrence waits for space.", retry_ms=5_000),
    Reason.EFFECT_CLAIMED: _row(Code.FAILED_PRECONDITION, "The effect happens once for its job, and another occurrence has it in doubt, has requested its approval, or was denied that approval. Skip the item."),
    Reason.RECORD_RESULT_MISMATCH: _row(Code.FAILED_PRECONDITION, "The attempt was already completed with a different result. The first result is kept."),
    Reason.RECORD_OWNED_BY_OTHER: _row(Code.FAILED_PRECONDITION, "The running attempt belongs to another session."),
    Reason.JOB_NOT_FOUND: _row(Code.NOT_FOUND, "There is no job of this name. Names are exact; `tenure job ls` lists them."),
    Reason.JOB_REVISION_MISMATCH: _row(Code.FAILED_PRECONDITION, "The job is not at the expected revision, or exists although it was expected not to. No part of the request was applied. Check the job, then decide whether to retry."),
    Reason.JOB_REVISION_GONE: _row(Code.NOT_FOUND, "The job never had this revision, or it is no longer kept."),
    Reason.JOB_DELETED: _row(Code.PERMISSION_DENIED, "An operator has deleted the job, so the same definition in an agent's code does not create it again. Change the definition, or apply the job explicitly."),
    Reason.JOBS_FULL: _row(Code.RESOURCE_EXHAUSTED, "The limit on the number of jobs, or on the total size of their stored revisions, is reached (`limits_jobs_max`, `limits_job_bytes_max`).", retry_ms=5_000),
    Reason.JOB_IN_DOUBT: _row(Code.FAILED_PRECONDITION, "The job has a held occurrence or an effect in doubt, which an erasure would hide. Nothing was deleted. Resolve it as `tenure status` advises, and erase the job again."),
    Reason.JOB_BEHIND: _row(Code.UNAVAILABLE, "The scheduler has not yet processed all due times of the job's current schedule, and a change would lose them. Or an earlier job of that name is still being erased. The sidecar retries until the deadline, and you can retry after that.", retry_ms=100),
    Reason.OCCURRENCE_NOT_FOUND: _row(Code.NOT_FOUND, "There is no such occurrence: the job was not due then, or the occurrence is no longer in its history. `tenure explain JOB TIME` shows which."),
    Reason.OCCURRENCE_NOT_HELD: _row(Code.FAILED_PRECONDITION, "Only an occurrence with an unknown outcome can be resolved. A failed or missed one can be given up, once."),
    Reason.OCCURRENCES_FULL: _row(Code.RESOURCE_EXHAUSTED, "Unfinished and held occurrences fill `limits_occurrences_max`, or their data and the jobs' revisions fill `limits_job_bytes_max`. Finish, cancel or resolve some, or raise the limit. An occurrence whose checkpoint is rejected waits for space.", retry_ms=5_000),
    Reason.RUN_NOT_FOUND: _row(Code.NOT_FOUND, "The run never existed, or was ended by a timeout, a switch, the loss of its session or an earlier report. Discard the work."),
    Reason.RUN_STALE: _row(Code.FAILED_PRECONDITION, "The fencing token does not match the run, or the run belongs to another session. Discard the work."),
    Reason.RUN_ACTIVE: _row(Code.FAILED_PRECONDITION, "The run is still running, so its cost cannot be corrected yet, and its effects cannot get a missing result. Nor can those that it replays be forgotten, or its job be erased. Wait for its end, or interrupt it."),
    Reason.RUN_INTERRUPTED: _row(Code.FAILED_PRECONDITION, "The run was asked to stop, so only a report that ends it is accepted."),
    Reason.SWITCHED_OFF: _row(Code.FAILED_PRECONDITION, "An active switch forbids the request; the facts give the switch, who set it, when and why. Work that is already running can still report its outcome.", retry_ms=5_000),
    Reason.SWITCH_NOT_FOUND: _row(Code.NOT_FOUND, "There is no such switch, or it ended long ago and is no longer kept."),
    Reason.SWITCH_STALE: _row(Code.FAILED_PRECONDITION, "The switch has ended; the fact `current_switch_id` names the active switch that replaced it, if any."),
    Reason.SWITCH_STRONGER: _row(Code.FAILED_PRECONDITION, "A stronger switch is active for this scope. Clear that switch first."),
    Reason.SWITCH_PROTECTED: _row(Code.PERMISSION_DENIED, "The switch was set by a higher role, or the caller is an agent and did not set it. The fact `needs` names the role that can clear, replace or override it."),
    Reason.TOKEN_CREATOR_INVALID: _row(Code.UNAUTHENTICATED, "The caller's access token expired or was revoked before the new token was created."),
    Reason.TOKEN_AMBIGUOUS: _row(Code.FAILED_PRECONDITION, "Several expired or revoked access tokens had this name. Select one by its id."),
    Reason.TOKEN_EXISTS: _row(Code.ALREADY_EXISTS, "A valid access token has this name. Revoke it first, or choose another name."),
    Reason.TOKEN_NOT_FOUND: _row(Code.NOT_FOUND, "There is no valid access token with this name in this tenant."),
    Reason.TOKENS_FULL: _row(Code.RESOURCE_EXHAUSTED, "The tenant's quota or the cluster's fixed limit of valid access tokens is reached. Revoke some.", retry_ms=5_000),
    Reason.SWITCHES_FULL: _row(Code.RESOURCE_EXHAUSTED, "The limit of active switches (`limits_switches_max`) is reached.", retry_ms=5_000),
    Reason.LIMIT_REACHED: _row(Code.RESOURCE_EXHAUSTED, "A shared limit has no capacity for this request within the caller's wait time.", retry_ms=1_000),
    Reason.BUDGET_NOT_FOUND: _row(Code.NOT_FOUND, "There is no such budget. `tenure budget ls` lists them."),
    Reason.BUDGET_IN_USE: _row(Code.FAILED_PRECONDITION, "A job or another budget refers to this budget. Remove that reference first."),
    Reason.BUDGETS_FULL: _row(Code.RESOURCE_EXHAUSTED, "There are as many budgets as `limits_jobs_max` or the tenant's quota of jobs allows. Raise that, or remove some.", retry_ms=5_000),
    Reason.APPROVAL_NOT_FOUND: _row(Code.NOT_FOUND, "The approval is not open. `tenure approval ls` lists the open ones."),
    Reason.OCCURRENCE_NOT_RETRYABLE: _row(Code.FAILED_PRECONDITION, "The occurrence cannot be continued. The fact `cause` is one of: state, range, records_gone, superseded, forgotten, effect_in_doubt, earlier_restore, at_most_once, no_step, checkpoint."),
    Reason.OCCURRENCE_PROTECTED: _row(Code.PERMISSION_DENIED, "Ask an operator. Agents may retry only failed and missed occurrences."),
    Reason.APPROVAL_TARGET_MISMATCH: _row(Code.FAILED_PRECONDITION, "The job has another `approval.notify`. `tenure job show JOB` prints it."),
    Reason.APPROVAL_PROTECTED: _row(Code.PERMISSION_DENIED, "Ask an operator to delete a job that needs approvals. Ask an operator of all tenants to exceed a budget of the fleet."),
    Reason.JOB_PROTECTED: _row(Code.PERMISSION_DENIED, "Ask an operator. Agents cannot change, delete or stop a protected job, or trigger it with their own payload. They cannot set the options `protected` and `free`."),
    Reason.SHARED_LIMITS_FULL: _row(Code.RESOURCE_EXHAUSTED, "The fixed maximum of shared limits is reached. Remove some.", retry_ms=5_000),
}

# These rows apply to definite failures. An indefinite failure always uses the OUTCOME_UNKNOWN row.
FAILURES: Mapping[Failure, ErrorRow] = {
    Failure.NO_LEADER: _row(Code.UNAVAILABLE, "No leader is known, or it cannot be reached. Elections take about a second.", retry_ms=500),
    Failure.OVERLOADED: _row(Code.RESOURCE_EXHAUSTED, "The call waited too long for its turn, or the sidecar has too many requests in flight (`inflight_max`, `queue_max`, `rpcs_max`) or too few open files for a new session. Try again after the retry delay.", retry_ms=100),
    Failure.DEADLINE: _row(Code.UNAVAILABLE, "The deadline passed before this try was sent to the cluster.", retry_ms=100),
    Failure.TOO_LARGE: _row(Code.INVALID_ARGUMENT, "The request does not fit into one Raft log entry (`entry_bytes_max`)."),
    Failure.OUTCOME_UNKNOWN: _row(Code.DEADLINE_EXCEEDED, "The deadline passed or the leader changed before the outcome was known, so the request may have been applied. Retry with the same request id to get the outcome.", definite=False),
    Failure.NOT_ENABLED: _row(Code.FAILED_PRECONDITION, "The cluster is being upgraded, and some nodes do not support this request yet; the message names them. Upgrade those nodes, then try again. The clients and the command line also report this for a cluster below feature level 10."),
    Failure.STOPPING: _row(Code.UNAVAILABLE, "The sidecar is shutting down. Use another sidecar.", retry_ms=1_000),
}

# The core's texts are equal in every release, so they cannot be improved there. Callers get these texts
# instead. Each one is filled from the facts that the core gives for its reason.
MESSAGES: Mapping[Reason, str] = {
    Reason.SESSION_NOT_FOUND: "the session was not found: it has expired, was closed, or never existed",
    Reason.LOCK_DELAY: "the previous holder's session expired, and its lock delay lasts another {remaining_ms} ms",
    Reason.JOB_BEHIND: "job {job}: the scheduler has not yet processed the due times of its current schedule, or it is being erased",
    Reason.OCCURRENCE_NOT_FOUND: "job {job} has no such occurrence: it never existed, or is no longer in the history",
    Reason.SWITCH_STRONGER: "a stronger switch is active ({mode} {switch_id}): clear it first",
}
# fmt: on


def problem(what: Problem, message: str, *, retry_delay_ms: int = 0, **facts: object) -> ApiError:
    """Build the error for a call that the API layer rejects."""
    return ApiError(
        what.value, PROBLEMS[what], message, {name: str(value) for name, value in facts.items()}, retry_delay_ms
    )


def rejection(reason: Reason, message: str, /, **facts: object) -> ApiError:
    """Build the error for a call that the API layer rejects for one of the state machine's reasons."""
    return ApiError(reason.name, REASONS[reason], message, {name: str(value) for name, value in facts.items()})


def error_from_rejection(refusal: Rejected) -> ApiError:
    """Build the error for a command that the state machine rejected."""
    reason = refusal.reason
    facts = dict(refusal.facts)
    message = refusal.message
    # MESSAGES has clearer texts than the core. But keep the proposer's SESSION_NOT_FOUND text, which names the session.
    if reason in MESSAGES and "session_id" not in facts:
        with suppress(KeyError):  # The rejection may lack a fact that the clearer text needs.
            message = MESSAGES[reason].format_map(facts)
    if "limit_value" in facts:
        message = _explain_limit(message, facts)
    return ApiError(reason.name, REASONS[reason], message, facts, refusal.retry_delay_ms)


def _explain_limit(message: str, facts: Mapping[str, str]) -> str:
    """Replace the core's name of a limit by what changes that limit."""
    name = facts["limit"]
    if name.startswith("share of "):
        return f"{message}. An operator can raise that quota: see `tenure tenant share --help`"
    message = message.replace(f"the limit {name} of", "the limit of")
    if (kind := name.removesuffix("_max")) in SEALED_KINDS:
        what, remedy = KEY_LIMITS[kind]
        return f"{KINDS[kind][2]}: {what} is full. {remedy.removesuffix('.')}"
    if name == "checkpoint_bytes_max":
        return f"{message}. It is fixed, or lower with little memory. Store smaller ones, or retire unused elections"
    if name in Limits.__struct_fields__:
        remedy = f"raise the setting limits_{name} on every node, or add memory if that setting is higher"
        return f"{message}. To allow more, {remedy}"
    return f"{message}. This limit is fixed, so remove those that are unused"


def error_from_failure(failure: Failed) -> ApiError:
    """Build the error for a proposal that produced no result."""
    if failure.definite:
        kind = failure.failure
        return ApiError(reason_of(kind), FAILURES[kind], failure.message, retry_delay_ms=failure.retry_delay_ms)
    return outcome_unknown(failure.message, failure.failure.name)


def reason_of(failure: Failure) -> str:
    """Return the reason code that callers see for a failure."""
    return "NOT_ENABLED_YET" if failure is Failure.NOT_ENABLED else failure.name


def error_from_outcome(outcome: Outcome) -> ApiError:
    """Build the error for a proposal that was rejected or failed."""
    if isinstance(outcome, Rejected):
        return error_from_rejection(outcome)
    if isinstance(outcome, Failed):
        return error_from_failure(outcome)
    raise AssertionError(f"{outcome!r} is no answer to what was proposed")


def outcome_unknown(message: str, cause: str) -> ApiError:
    """Build the error for a request that may or may not have been applied."""
    kind = Failure.OUTCOME_UNKNOWN
    return ApiError(kind.name, FAILURES[kind], message, {"cause": cause})


def session_gone(session: str, **facts: object) -> ApiError:
    """Build the error for a session that does not exist or has ended."""
    message = f"session {session} was not found: it has expired, was closed, or never existed"
    return rejection(Reason.SESSION_NOT_FOUND, message, session_id=session, **facts)


def key_reused(start: str, key: str, **facts: object) -> ApiError:
    """Build the error for a key that is known with another payload. The core's own text names no key."""
    message = (
        f"{start} with the key {key!r} and another payload, so nothing was started. "
        "If this is new work, use a new key. If it is the same work, send the same payload as the first time"
    )
    return rejection(Reason.RECORD_MISMATCH, message, key=key, **facts)


def is_final(reason: str) -> bool:
    """Return whether an error covers every try of its request id, because it is cached or all are invalid alike."""
    row = dict(table())[reason]
    is_node_full = row.code is Code.RESOURCE_EXHAUSTED and reason not in Reason.__members__
    return row.definite and row.code is not Code.UNAVAILABLE and not is_node_full and reason not in ABOUT_ONE_TRY


def table() -> Iterator[tuple[str, ErrorRow]]:
    """Yield every reason code that a caller can see, with its row."""
    for what, row in PROBLEMS.items():
        yield what.value, row
    for reason, row in REASONS.items():
        yield reason.name, row
    for failure, row in FAILURES.items():
        yield reason_of(failure), row
