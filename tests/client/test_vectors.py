"""The keys, fingerprints and stored results that all clients must agree on: clients/conformance/vectors.json."""

from __future__ import annotations

import json
from collections.abc import Callable
from datetime import datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import tenure
import tenure.testing
from tenure._base.credentials import mask_error, mask_for_approver
from tenure._base.runtime.sent_requests import SentRequest
from tenure._base.serialization import encode_value
from tenure._durable.calls import current_call
from tenure._inspection.codec import codec
from tenure._inspection.library_errors.error_outcomes import NOT_DONE, outcome_of_status
from tenure._inspection.library_errors.request_outcomes import read_request
from tenure._jobs.active_run import ActiveRun
from tenure.v1 import job_pb2

NOTATION: dict[str, Callable[[Any], object]] = {
    "int": int,
    "float": float,
    "bytes": bytes.fromhex,
    "time": datetime.fromisoformat,
    "set": set,
    "map": dict,
}
VECTORS = json.loads(
    (Path(__file__).resolve().parents[2] / "clients" / "conformance" / "vectors.json").read_text(),
    object_hook=lambda fields: NOTATION[fields["@"]](fields["of"]) if "@" in fields else fields,
)
FORMS: dict[str, Callable[[Any], str]] = {
    "fingerprint": lambda value: tenure.fingerprint(value).hex(),
    "step_result": lambda value: codec.encode(value).decode(),
    "effect_result": lambda value: tenure.JsonSerializer().dumps(value).decode(),
    "payload": lambda value: encode_value(value, "payload").decode(),
}


@pytest.mark.parametrize("vector", VECTORS["values"], ids=lambda vector: vector["name"])
def test_value_encodings_match_shared_vectors(vector: dict[str, Any]) -> None:
    expected = {form: text for form, text in vector.items() if form not in ("name", "value")}
    assert {form: FORMS[form](vector["value"]) for form in expected} == expected


@pytest.mark.parametrize("vector", VECTORS["calls"], ids=lambda vector: vector["effect"])
def test_step_and_effect_keys_match_shared_vectors(vector: dict[str, Any]) -> None:
    calls: list[Any] = []
    expected: list[str] = []

    def note(to: object = None, more: object = None) -> None:
        calls.append(current_call.get())

    draft = tenure.step(name="draft", key=vector["key"])(note)
    email = tenure.effect(name="email", key=vector["key"])(note)

    def handler(run: tenure.SyncRun) -> None:
        expected.extend(map(run.key, [*vector["steps"], vector["effect"]]))
        for function in (draft, draft, email):
            function(*vector["arguments"])

    tenure.testing.run(handler)
    assert ([call.key for call in calls], calls[-1].key_definition) == (expected, vector["key_definition"])


def test_run_keys_match_shared_vectors() -> None:
    for vector in VECTORS["keys"]:
        run: Any = SimpleNamespace(message=job_pb2.Run(slash_keys=vector["slash"], idempotency_key=vector["base"]))
        assert ActiveRun.key(run, vector["suffix"]) == vector["key"]


def test_stored_results_of_other_clients_are_decoded() -> None:
    for vector in VECTORS["stored"]:
        assert codec.decode(vector["stored"].encode(errors="surrogatepass")) == vector["value"]


def test_not_done_http_statuses_match_shared_vectors() -> None:
    assert [status for status in range(300, 600) if outcome_of_status(status) == NOT_DONE] == [
        status for first, last in VECTORS["statuses_not_done"] for status in range(first, last + 1)
    ]


@pytest.mark.parametrize("vector", VECTORS["approval_masks"], ids=lambda vector: str(vector["data"]))
def test_approver_sees_all_but_credentials(vector: dict[str, Any]) -> None:
    assert mask_for_approver(vector["data"]) == vector["shown"]


@pytest.mark.parametrize("vector", VECTORS["error_masks"], ids=lambda vector: vector["text"])
def test_stored_error_has_no_credential(vector: dict[str, Any]) -> None:
    assert mask_error(vector["text"]) == mask_error(vector["stored"]) == vector["stored"]


@pytest.mark.parametrize("vector", VECTORS["requests"], ids=lambda vector: f"{vector['method']} {vector['path']}")
def test_request_kinds_match_shared_vectors(vector: dict[str, Any]) -> None:
    body = vector.get("body", "").encode()
    request = read_request(
        SentRequest(vector["method"], f"//shop.test{vector['path']}", vector.get("headers", {}), body)
    )
    kind = request.purpose.name.lower()
    assert ("incidental" if kind == "write" and request.is_incidental else kind) == vector["kind"]
