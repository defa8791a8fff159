"""Plants markers in every text field of requests, and brings a cluster into the states that copy text around.

A field that this file does not mention gets a secret marker. So a new field is either kept from viewers, or has to be
declared as public here.
"""

from __future__ import annotations

import base64
import re
import threading
from collections import defaultdict
from collections.abc import Iterator
from hashlib import sha256
from typing import Any

import grpc
from google.protobuf.descriptor import Descriptor, FieldDescriptor, MethodDescriptor
from google.protobuf.message_factory import GetMessageClass

from sidecar.services.registration import API
from tests.support.waiting import wait_until

WAIT_S = 30
OWN = "default"
OTHER = "other"
SECRET = "zsecret"
PUBLIC = "zpublic"
METHODS = {
    method.name: method
    for file in API
    for service in file.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}


def words(text: str) -> frozenset[str]:
    return frozenset(text.split())


# Fields that hold no free text: ids that the cluster has issued, and values with a fixed format.
NOT_FREE_TEXT = words("""
    tenant trusted_tenants session_id to_session_id run_id approval_id switch_id reason_for_switch_id link socket_id
    id sha256 traceparent cron zone exclude expected_by page_token lost_session_id
""")
# Fields that the viewers of the same tenant may read.
NOT_SECRET = words("""
    name job jobs lease_name actor reason request_id source owner runbook_url description labels label value values
    agent version host metadata limits budget parent function lease
""")
# The client sends a provider's error as the reason for a hold.
SECRET_DESPITE_NAME = words("HoldLimitRequest.reason")
PUBLIC_DESPITE_NAME = words("SelectorTerm.key")
WEBHOOKS = words("on_failure on_missed on_recovery notify")


def path_of(method: MethodDescriptor) -> str:
    return f"/{method.containing_service.full_name}/{method.name}"


def stub(channel: grpc.Channel, name: str) -> Any:
    method = METHODS[name]
    kind = channel.unary_stream if method.server_streaming else channel.unary_unary
    kind = channel.stream_stream if method.client_streaming else kind
    return kind(path_of(method), lambda m: m.SerializeToString(), GetMessageClass(method.output_type).FromString)


def request_of(name: str, fields: dict[str, Any]) -> Any:
    return GetMessageClass(METHODS[name].input_type)(**fields)


def find(kind: str, text: str) -> list[str]:
    """Return each marker of this kind in ``text`` with the text before it. This also finds markers in base64."""
    encoded = (base64.b64encode(b"..."[:shift] + kind.encode()).decode()[shift + bool(shift) : 9] for shift in range(3))
    found = re.finditer("|".join((kind, *encoded)), text)
    return [text[max(0, each.start() - 80) : each.end() + 6] for each in found]


