"""Validates webhook targets and reports notifications that could not be delivered."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from shlex import quote
from urllib.parse import urlsplit

from sidecar.core.extensions.notifications.notifications import Notification
from sidecar.core.extensions.notifications.receivers import (
    CHATS,
    PAGERS,
    check_options,
    has_unknown_options,
    receiver_of,
)
from sidecar.core.extensions.notifications.webhooks import is_job
from sidecar.core.jobs.jobs import Job
from sidecar.core.jobs.specification import JobSpec, notify_of
from sidecar.core.kernel.field_bounds import URL_BYTES_MAX
from sidecar.core.machine import Machine
from sidecar.duties import webhook_urls
from sidecar.duties.approval_links import why_no_link
from sidecar.duties.webhooks import why_not_sent
from sidecar.services.calls import fields as check
from sidecar.services.calls.access.secret_text import secret
from sidecar.services.calls.errors import Problem
from sidecar.services.runtime import Runtime
from sidecar.text.display import pluralize
from sidecar.text.durations import utc
from sidecar.text.redacted import HIDDEN, hide_url, is_placeholder


def target(text: str, field: str) -> str:
    """Validate a notification target: a URL, a job name, or "" for none. Raise ApiError if it is invalid."""
    if not text:
        return ""
    if is_job(text):
        return check.job_name(text, field)
    check.text(text, field, URL_BYTES_MAX)
    reject_placeholder(text, field)
    if wrong := webhook_urls.check_url(text) or check_options(text):
        allowed = f"an http or https URL, or the name of a job; {wrong}"
        # Hide a URL with credentials entirely. ``hide_url`` would take a password with a '/' for a part of the host.
        shown = HIDDEN if "@" in text else hide_url(text)
        raise check.invalid(Problem.FIELD_INVALID, field, shown, allowed)
    return text


def reject_placeholder(value: str | bytes, field: str) -> None:
    """Raise ApiError if a payload or a webhook URL is a placeholder, which must not replace the real value."""
    if is_placeholder(value):
        remedy = "the real value, not the placeholder that viewers and diffs get; export the job as an operator"
        raise check.invalid(Problem.FIELD_INVALID, field, value, remedy)


def warnings(runtime: Runtime, tenant: str, targets: Mapping[str, str]) -> Iterator[str]:
    """Yield a warning for each target that will not be notified. ``targets`` is keyed by the options' names."""
    machine = runtime.proposer.machine
    settings = runtime.settings
    for name, target_name in targets.items():
        if not target_name:
            continue
        if is_job(target_name):
            # A target of the fleet (no tenant) cannot be checked, because each tenant has its own job of that name.
            if tenant and machine.job(tenant, target_name) is None:
                # Released clients recognize these words, and drop the warning if their program defines that job.
                yield f"{name}: there is no job {target_name} yet"
            continue
        if why := why_not_sent(target_name, settings.hooks_allowed, settings.hooks_key):
            yield f"{name}: nothing will be sent there, because {why}"
        if has_unknown_options(target_name):
            yield f"{name}: a part after '#' is ignored. The options are format=NAME and routing_key=KEY"


def job_warnings(runtime: Runtime, tenant: str, name: str, spec: JobSpec) -> Iterator[str]:
    notify = notify_of(spec)
    yield from warnings(runtime, tenant, spec.hooks._asdict() | {"approval.notify": notify})
    yield from (f"{hook}: no job notifies itself" for hook, each in spec.hooks._asdict().items() if each == name)
    # Check only the tenant's own budget, because the target of a fleet budget is hidden from tenants.
    budget = runtime.proposer.machine.budgets.table.get((tenant, spec.budget))
    if budget is not None:
        yield from budget_warnings(runtime, tenant, budget.name, budget.spec.notify)
    if receiver_of(notify) in CHATS:
        yield from no_link_warnings(runtime, notify)


def budget_warnings(runtime: Runtime, tenant: str, name: str, notify: str) -> Iterator[str]:
    return warnings(runtime, tenant, {f"budget {name}: notify": notify})


