"""Stored results and errors name Tenure's classes as earlier releases did, wherever those classes are now."""

import dataclasses
import json
import os
import subprocess
import sys
from importlib import import_module

import pytest
import tenure
from tenure._base.stored_modules import _CURRENT
from tenure._durable.journal import entries
from tenure._inspection.codec.error_classes import find_error_class
from tenure._inspection.codec.loaded_classes import ClassFinder, reference_to

from scripts import releases

LIST_REFERENCES = """
import importlib, json, pkgutil, sys, tenure
from tenure._inspection.codec.loaded_classes import reference_to

for module in pkgutil.walk_packages(tenure.__path__, "tenure."):
    if module.name.split(".")[1] not in ("frameworks", "temporal", "__main__", "v1"):
        importlib.import_module(module.name)
modules = [each for name, each in sys.modules.items() if name.startswith("tenure.") and ".v1" not in name]
classes = {each for module in modules for each in vars(module).values() if isinstance(each, type)}
print(json.dumps([reference_to(each) for each in classes if each.__module__.startswith("tenure.")]))
"""
# No result or error can hold an instance of these.
NOT_STORED = {"Idempotency", "IdempotentOptions", "Reducer", "_Field"}


def run_python(program, environment=()):
    command = [sys.executable, "-P", "-W", "error", "-c", program]
    return subprocess.check_output(command, env=os.environ | dict(environment), timeout=120)


@pytest.mark.gate
def test_every_remaining_class_keeps_its_released_name():
    released = set(map(tuple, json.loads(run_python(LIST_REFERENCES, releases.get(releases.LATEST).environment))))
    current = set(map(tuple, json.loads(run_python(LIST_REFERENCES))))
    remaining = {name for _, name in current} - NOT_STORED
    assert len(remaining) > 300
    assert sorted(each for each in released - current if each[1] in remaining) == []


@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("tenure._effects.doubts", "EffectInDoubt"),
        ("tenure._jobs.approvals", "ApprovalRequest"),
        ("tenure.dedup", "Completed"),
        ("tenure.errors", "LeaseLost"),
        ("tenure.jobs", "JobInfo"),
        ("tenure.run", "NotNow"),
        ("tenure.run", "Permanent"),
        ("tenure.run", "Retry"),
        ("tenure.switches", "SwitchInfo"),
        ("tenure.usage", "Cost"),
        ("tenure.values", "LeaseInfo"),
    ],
)
def test_public_class_keeps_its_stored_name(module, name):
    moved = getattr(tenure, name)
    assert reference_to(moved) == (module, name)
    find = find_error_class if issubclass(moved, Exception) else ClassFinder(None).find
    assert find((module, name)) is moved


@pytest.mark.parametrize(
    ("stored", "current", "name"),
    [
        ("tenure._extensions.providers.body_errors", "tenure._models.providers.body_errors", "BodyError"),
        ("tenure._extensions.commands.child", "tenure._jobs.commands.child", "NotStarted"),
        ("tenure._providers.errors", "tenure._jobs.library_errors.provider_errors", "Verdict"),
        ("tenure._base.codec.encoder", "tenure._inspection.codec.encoder", "Unsupported"),
        ("tenure._base.codec.error_decoder", "tenure._inspection.codec.error_decoder", "Omitted"),
        ("tenure._base.codec.stand_in", "tenure._inspection.codec.stand_in", "StandIn"),
        ("tenure._base.lazy_values", "tenure._inspection.databases.lazy_values", "NotLoadable"),
        ("tenure._replay.changes.handles", "tenure._inspection.changes.handles", "Handle"),
        ("tenure._replay.databases.uncommitted_writes", "tenure._inspection.databases.uncommitted_writes", "_Writes"),
        ("tenure._replay.identity.hashing", "tenure._inspection.identity.hashing", "Hash"),
        ("tenure._replay.library_errors.verdicts", "tenure._inspection.library_errors.verdicts", "Verdict"),
        ("tenure._stored_response", "tenure._base.stored_response", "StoredResponse"),
    ],
)
def test_private_class_keeps_its_stored_name(stored, current, name):
    moved = getattr(import_module(current), name)
    assert reference_to(moved) == (stored, name)
    assert ClassFinder(None).find((stored, name)) is moved


def test_each_row_leads_to_a_module():
    assert all(map(import_module, _CURRENT.values()))


@pytest.mark.process
@pytest.mark.parametrize(
    "lookup",
    [
        "ClassFinder(None).find(('tenure.usage', 'Price'))",
        "ClassFinder(None).find(('tenure.usage', 'Cost'))",
        "ClassFinder(None).find(('tenure.jobs', 'JobInfo'))",
        "find_error_class(('tenure.run', 'NotNow'))",
        "find_error_class(('tenure._stored_response', 'ErrorResponse'))",
    ],
)
def test_stored_class_is_found_before_its_first_use(lookup):
    run_python(
        "from tenure._inspection.codec.loaded_classes import ClassFinder\n"
        f"from tenure._inspection.codec.error_classes import find_error_class\nassert {lookup}"
    )


@pytest.mark.process
@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("tenure.errors", "LeaseLost"),
        ("tenure.usage", "Cost"),
        ("tenure._durable.codec.stand_in", "StandIn"),
        ("tenure._providers.errors", "Verdict"),
    ],
)
def test_own_serializer_loads_a_released_pickle(module, name):
    run_python(
        "import pickle\nfrom tenure import Completed\nfrom tenure._durable.idempotency import EffectOptions\n"
        f"stored = Completed('key', 1, b'c{module}\\n{name}\\n.', 0)\n"
        f"assert EffectOptions(pickle, 'unknown', None).replay(stored).__name__ == {name!r}"
    )


@pytest.mark.process
def test_stored_names_are_no_import_paths():
    run_python(
        "import importlib.util, tenure\ntenure.Agent\n"
        "assert not any(map(importlib.util.find_spec, ['tenure.errors', 'tenure.run', 'tenure.work']))"
    )


def test_journal_keeps_its_released_field_names():
    released = {
        "Entry": "label group call number inside after task site handling timed_out elapsed_ms bare request answered "
        "token started ended outcome error changes failed_token duration_ms doubt bound owed uncaught "
        "after_errors asked_token job_scope",
        "StoppedCall": "token call",
        "Answer": "call stands_for token cleared",
        "Page": "token concurrent uncounted effects entries withheld stopped_before answers bypassed",
    }
    for name, stored in released.items():
        assert set(stored.split()) <= {each.name for each in dataclasses.fields(getattr(entries, name))}