class Planter:
    """Makes calls in the tenant OWN. ``fields`` maps each marker to its field, and ``known`` lists what was created."""

    def __init__(self, channel: grpc.Channel, receiver: str) -> None:
        self._channel = channel
        self._receiver = receiver
        self.fields: dict[str, str] = {}
        self.disconnect = threading.Event()
        self._streams: list[Any] = []
        self.planted: set[str] = set()
        self.known: dict[str, list[str]] = defaultdict(list)

    def marker(self, kind: str, field: str) -> str:
        self.fields[marker := f"{kind}{len(self.fields)}z"] = field
        return marker

    def webhook(self, field: str) -> str:
        return f"{self._receiver}/{self.marker(SECRET, field)}"

    def name(self, what: str) -> str:
        self.known[what].append(self.marker(SECRET if what == "key" else PUBLIC, what))
        return self.known[what][-1]

    def call(self, method: str, /, **given: Any) -> Any:
        """Call a method with a marker in each text field that is not given. A value of None leaves a field unset."""
        return self.plain(method, **self.fill(METHODS[method].input_type, given))

    def plain(self, method: str, /, **fields: Any) -> Any:
        return stub(self._channel, method)(request_of(method, fields), timeout=WAIT_S)

    def fill(self, kind: Descriptor, given: dict[str, Any]) -> dict[str, Any]:
        filled = ({"tenant": OWN} if "tenant" in kind.fields_by_name else {}) | given
        for field in kind.fields:
            is_map = field.message_type is not None and field.message_type.GetOptions().map_entry
            if field.message_type is not None and not is_map:
                if (value := given.get(field.name)) is not None:
                    parts = [self.fill(field.message_type, each) for each in (value if field.is_repeated else [value])]
                    filled[field.name] = parts if field.is_repeated else parts[0]
            elif (is_map or field.type in (field.TYPE_STRING, field.TYPE_BYTES)) and field.name not in NOT_FREE_TEXT:
                if field.name not in given:
                    filled[field.name] = self._value(field)
                if re.search(f"{SECRET}|{PUBLIC}", str(filled[field.name])):
                    self.planted.add(field.full_name)
        return filled

    def _value(self, field: FieldDescriptor) -> Any:
        name = f"{field.containing_type.name}.{field.name}"
        kind = PUBLIC if field.name in NOT_SECRET and name not in SECRET_DESPITE_NAME else SECRET
        kind = PUBLIC if name in PUBLIC_DESPITE_NAME else kind
        text = self.marker(kind, name)
        if field.message_type is not None:
            return {text: self.marker(kind, name)}
        if field.name in WEBHOOKS or field.name.endswith("_url"):
            text = f"{self._receiver if kind == SECRET else 'https://example.org'}/{text}"
        value = text.encode() if field.type == field.TYPE_BYTES else text
        return [value] if field.is_repeated else value

    # ---- steps of the scenario --------------------------------------------------------------------------------------

    def session(self) -> str:
        session = self.call("OpenSession", info={}, ttl_ms=600_000).session.session_id
        self.known["session_id"].append(session)
        return str(session)

    def job(self, **spec: Any) -> str:
        name = self.name("job")
        spec = {"schedule": {"manual": {}}, "limits": [], "budget": self.known["budget"][0], **spec}
        self.call("ApplyJobs", jobs=[{"name": name, "spec": spec}])
        return name

    def run(self, job: str, session: str) -> dict[str, Any]:
        """Trigger a job, and return the fields that identify its run."""
        self.call("TriggerJob", name=job)
        run = self.call("ClaimRun", session_id=session, jobs=[job], wait_ms=20_000).run
        self.known["run_id"].append(run.run_id)
        return {"session_id": session, "run_id": run.run_id, "token": run.token}

    def explain(self, job: str) -> Any:
        return self.plain("ExplainOccurrence", tenant=OWN, job=job)

    def occurrence(self, job: str) -> dict[str, Any]:
        row = self.explain(job).occurrences[0]
        return {"job": job, "due_wall_ms": row.due_wall_ms, "sequence": row.sequence}

    def newest(self, job: str) -> dict[str, Any]:
        return {**self.occurrence(job), "attempt": self.explain(job).occurrences[0].attempt}

    def token(self, tenant: str, role: str) -> str:
        token = f"tenure_{tenant}{role}"
        digest = sha256(f"tenure_{tenant}{role}".encode()).digest()
        fields = {"name": role, "actor": "ann", "reason": "test", "expires_after_ms": 600_000}
        self.plain("CreateToken", tenant=tenant, role=f"ACCESS_ROLE_{role.upper()}", sha256=digest, **fields)
        return token

    def serve(self, tenant: str, jobs: list[str]) -> None:
        """Keep a worker for these jobs connected until ``disconnect`` is set."""

        def requests() -> Iterator[Any]:
            attach = {"tenant": tenant, "open": {"tenant": tenant, "request_id": "worker", "ttl_ms": 600_000}}
            yield request_of("Connect", {"attach": attach})
            yield request_of(
                "Connect", {"operations": [{"id": 1, "timeout_ms": 30_000, "serve_jobs": {"jobs": jobs, "slots": 1}}]}
            )
            self.disconnect.wait()

        self._streams.append(stream := stub(self._channel, "Connect")(requests(), timeout=600))
        result = next(each for each in stream if each.results).results[0]
        assert result.HasField("serve_jobs"), result


