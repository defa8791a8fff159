"""Unicode normalization of names. For example, "é" can be one code point or two, and both look the same.

Lease names, job names and keys are normalized to NFC when a call is admitted, so that old and new clients agree. If an
earlier release stored a name in another form, requests for that name resolve to the stored form.
"""

from __future__ import annotations

import unicodedata
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from google.protobuf.descriptor import Descriptor

from sidecar.core.coordinator.coordinator import Coordinator

# The kind of name that each request field holds, by (service, field). A ``prefix`` field holds the start of a name.
_LEASES = "lease"
_JOBS = "job"
_RECORDS = "record"
_KINDS = {
    ("LeaseService", "name"): _LEASES,
    ("LeaseService", "prefix"): _LEASES,
    ("DedupService", "key"): _RECORDS,
    ("DedupService", "prefix"): _RECORDS,
    ("DedupService", "lease_name"): _LEASES,
    ("JobService", "name"): _JOBS,
    ("JobService", "prefix"): _JOBS,
    ("JobService", "job"): _JOBS,
    ("JobService", "jobs"): _JOBS,
    ("SwitchService", "job"): _JOBS,
    ("ApprovalService", "job"): _JOBS,
    ("TenantService", "job"): _JOBS,
}
# The path to a request field, and the kind of name that the field holds.
Named = tuple[tuple[str, ...], str]


def names_in(service: str, request: Descriptor, path: tuple[str, ...] = ()) -> Iterator[Named]:
    """Yield the fields of a request type that hold names. Names are nested at most one level deep."""
    for field in request.fields:
        if field.message_type is None and (service, field.name) in _KINDS:
            yield (*path, field.name), _KINDS[(service, field.name)]
        elif field.message_type is not None and not path:
            yield from names_in(service, field.message_type, (field.name,))


class NameNormalizer:
    def __init__(self, machine: Coordinator) -> None:
        self._stored: dict[str, Callable[[str, str], object]] = {
            _LEASES: machine.lease,
            _JOBS: machine.has_job,
            _RECORDS: machine.live_record,  # A record under another form is never sealed.
        }

    def normalize(self, request: Any, tenant: str, names: Iterable[Named]) -> None:
        """Normalize the names in the request in place. ASCII names are skipped cheaply."""
        for path, kind in names:
            found = getattr(request, path[0])
            if type(found) is str and found.isascii():
                continue
            holders = [request]
            if len(path) > 1:  # The name is inside a nested message.
                is_list_of_messages = hasattr(found, "add")
                holders = found if is_list_of_messages else [found]
            for holder in holders:
                self._normalize_field(holder, path[-1], kind, tenant)

    def _normalize_field(self, holder: Any, field: str, kind: str, default_tenant: str) -> None:
        """Normalize a field that holds one name or a list of names."""
        value = getattr(holder, field)
        tenant = getattr(holder, "tenant", "") or default_tenant
        if isinstance(value, str):
            if not value.isascii():
                setattr(holder, field, self._choose_form(kind, tenant, value))
        elif not all(map(str.isascii, value)):
            value[:] = [self._choose_form(kind, tenant, each) for each in value]

    def _choose_form(self, kind: str, tenant: str, name: str) -> str:
        """Return the name in NFC, unless the lease, job or record is stored only under another form."""
        composed = unicodedata.normalize("NFC", name)
        decomposed = unicodedata.normalize("NFD", name)
        stored = self._stored[kind]
        has_only_one_form = composed == decomposed == name
        if has_only_one_form:
            return composed
        for form in (composed, name, decomposed):
            if stored(tenant, form):
                return form
        return composed
