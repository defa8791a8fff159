"""The audit service: lists recorded changes and their authors."""

from __future__ import annotations

from tenure.v1 import access_pb2, audit_pb2, lease_pb2

from sidecar.core.extensions.access.audit import AuditEntry
from sidecar.core.kernel import field_bounds
from sidecar.services.calls import fields as check
from sidecar.services.calls.caller import Answer, Caller, allows_empty_tenant
from sidecar.services.calls.notices import FLEET
from sidecar.services.calls.pages import Page
from sidecar.services.machine_resource import MachineResource


class Audit(MachineResource):
    @allows_empty_tenant
    def list_changes(self, request: audit_pb2.ListChangesRequest, caller: Caller, answer: Answer) -> None:
        since_ms = check.number(request.since_wall_ms, "since_wall_ms", 0, check.TOKEN_MAX)
        wanted = {
            name: check.text(getattr(request, name), name, field_bounds.KEY_BYTES_MAX)
            for name in ("object", "call", "person")
        }
        caller.check_lookup(request.object)
        scope = ("changes", caller.tenant, str(since_ms), *wanted.values())
        page = Page(scope, request.page_size, request.page_token, r"\d{1,18}")
        visible_tenants = caller.tenants if caller.tenant else (FLEET, *caller.tenants)

        def fits(row: AuditEntry) -> bool:
            # Below feature level 3, a rejected ApplyJobs is recorded without a tenant, but names a tenant's jobs.
            # Hide such a row from callers that are confined to one tenant.
            if row.tenant == FLEET and row.call == "ApplyJobs" and caller.peer.access.tenant:
                return False
            return (
                row.tenant in visible_tenants
                # The log is not sorted by wall time, because a leader's clock can be set back.
                and row.wall_ms >= since_ms
                and wanted["object"] in ("", *row.objects)
                and wanted["call"] in ("", row.call)
                and wanted["person"] in ("", row.identity, row.note)
            )

        def produce(info: lease_pb2.ReadInfo) -> audit_pb2.ListChangesResponse:
            rows = self._machine.audit_entries(int(page.after or 0))
            changes = page.scan(rows, lambda row: str(row.number), fits, change_message)
            return audit_pb2.ListChangesResponse(changes=changes, next_page_token=page.next_token, read=info)

        self._read(request, caller, answer, produce)


def change_message(row: AuditEntry) -> audit_pb2.Change:
    return audit_pb2.Change(
        number=row.number,
        wall_ms=row.wall_ms,
        identity=row.identity,
        role=access_pb2.AccessRole.ValueType(row.role),
        address=row.address,
        call=row.call,
        tenant=row.tenant,
        objects=row.objects,
        actor=row.note,
        reason=row.reason,
        refusal=row.refusal,
        detail=row.detail,
        arguments=row.arguments,
    )
