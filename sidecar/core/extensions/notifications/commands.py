"""The commands for notification targets and deliveries."""

from __future__ import annotations

from typing import Annotated

from sidecar.core.jobs.specification import WebhookTargets
from sidecar.core.jobs.specification_checks import WEBHOOK_TARGETS
from sidecar.core.kernel import field_bounds as bounds
from sidecar.core.kernel.commands import Command
from sidecar.core.kernel.field_bounds import Actor, Bound, JobName, ReasonText, Tenant
from sidecar.core.kernel.levels import Feature


class SetWebhooks(Command, frozen=True, tag=81):
    """Set the default notification targets for jobs that define none. Tenant "" sets the defaults of the fleet."""

    LEVEL = Feature.WEBHOOKS
    REQUIRED = ("actor", "reason")

    tenant: Tenant
    hooks: WebhookTargets
    actor: Actor
    reason: ReasonText

    def problem(self) -> str | None:
        return bounds.texts_problem(self.hooks, "hooks.", WEBHOOK_TARGETS)


class ReportLate(Command, frozen=True, tag=82):
    """Report that a job should have succeeded by ``by_ms`` and has not. The leader proposes this.

    ``met_ms`` is the value of ``Job.met_ms`` that the leader saw. A success changes that value, so the report is
    ignored if the job has succeeded in the meantime. Both fields are wall times.
    """

    LEVEL = Feature.WEBHOOKS
    REPEATABLE = True
    IS_DUTY = True

    tenant: Tenant
    name: JobName
    met_ms: Annotated[int, Bound(0, bounds.COUNT_MAX)]
    by_ms: Annotated[int, Bound(0, bounds.COUNT_MAX)]


class RecordDelivery(Command, frozen=True, tag=83):
    """Record the outcome of the leader's attempt to deliver a notification. ``tries`` counts the earlier attempts."""

    LEVEL = Feature.WEBHOOKS
    REPEATABLE = True
    IS_DUTY = True

    number: Annotated[int, Bound(0, bounds.COUNT_MAX)]
    tries: Annotated[int, Bound(0, bounds.COUNT_MAX)]
    trouble: ReasonText = ""  # the delivery error; empty on success


class RecordMessage(Command, frozen=True, tag=112):
    """Record the outcome of one message, which can carry several notifications. It replaces ``RecordDelivery``."""

    LEVEL = Feature.ALERTS
    REPEATABLE = True
    IS_DUTY = True

    sent: tuple[tuple[int, int, int], ...]  # the ``number``, ``tries`` and ``times`` of each notification
    trouble: ReasonText = ""  # the delivery error; empty on success
    retry_after_ms: Annotated[int, Bound(0, bounds.RETRY_AFTER_MAX_MS)] = 0
    gone: bool = False
    overtaken: tuple[int, ...] = ()  # the earlier notifications that a success leaves out of date


class ReportCertificates(Command, frozen=True, tag=117):
    """Report all nodes whose certificate or CA needs a renewal. The leader proposes this."""

    LEVEL = Feature.CERTIFICATE_ALERTS
    REPEATABLE = True
    IS_DUTY = True

    nodes: tuple[str, ...]
    reason: ReasonText = ""  # empty if none of the nodes is reachable
    has_expired: bool = False

    def problem(self) -> str | None:
        fits = all(bounds.fits(node, 1, bounds.NAME_BYTES_MAX) for node in self.nodes)
        return None if fits and len(self.nodes) <= bounds.NODES_MAX else f"nodes must be up to {bounds.NODES_MAX} ids"


class ReportVoter(Command, frozen=True, tag=118):
    """Report that a voter is unreachable or not ready, or that this has ended. The leader proposes this."""

    LEVEL = Feature.VOTER_ALERTS
    REPEATABLE = True
    IS_DUTY = True

    node: Annotated[str, Bound(1, bounds.NAME_BYTES_MAX)]
    is_unavailable: bool
    reason: ReasonText = ""
