"""The tenant service: usage, quotas and default webhooks."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from functools import partial

from tenure.v1 import lease_pb2, tenant_pb2

from sidecar.core import commands
from sidecar.core.coordination.tenants import (
    EVENTS,
    KINDS,
    NOTIFICATIONS_KIND,
    OBSERVERS,
    REQUESTS,
    SEALED_KINDS,
    WATCHES,
)
from sidecar.core.extensions.access.audit import ALL_PARTITIONS_MAX, Section, capacity_of
from sidecar.core.jobs.specification import WebhookTargets
from sidecar.services.calls import fields as check
from sidecar.services.calls.caller import Answer, Caller, allows_empty_tenant
from sidecar.services.calls.errors import Problem
from sidecar.services.calls.resource import revision_response
from sidecar.services.machine_resource import MachineResource
from sidecar.services.translate import webhooks
from sidecar.text.redacted import hide_url

QUOTA_MAX = 2**53
# Every kind for which a tenant can have a quota.
QUOTA_KINDS = (
    *(kind for kind in KINDS if kind not in SEALED_KINDS),
    REQUESTS,
    WATCHES,
    OBSERVERS,
    EVENTS,
    NOTIFICATIONS_KIND,
)


class Tenants(MachineResource):
    def list_tenants(self, request: tenant_pb2.ListTenantsRequest, caller: Caller, answer: Answer) -> None:
        def produce(info: lease_pb2.ReadInfo) -> tenant_pb2.ListTenantsResponse:
            default = self._machine.quotas.get("")
            return tenant_pb2.ListTenantsResponse(
                cluster=tenant_pb2.Tenant(uses=self._uses(""), hooks=self._fleet_webhooks(caller)),
                tenants=[self._tenant(tenant) for tenant in sorted(caller.tenants)],
                default_shares=dict(default.most) if default else {},
                read=info,
            )

        self._read(request, caller, answer, produce)

    @allows_empty_tenant
    def set_tenant_shares(self, request: tenant_pb2.SetTenantSharesRequest, caller: Caller, answer: Answer) -> None:
        for kind, most in request.shares.items():
            if kind not in QUOTA_KINDS:
                raise check.invalid(Problem.FIELD_INVALID, "shares", kind, ", ".join(QUOTA_KINDS))
            check.number(most, f"shares[{kind}]", 0, QUOTA_MAX)
        command = commands.SetQuotas(
            tenant=caller.tenant, most=tuple(sorted(request.shares.items())), **caller.attribution(request)
        )
        maximums = self._maximums()
        warnings = [
            f"{kind}={most} is above the maximum of {maximums[kind]}, which still applies. A quota can only lower it"
            for kind, most in command.most
            if kind in maximums and most > maximums[kind]
        ]
        respond = partial(tenant_pb2.SetTenantSharesResponse, warnings=warnings)
        self._change(command, request, caller, answer, revision_response(respond))

    def _maximums(self) -> dict[str, int]:
        """Return the most that a tenant can have of each kind, whatever its quota. Requests have no maximum."""
        hub = self._runtime.hub
        return {
            **{kind: usage.limit for kind, usage in self._machine.usage.items()},
            **{streams.kind: streams.limit for streams in (hub.watches, hub.observers)},
            EVENTS: self._machine.limits.events_max,
            NOTIFICATIONS_KIND: self._machine.notifications_max,
        }

    @allows_empty_tenant
    def set_tenant_hooks(self, request: tenant_pb2.SetTenantHooksRequest, caller: Caller, answer: Answer) -> None:
        targets = {name: getattr(request.hooks, name) for name in WebhookTargets._fields}
        command = commands.SetWebhooks(
            tenant=caller.tenant,
            hooks=WebhookTargets(**{name: webhooks.target(text, f"hooks.{name}") for name, text in targets.items()}),
            **caller.attribution(request),
        )
        warnings = list(webhooks.warnings(self._runtime, caller.tenant, targets))
        respond = partial(tenant_pb2.SetTenantHooksResponse, warnings=warnings)
        self._change(command, request, caller, answer, revision_response(respond))

    def _tenant(self, tenant: str) -> tenant_pb2.Tenant:
        shown = tenant_pb2.Tenant(tenant=tenant, uses=self._uses(tenant), hooks=self._webhooks(tenant))
        quotas = self._machine.quotas.get(tenant)
        if quotas is not None:
            shown.has_shares = True
            shown.actor = quotas.actor
            shown.reason = quotas.reason
            shown.set_wall_ms = quotas.wall_ms
        return shown

    def _webhooks(self, tenant: str) -> tenant_pb2.Hooks | None:
        scope = self._machine.default_webhooks.get(tenant)
        return tenant_pb2.Hooks(**scope.hooks._asdict()) if scope is not None else None

    def _fleet_webhooks(self, caller: Caller) -> tenant_pb2.Hooks | None:
        """Return the fleet's webhooks. A caller of one tenant sees only the hosts of their URLs."""
        found = self._webhooks("")
        if found is None or not caller.peer.access.tenant:
            return found
        return tenant_pb2.Hooks(**{field.name: hide_url(target) for field, target in found.ListFields()})

    def _uses(self, tenant: str) -> Iterator[tenant_pb2.Use]:
        """Yield a tenant's usage and quota for each resource. Tenant "" means the whole cluster."""
        for kind, usage in self._machine.usage.items():
            used = usage.used.get(tenant, 0) if tenant else usage.total
            if kind == "tokens":  # Expired tokens keep their rows until the next token is created.
                used = self._count_valid_tokens(tenant)
            yield tenant_pb2.Use(kind=kind, used=used, most=usage.most(tenant) if tenant else usage.limit)

        history = self._machine.event_history
        events_max = self._machine.limits.events_max
        if tenant:
            yield tenant_pb2.Use(kind=EVENTS, used=history.used[tenant], most=history.most(tenant, events_max))
        else:  # The cluster keeps up to ``events_max`` recent events, and as many older ones.
            yield tenant_pb2.Use(kind=EVENTS, used=len(history), most=2 * events_max)

        for streams in (self._runtime.hub.watches, self._runtime.hub.observers):
            used = streams.used(tenant) if tenant else streams.total
            most = streams.most(tenant) if tenant else streams.limit
            yield tenant_pb2.Use(kind=streams.kind, used=used, most=most)
        yield from self._retained(tenant)

    def _count_valid_tokens(self, tenant: str) -> int:
        """Count a tenant's unexpired access tokens. Tenant "" means those of all tenants."""
        now_ms = self._runtime.clock.wall_ms()
        owners = [row.tenant for row in self._machine.tokens() if row.tenant and now_ms < row.expires_wall_ms]
        return owners.count(tenant) if tenant else len(owners)

    def _retained(self, tenant: str) -> Iterator[tenant_pb2.Use]:
        """Yield the usage of the outbox, the request cache and the audit log."""
        machine = self._machine
        tenants = (tenant,) if tenant else self._runtime.settings.tenants
        waiting = len(machine.outboxes.get(tenant, ()) if tenant else machine.notifications)
        yield tenant_pb2.Use(kind=NOTIFICATIONS_KIND, used=waiting, most=sum(map(machine.notifications_quota, tenants)))
        results = machine.request_results(tenant)
        yield tenant_pb2.Use(kind="request_results", used=results, most=machine.limits.requests_max)
        yield from self._audit_uses(tenants if tenant else (*tenants, ""))  # The fleet has partitions of its own.

    def _audit_uses(self, owners: Collection[str]) -> Iterator[tenant_pb2.Use]:
        """Yield the usage of the audit log, which has a partition for each owner and section, and one overall limit."""
        machine = self._machine
        of_agents = [section for section in Section if section is not Section.PEOPLE]
        for kind, sections in (("audit_rows", [Section.PEOPLE]), ("agent_audit_rows", of_agents)):
            used = sum(machine.audit_rows((owner, section)) for owner in owners for section in sections)
            most = len(owners) * sum(map(capacity_of, sections))
            yield tenant_pb2.Use(kind=kind, used=used, most=min(most, ALL_PARTITIONS_MAX))
