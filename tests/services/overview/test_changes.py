"""The overview omits housekeeping, and the dashboard has a sentence for every other audited method."""

import re

from sidecar.core.extensions.access.audit import AuditEntry
from sidecar.core.kernel.identity import Role
from sidecar.services.overview.changes import HOUSEKEEPING, list_changes
from sidecar.services.registration import API
from sidecar.text.link_tokens import generate_link_name
from tests.support.sidecars import ROOT


def test_every_audited_method_has_a_sentence():
    methods = [
        each for file in API for service in file.DESCRIPTOR.services_by_name.values() for each in service.methods
    ]
    audited = {each.name for each in methods if "actor" in each.input_type.fields_by_name}
    audited.add("ApplyFile")  # Its parts name the actor.
    source = (ROOT / "sidecar/web/page/changes.js").read_text()
    assert set(re.findall(r'^  (\w+): "[a-z]+ .+",$', source, re.MULTILINE)) == audited - set(HOUSEKEEPING)


def test_housekeeping_is_left_out():
    calls = [("CreateToken", generate_link_name()), ("SaveBackup", "n1"), ("TestHooks", "j"), ("CreateToken", "ci")]
    same = {"wall_ms": 1, "identity": "ann", "role": Role.ADMIN, "address": "", "tenant": "", "note": "", "reason": ""}
    rows = [AuditEntry(number=at, call=call, objects=(name,), **same) for at, (call, name) in enumerate(calls)]
    assert [each.objects for each in list_changes(rows, {""})] == [["ci"]]