def no_link_warnings(runtime: Runtime, notify: str) -> Iterator[str]:
    if why := why_no_link(notify, runtime.settings.page_url):
        yield f"approval.notify: its messages have no approval links, because {why}"


def link_warnings(job: Job | None, spec: JobSpec) -> Iterator[str]:
    """Yield warnings if no operator has confirmed the job's ``approval.notify``."""
    notify = notify_of(spec)
    could_get_links = notify and not is_job(notify) and receiver_of(notify) not in PAGERS
    if job is None or notify != notify_of(job.spec):
        return  # The target is not stored yet, as in a dry run.
    if notify == job.trusted_notify:
        return
    if could_get_links:
        yield (
            "approval.notify: this address gets no approval links and no payloads, because it was set by an agent, "
            "from code, or under an older release. An operator can confirm the address: "
            f"tenure approval trust {quote(f'{job.tenant}/{job.name}')} URL"
        )
    if job.trusted_notify:
        yield "approval.notify: an agent or code has changed it. The target that an operator had set is still notified"


def list_undelivered(machine: Machine, tenant: str, job: str) -> list[Notification]:
    """Return the failed notifications about a job and about the budgets that cover it, oldest first."""
    found = machine.job(tenant, job)
    budgets = () if found is None else machine.budgets.covering(tenant, found.spec.budget)
    rows = machine.failed_notifications()
    return [row for row in rows if (row.tenant, row.job) == (tenant, job) or (row.tenant, row.budget) in budgets]


def warn_of_drops(machine: Machine, tenant: str, wall_ms: int) -> Iterator[str]:
    """Yield a warning about the notifications that a tenant has recently lost. Tenant "" means all tenants."""
    for row in machine.dropped_notifications(wall_ms):
        if tenant in ("", row.tenant):
            owner = f"tenant {row.tenant}" if row.tenant else "the fleet"
            most = machine.notifications_quota(row.tenant)
            limit = "its quota of notifications" if most < machine.notifications_max else "the setting limits_jobs_max"
            yield (
                f"{owner} has dropped {pluralize(row.count, 'notification')} before delivery, the last at "
                f"{utc(row.wall_ms)}. Its outbox keeps {most}, for a week. Repair slow webhooks, or raise {limit}"
            )


def needs_repair(machine: Machine, row: Notification) -> bool:
    """Return whether an undelivered notification's target is still in use, and has accepted nothing since."""
    if row.target_recovered:
        return False
    defaults = (machine.default_webhooks.get(tenant) for tenant in (row.tenant, ""))
    targets = [target for scope in defaults if scope is not None for target in scope.hooks]
    if job := machine.job(row.tenant, row.job):
        targets += (*job.spec.hooks, notify_of(job.spec))
    if budget := machine.budgets.table.get((row.tenant, row.budget)):
        targets.append(budget.spec.notify)
    return row.target in targets


def describe_failure(row: Notification) -> str:
    """Describe one failed notification. The URL's path is omitted because it may contain a secret."""
    parts = urlsplit(row.target)
    target_name = f"job {row.target}" if is_job(row.target) else f"{parts.scheme}://{parts.netloc}"
    tries = "once" if row.tries == 1 else f"{row.tries} times"
    next_step = "it will be retried" if row.next_ms >= 0 else "it will not be retried"
    about = f"{row.tenant}/{row.job}, {row.event}"
    if row.election:
        about = f"election {row.tenant}/{row.election}, {row.event}"
    if row.node:
        about = f"voter {row.node}, {row.event}"
    if row.is_certificate:
        about = f"certificate, {row.event}"
    if row.is_about_keys:
        about = f"keys of tenant {row.tenant}, {row.event}"
    if row.budget:
        name = f"budget {row.tenant}/{row.budget}" if row.tenant else f"fleet budget {row.budget}"
        about = f"{name}, {row.what.removeprefix('budget_')}"
    trouble = secret(row.trouble, "the delivery failed")  # The receiver's response may repeat the URL.
    return f"A notification has not reached {target_name} ({about}): {trouble}; tried {tries}, {next_step}"