CAPS = [{"unit": "BUDGET_UNIT_TOKENS", "window": "BUDGET_WINDOW_MONTH", "amount": 1_000_000}]
SPENT = {"tokens": 10}


def plant(p: Planter) -> None:
    _plant_settings(p)
    _plant_holds(p)
    _plant_leases_and_records(p)
    _plant_elections(p)
    _plant_failures(p)
    _plant_runs(p)
    _plant_decisions(p)
    p.call("TestHooks", job=p.known["job"][0], url=p.webhook("TestHooksRequest.url"))


def _plant_settings(p: Planter) -> None:
    # All tenants may read the fleet's limits and budgets, so only the fleet's webhooks get markers.
    p.plain("SetLimit", name="model", bounds={"runs_at_once": 50}, trusted_tenants=["*"], actor="ann")
    spec = {"caps": CAPS, "all_jobs": True, "notify": p.webhook("BudgetSpec.notify")}
    p.plain("SetBudget", name="all", spec=spec, actor="ann")
    p.plain("SetTenantHooks", hooks={"on_missed": p.webhook("Hooks.on_missed")}, actor="ann", reason="test")
    p.call("SetTenantHooks", hooks={})
    p.call("SetBudget", name=(parent := p.name("budget")), spec={"caps": CAPS, "parent": "all"})
    p.call("ApplyFile", budgets=[{"name": p.name("budget"), "spec": {"caps": CAPS, "parent": parent}}])
    p.call("RaiseBudget", name=parent, by=SPENT, for_ms=600_000)
    p.call("SetLimit", name=(limit := p.name("limit")), bounds={"requests_per_minute": 50})
    p.call("TakeFromLimit", name=limit, requests=1)
    p.call("CreateToken", name=(token := p.name("token")), role="ACCESS_ROLE_VIEWER", sha256=bytes(32),
           expires_after_ms=600_000)  # fmt: skip
    p.call("RevokeToken", name=token)
    # With an actor, a hold is a person's change, and its reason is meant for the audit log.
    p.call("HoldLimit", name=p.name("limit"), for_ms=600_000, reason=p.marker(PUBLIC, "HoldLimitRequest.reason"))


def _plant_holds(p: Planter) -> None:
    """A deferral holds a limit of the tenant and of the fleet. Jobs of both tenants wait, and one misses its time."""
    session = p.session()
    p.call("FailRun", **p.run(p.job(limits=["model"]), session), not_now=True, retry_after_ms=600_000, spent=SPENT)
    p.call("HoldLimit", name=p.known["limit"][0], for_ms=600_000, actor=None)
    blocked = p.job(limits=p.known["limit"][:1])
    p.call("TriggerJob", name=blocked)
    p.known["late"].append(
        p.job(limits=["model"], schedule={"interval": {"every_ms": 1_000}}, starting_deadline_ms=1_000)
    )
    spec = {"owner": "them", "runbook_url": "https://example.org", "schedule": {"manual": {}}, "limits": ["model"]}
    p.plain("ApplyJobs", jobs=[{"tenant": OTHER, "name": "theirs", "spec": spec}], actor="bob")
    p.plain("TriggerJob", tenant=OTHER, name="theirs", actor="bob", reason="test")
    p.known["job"].append("theirs")
    p.serve(OWN, [blocked, *p.known["late"]])
    p.serve(OTHER, ["theirs"])


