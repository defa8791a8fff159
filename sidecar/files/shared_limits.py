"""Reads the ``limits`` section of a job file, which lists the limits that jobs share.

Each limit has a ``name`` and bounds, which use the API's field names. With ``fleet: true``, the limit covers all
tenants together. If one of its ``trusted_tenants`` then reports an HTTP 429, the limit pauses for all tenants.
``tenant`` overrides the file's tenant.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from sidecar.files.job_fields import Fields, Report
from sidecar.files.yaml_nodes import Entry, Mapping, Node, as_list

if TYPE_CHECKING:
    from tenure.v1 import limit_pb2

SHOULD_BE = "a limit is a mapping: name, and runs_at_once or starts_per_minute"


def read(items: list[Node], tenant: str, report: Report) -> list[limit_pb2.Limit]:
    """Return the limits in a ``limits`` section. Add errors to ``report``."""
    limits: list[limit_pb2.Limit] = []
    for item in items:
        if not isinstance(item, Mapping) or "name" not in item.entries:
            report.add(item.line, SHOULD_BE)
            continue

        limit = _read_limit(item, tenant, report)

        has_bound = any(value > 0 for _, value in limit.bounds.ListFields())
        if not limit.trusted_tenants and not has_bound:
            report.add(item.line, f"limit {limit.name} sets no bound: {SHOULD_BE}")
        if any((each.tenant, each.name) == (limit.tenant, limit.name) for each in limits):
            report.add(item.line, f"limit {limit.name} is defined twice")
        limits.append(limit)
    return limits


def _read_limit(item: Mapping, default_tenant: str, report: Report) -> limit_pb2.Limit:
    from tenure.v1 import limit_pb2

    fields = Fields(report, {})
    # Pop the keys with a special meaning. The remaining ones are bounds.
    entries = dict(item.entries)
    name = fields.text(entries.pop("name"), "name")
    is_fleet_limit = "fleet" in entries and fields.boolean(entries.pop("fleet"), "fleet")
    own_tenant = fields.text(entries.pop("tenant"), "tenant") if "tenant" in entries else None
    if is_fleet_limit and own_tenant:
        report.add(item.line, f"limit {name} is of the fleet, so it has no tenant: remove one of the two keys")
    limit = limit_pb2.Limit(name=name or "", source=report.file)
    if not is_fleet_limit:
        limit.tenant = own_tenant or default_tenant
    if "trusted_tenants" in entries:
        trusted = entries.pop("trusted_tenants")
        for node in as_list(trusted.value):
            limit.trusted_tenants.append(fields.text(Entry(node.line, node), "trusted_tenants") or "")
        if not is_fleet_limit:
            report.add(trusted.line, "only a limit of the fleet can trust tenants: add 'fleet: true'")
    fields.fill(limit.bounds, entries, path="", where="a limit", elsewhere={})
    return limit


def fields_of(limit: limit_pb2.Limit) -> dict[str, Any]:
    """Return the limit's fields in the form that a job file uses."""
    fields: dict[str, Any] = {"name": limit.name}
    fields |= {"tenant": limit.tenant} if limit.tenant else {"fleet": True}
    fields |= {field.name: most for field, most in limit.bounds.ListFields()}
    if limit.trusted_tenants:
        fields["trusted_tenants"] = list(limit.trusted_tenants)
    return fields
