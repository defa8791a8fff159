"""The commands for approvals."""

from __future__ import annotations

from sidecar.core.jobs.specification import Decision
from sidecar.core.kernel.commands import Command
from sidecar.core.kernel.field_bounds import Actor, Fingerprint, JobName, Name, ReasonText, Tenant
from sidecar.core.kernel.levels import Feature


class DecideApproval(Command, frozen=True, tag=97):
    LEVEL = Feature.APPROVALS
    REQUIRED = ("actor",)

    tenant: Tenant
    approval: Name
    decision: Decision
    actor: Actor
    reason: ReasonText = ""
    # True if the caller may act for all tenants.
    for_fleet: bool = False


class AddApprovalLink(Command, frozen=True, tag=98):
    LEVEL = Feature.APPROVALS
    REQUIRED = ("actor",)

    tenant: Tenant
    approval: Name
    digest: Fingerprint
    actor: Actor
    reason: ReasonText = ""
    # True if the caller may act for all tenants.
    for_fleet: bool = False


class TrustApprovalTarget(Command, frozen=True, tag=107):
    """Let a job's ``approval.notify`` receive approval links, if it equals ``notify``."""

    LEVEL = Feature.STRICT_APPROVALS
    REQUIRED = ("tenant", "name", "notify", "actor")

    tenant: Tenant
    name: JobName
    notify: ReasonText
    actor: Actor
    reason: ReasonText = ""


class TrustApprovalPattern(Command, frozen=True, tag=114):
    """Trust ``notify`` for present and future jobs. If it is empty, withdraw the pattern's targets instead."""

    LEVEL = Feature.TRUSTED_PATTERNS
    REQUIRED = ("tenant", "name", "actor")

    tenant: Tenant
    name: JobName  # a prefix, followed by "*"
    notify: ReasonText
    actor: Actor
    reason: ReasonText = ""