def _plant_leases_and_records(p: Planter) -> None:
    session = p.session()
    second = p.session()
    lease = p.name("lease")
    token = p.call("AcquireLease", name=lease, session_id=session).token
    token = p.call("TransferLease", name=lease, token=token, to_session_id=second).token
    p.call("ReleaseLease", name=lease, token=token)
    fence = {"lease_name": lease, "token": p.call("AcquireLease", name=lease, session_id=session).token}
    for outcome in ("complete", "fail", "RESOLUTION_COMPLETED", "RESOLUTION_FAILED"):
        record = {"key": p.name("key"), "session_id": session}
        p.call("BeginRecord", **record, fence=fence, name=None, detail=None)
        if outcome == "complete":
            p.call("CompleteRecord", **record, attempt=1)
            continue
        p.call("FailRecord", **record, attempt=1, in_doubt=outcome != "fail")
        if outcome != "fail":
            unused = "error" if outcome == "RESOLUTION_COMPLETED" else "result"
            p.call("ResolveRecord", key=record["key"], attempt=1, resolution=outcome, **{unused: None})
    p.call("ServeJobs", session_id=second, slots=1)
    p.call("CloseSession", session_id=second)


def _plant_elections(p: Planter) -> None:
    """Three elections fail. One is then retired, and one gets a stalled leader."""
    session = p.session()
    retired, stalled, _ = names = [p.name("lease") for _ in range(3)]
    for name in names * 3:
        held = {"name": name, "session_id": session}
        token = p.call("AcquireLease", **held, election={}).token
        p.call("CheckpointLease", **held, token=token, sequence=1)
        p.call("ReleaseLease", **held, token=token, end="TERM_END_FAILED", actor=None, reason=None)
    # An election cannot be retired while its last leader may be backing off.
    held = {"name": retired, "session_id": session}
    token = p.call("AcquireLease", **held).token
    p.call("ReleaseLease", **held, token=token, end="TERM_END_SHUTDOWN", actor=None, reason=None)
    p.call("RetireElection", name=retired)
    assert SECRET.encode() in p.call("AcquireLease", name=stalled, session_id=session).checkpoint.state
    stall = {"cause": "STALL_CAUSE_BLOCKED_LOOP"}
    p.call("ReportStalls", session_id=session, stalls=[stall, stall | {"lease": stalled}])


def _plant_failures(p: Planter) -> None:
    """Failures cause an automatic pause with queued work, a webhook that fails, a retry, and a triggered handler."""
    session = p.session()
    paused = p.job(pause_after_failures=1, overlap_policy="OVERLAP_POLICY_BUFFER_ALL")
    run = p.run(paused, session)
    p.call("TriggerJob", name=paused)
    p.call("FailRun", **run, spent=SPENT, in_doubt=SPENT | {"causes": [{"count": 1}]})
    p.known["undelivered"].append(paused)
    retried = p.job(retry={"attempts_max": 3, "initial_ms": 600_000, "max_ms": 600_000})
    p.call("FailRun", **p.run(retried, session), retryable=True)
    failed = p.job(on_failure=p.job())
    p.call("SaveStep", **(run := p.run(failed, session)), key=(step := p.name("key")), result=b"1", not_stored=None)
    p.call("FailRun", **run)
    p.call("SettleRun", run_id=run["run_id"], exact=SPENT)
    p.call("RetryOccurrence", **p.newest(failed), drop_from_step=step)
    for outcome, unused in (("SUCCEEDED", "error"), ("FAILED", "result")):
        held = p.job(delivery="DELIVERY_AT_MOST_ONCE")
        p.call("FailRun", **p.run(held, session), not_now=True)
        p.call("ResolveOccurrence", **p.newest(held), resolution=f"OCCURRENCE_RESOLUTION_{outcome}", **{unused: None})


