"""Protected jobs, which agents run but cannot change.

Rules
  * Only an operator sets or removes ``protected``, and changes or deletes a protected job.
  * An agent's apply that differs from a protected job in nothing but ``protected`` succeeds and changes nothing,
    because released clients cannot send that field.
  * An agent may trigger, retry and wake a protected job. It cannot give the job another payload, and cannot pause,
    drain or kill it.
  * A definition from code never changes a protected job and never protects one, whichever role its session has
    (definitions.py).
  * A notification carries text of the job that it reports on. So only a protected job or a default webhook can notify a
    protected job (webhooks.py).
  * Only an operator sets ``free``, because a free job starts under a budget that is exhausted.
"""

from __future__ import annotations

from msgspec.structs import replace

from sidecar.core.jobs.specification import JobSpec
from sidecar.core.kernel.identity import Author, Role
from sidecar.core.kernel.results import Reason, Rejected, reject


def is_agent(by: Author | None) -> bool:
    """Return whether a request comes from a role below operator. The cluster's own requests have no author."""
    return by is not None and by.role < Role.OPERATOR


def effective_spec(present: JobSpec | None, wanted: JobSpec, by: Author | None) -> JobSpec:
    """Return the specification that an apply asks for. An agent's apply does not ask to remove the protection."""
    if present is not None and present.protected and is_agent(by):
        return replace(wanted, protected=True)
    return wanted


def check_change(name: str, present: JobSpec | None, wanted: JobSpec, by: Author | None) -> Rejected | None:
    """Return the rejection for replacing ``present`` (None for a new job) with ``wanted``, or None."""
    if not is_agent(by) or wanted == present:
        return None
    if present is not None and present.protected:
        return check_action(name, present, "change it", by)
    if wanted.protected:
        return reject_option(name, "protected")
    was_free = present is not None and present.free
    if wanted.free and not was_free:
        return reject_option(name, "free")
    return None


def check_action(name: str, spec: JobSpec, action: str, by: Author | None) -> Rejected | None:
    """Return a rejection if an agent attempts ``action``, such as "delete it", on a protected job."""
    if not spec.protected or not is_agent(by):
        return None
    remedy = "Ask an operator to do that, or to apply the job without the option protected"
    return _reject(name, f"job {name} is protected, so only an operator can {action}. {remedy}")


def reject_option(name: str, option: str) -> Rejected:
    remedy = "Remove the option, or ask an operator to apply the job from a job file"
    return _reject(name, f"job {name}: only an operator's apply can set the option {option}. {remedy}")


def _reject(name: str, message: str) -> Rejected:
    return reject(Reason.JOB_PROTECTED, message, job=name, needs="operator")