def _plant_runs(p: Planter) -> None:
    session = p.session()
    p.call("CompleteRun", **p.run(p.job(), session), not_kept=None, spent=SPENT)
    p.call("CompleteRun", **p.run(p.job(), session), result=None)
    asking = p.job(approval={"required": "APPROVAL_REQUIRED_OVER_BUDGET"})
    p.call("FailRun", **p.run(asking, session), actions=[{}, {}])
    p.call("DecideApproval", approval_id=p.explain(asking).occurrences[0].approval_id, decision="DECISION_APPROVE")
    run = p.run(p.job(), session)
    p.call("InterruptRun", run_id=run["run_id"], job=None)
    p.call("AcknowledgeInterrupt", **run)
    p.call("TriggerJob", name=(queued := p.job()))
    p.call("InterruptRun", **p.occurrence(queued))
    for stays_active in (False, True):
        run = p.run(p.job(), session)
        p.call("CheckpointRun", **run)
        p.call("ExtendShare", **run, needed=SPENT, wanted=SPENT)
        prefix = p.plain("GetRun", tenant=OWN, run_id=run["run_id"]).run.idempotency_key
        p.call("SaveStep", **run, key=(step := p.name("key")), not_stored=None)
        p.call("GetStep", run_id=run["run_id"], key=step)
        p.call("SaveStep", **run, result=None)
        p.call("ReportCalls", **run, calls=[{"number": 1, "kind": 1, "state": "CALL_STATE_FAILED", "fatal": True}])
        p.known["key"].append(key := f"{prefix}/{p.marker(SECRET, 'effect')}")
        p.call("BeginRecord", key=key, session_id=session, owner_loss="OWNER_LOSS_POLICY_UNKNOWN", placement={})
        if not stays_active:
            p.call("FailRecord", key=key, session_id=session, attempt=1, in_doubt=True)
            p.call("FailRun", **run)
    p.call("GetStoredValue", **p.occurrence(p.known["job"][-1]), key=step)


def _plant_decisions(p: Planter) -> None:
    job = p.job(approval={}, overlap_policy="OVERLAP_POLICY_ALLOW", concurrent_max=9)
    p.call("TrustApprovalTarget", job=job, notify=p.plain("GetJob", tenant=OWN, name=job).job.spec.approval.notify)
    keyed = {"key": p.marker(SECRET, "TriggerJobOnceRequest.key")}
    p.call("GetOccurrence", job=p.call("TriggerJobOnce", name=job, **keyed).occurrence.job, **keyed)
    asked = [p.call("TriggerJob", name=job).occurrence.approval_id for _ in range(3)]
    link = p.call("CreateApprovalLink", approval_id=asked[1]).link
    p.call("DecideApproval", approval_id=asked[0], decision="DECISION_REJECT")
    p.call("RedeemApprovalLink", link=link, decision="DECISION_REJECT")
    changed = p.job(approval={"required": "APPROVAL_REQUIRED_AFTER_CHANGE"})
    spec = {"schedule": {"manual": {}}, "limits": [], "budget": None}
    p.call("ApplyJobs", jobs=[{"name": changed, "spec": spec}])
    p.call("TriggerJob", name=changed)
    job = p.job(selector=[{}], canary={"percent": 10}, schedule={"cron": "0 0 1 1 *"})
    p.call("BackfillJob", name=job, from_wall_ms=1_704_000_000_000, to_wall_ms=1_705_000_000_000)
    p.call("ApplyJobs", jobs=[{"name": job, "spec": spec}])
    p.call("RollbackJob", name=job)
    switch = p.call("SetSwitch", scope="SWITCH_SCOPE_JOB", job=job, mode="SWITCH_MODE_KILL").switch
    p.call("ClearSwitch", switch_id=switch.switch_id)
    p.call("DeleteJob", name=p.job())


def wait_for_copies(p: Planter) -> None:
    """Wait until the cluster's own work has copied secrets into a missed occurrence and a delivery error."""
    listing = {"tenant": OWN, "job": p.known["late"][0]}
    wait_until(lambda: f": {SECRET}" in str(p.plain("ListOccurrences", **listing)), WAIT_S, "a missed occurrence")
    failing = p.known["undelivered"][0]
    wait_until(
        lambda: "500 Internal Server Error; tried" in p.explain(failing).explanation, WAIT_S, "a failed delivery"
    )
