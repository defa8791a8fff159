"""Every request field is classified, and each rule that needs a higher role is enforced."""

from __future__ import annotations

import asyncio
import logging
import math
from collections import Counter
from types import SimpleNamespace
from unittest import mock

import pytest
import pytest_asyncio
from google.protobuf.message_factory import GetMessageClass
from tenure.v1 import job_pb2, session_pb2, switch_pb2

from sidecar.config.settings import Settings
from sidecar.core import commands as c
from sidecar.core.jobs.specification import Schedule, ScheduleKind
from sidecar.core.kernel.identity import Author, Role
from sidecar.core.kernel.levels import OLDEST_SERVED
from sidecar.relay.process import Relay
from sidecar.services.calls import turns
from sidecar.services.calls.access import authority
from sidecar.services.calls.caller import Access, Peer
from sidecar.services.calls.reads import Reads
from sidecar.services.machine_resource import MachineResource
from sidecar.services.registration import API
from tests.core.job_world import WHO, World
from tests.server.test_grpc_servers import PAUSE, apply, clear, switch, ways  # noqa: F401 - ``ways`` is a fixture
from tests.services.api import DEADLINE_S, AttachRefused, Code, acquire, agent, open_session, refused
from tests.services.asked import Noting, api_with
from tests.services.calls.access import classified_fields
from tests.services.cluster import Stubs
from tests.services.work import definition
from tests.support.waiting import eventually

in_module_loop = pytest.mark.asyncio(loop_scope="module")
METHODS = {
    method.name: method
    for file in API
    for service in file.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}
ON_STREAM = {field.message_type: field.name for field in session_pb2.Operation.DESCRIPTOR.fields}


def fields_in(text):
    for word in text.split():
        if word.endswith(":"):
            message = word[:-1]
        else:
            yield f"{message}.{word}"


def request_fields():
    messages = [method.input_type for method in METHODS.values()]
    for message in messages:  # grows by the nested messages
        for field in message.fields:
            yield f"{message.name.removesuffix('Request')}.{field.name}"
            nested = field.message_type
            if nested is not None and nested not in messages and not nested.GetOptions().map_entry:
                messages.append(nested)


def test_every_request_field_is_classified_once():
    texts = (*authority.NEEDS_OPERATOR, *classified_fields.GUARDED.values(), *classified_fields.UNRESTRICTED.values())
    listed = Counter(field for text in texts for field in fields_in(text))
    fields = {field for field in request_fields() if field.partition(".")[2] not in classified_fields.COMMON}
    assert not fields - set(listed), "classify these fields in classified_fields.py"
    assert not set(listed) - fields, "no request has these fields"
    assert not [field for field, count in listed.items() if count > 1]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def agents(ways):  # noqa: F811
    """The stubs of an agent of tenant ``a`` at each listener: the socket, TCP, and a relay."""
    certs = ways.certs
    socket = ways.certs / "relay.sock"
    files = {"join_tls_cert": certs / "agent.pem", "join_tls_key": certs / "agent.key", "join_tls_ca": certs / "ca.pem"}
    join = (f"127.0.0.1:{ways.sidecar.grpc_port}",)
    relay = Relay(Settings(join=join, agent_socket=str(socket), http_listen="", drain_timeout_ms=0, **files))
    running = asyncio.create_task(relay.run())
    stubs = Stubs(f"unix:{socket}")
    try:
        await eventually(lambda: socket.exists() and relay.voters.current)
        yield ways.to("agent socket"), ways.to("agent"), stubs
    finally:
        await stubs.channel.close()
        relay.stop("the test has ended")
        await running


@pytest.fixture
def operator(ways):  # noqa: F811
    return ways.to("operator")


@pytest.fixture
def of_b(ways):  # noqa: F811
    return ways.to("of-b")


def build(method, **fields):
    """Return a request for tenant ``a``, with an actor and a reason if it has such fields."""
    kind = METHODS[method].input_type
    usual = {name: value for name, value in {"tenant": "a", **WHO}.items() if name in kind.fields_by_name}
    return GetMessageClass(kind)(**usual | fields)


async def call(stubs, method, **fields):
    found = METHODS[method]
    send = stubs.channel.unary_unary(f"/{found.containing_service.full_name}/{method}")
    answer = await send(build(method, **fields).SerializeToString(), timeout=DEADLINE_S)
    return GetMessageClass(found.output_type).FromString(answer)


async def check_rejected(agents, reason, method, **fields):
    """Check that an agent is rejected at every listener, and on a stream if the operation exists there."""
    for stubs in agents:
        refusal = await refused(call(stubs, method, **fields))
        assert (refusal.code, refusal.reason) == (Code.PERMISSION_DENIED, reason), refusal.message
        if operation := ON_STREAM.get(METHODS[method].input_type):
            async with agent(stubs, tenant="a") as stream:
                result = await stream.do(1, **{operation: build(method, **fields)})
                assert result.HasField("error"), result
                if reason != "NOT_ALLOWED":  # on a stream, the static rules see the stream's own session
                    assert result.error.detail.reason == reason


# For each static rule, a request that needs the operator role. "token" and "to_session_id" are filled in by the test.
STATIC = {
    "CheckAccess: role": {"role": Role.ADMIN.value},
    "SetSwitch: scope": {"scope": switch_pb2.SWITCH_SCOPE_TENANT, "mode": PAUSE, "dry_run": True},
    "DeleteJob: erase": {"name": "gone", "erase": True},
    "HoldLimit: for_ms": {"name": "model", "for_ms": 0},
    "SettleRun: exact": {"exact": {"tokens": 0}, "session_id": "s1-a", "run_id": "r1"},
    "SettleRun: session_id": {"run_id": "r1"},
    "ReleaseLease: session_id": {"name": "released"},
    "TransferLease: session_id": {"name": "transferred"},
}


@pytest.mark.gate
@in_module_loop
@pytest.mark.parametrize("rule", authority.NEEDS_OPERATOR)
async def test_operator_only_request_is_rejected_for_agents(agents, operator, rule):
    method = rule.partition(":")[0]
    fields = dict(STATIC[rule])
    if method.endswith("Lease"):
        holder = await open_session(agents[0], "a")
        fields["token"] = (await acquire(agents[0], holder, fields["name"], tenant="a")).token
    if method == "TransferLease":
        fields["to_session_id"] = await open_session(agents[0], "a")
    await check_rejected(agents, "NOT_ALLOWED", method, **fields)
    if method == "SettleRun":  # the operator gets past admission, to a run that does not exist
        assert (await refused(call(operator, method, **fields | {"session_id": ""}))).reason == "RUN_NOT_FOUND"
    elif rule == "DeleteJob: erase":
        assert (await refused(call(operator, method, **fields))).reason == "JOB_NOT_FOUND"
    else:
        await call(operator, method, **fields)


@in_module_loop
@pytest.mark.parametrize("scope", [("a", "paused"), ("a", ""), ("", "")])
async def test_overriding_pause_requires_right_to_clear_it(agents, operator, scope):
    await apply(operator, "a", "paused")
    await call(agents[0], "TriggerJob", name="paused", despite_pause=True)  # without a pause, nothing is overridden
    pause = await switch(operator, PAUSE, *scope)
    await check_rejected(agents, "SWITCH_PROTECTED", "TriggerJob", name="paused", despite_pause=True)
    await call(operator, "TriggerJob", name="paused", despite_pause=True)
    assert (await call(operator, "ListChanges")).changes[0].detail == f"overrode pause {pause}"
    await clear(operator, pause, scope[0])


@in_module_loop
async def test_a_tenants_operator_cannot_act_on_the_fleet(operator, of_b):
    await apply(of_b, "b", "bill")
    pause = await switch(operator, PAUSE)
    refusal = await refused(call(of_b, "TriggerJob", tenant="b", name="bill", despite_pause=True))
    await clear(operator, pause)
    assert refusal.reason == "SWITCH_PROTECTED" and "operator in all tenants" in refusal.message
    assert (
        await refused(call(of_b, "SetLimit", tenant="b", name="m", trusted_tenants=["b"]))
    ).reason == "FIELD_INVALID"
    for method, fields in {
        "HoldLimit": {"tenant": "", "name": "m"},
        "RaiseBudget": {"tenant": "", "name": "m", "for_ms": 1_000},
        "ApplyJobs": {"jobs": [definition("own", "b"), definition("foreign", "a")]},
        "CreateToken": {"tenant": "b", "name": "t", "role": Role.ADMIN.value},
    }.items():
        assert (await refused(call(of_b, method, **fields))).reason == "NOT_ALLOWED"


@in_module_loop
async def test_an_agent_cannot_change_an_operators_switch(agents, operator):
    await apply(operator, "a", "stopped")
    pause = await switch(operator, PAUSE, "a", "stopped")
    same = {"scope": switch_pb2.SWITCH_SCOPE_JOB, "mode": PAUSE, "job": "stopped"}
    for fields in ({"expires_after_ms": 1_000}, {"reason_for_switch_id": pause}):
        await check_rejected(agents, "SWITCH_PROTECTED", "SetSwitch", **same, **fields)
    await check_rejected(agents, "SWITCH_PROTECTED", "ClearSwitch", switch_id=pause)
    await call(operator, "SetSwitch", **same, reason_for_switch_id=pause)
    await call(operator, "SetSwitch", **same, expires_after_ms=1_000)


@in_module_loop
async def test_an_agent_cannot_retry_what_an_operator_killed(agents, operator):
    await apply(operator, "a", "killed")
    made = (await call(operator, "TriggerJob", name="killed")).occurrence
    await clear(operator, await switch(operator, tenant="a", job="killed"), "a")
    which = {"job": "killed", "due_wall_ms": made.due_wall_ms, "sequence": made.sequence}
    for flags in ({}, {"repeat_at_most_once": True}, {"nothing_since_backup": True}):
        await check_rejected(agents, "OCCURRENCE_PROTECTED", "RetryOccurrence", **which, **flags)
    assert (await call(operator, "RetryOccurrence", **which)).occurrence.state == job_pb2.OCCURRENCE_STATE_PENDING


@pytest.mark.gate
@in_module_loop
async def test_an_agent_cannot_use_an_operators_session(agents, operator):
    session = await open_session(operator, "a")
    for method, found in METHODS.items():
        if "session_id" in found.input_type.fields_by_name and method != "GetSession":
            jobs = {"jobs": [definition("mine", "a")], "from_code": True} if method == "ApplyJobs" else {}
            await check_rejected(agents, "NOT_ALLOWED", method, session_id=session, **jobs)
    for stubs in agents:
        with pytest.raises(AttachRefused, match="opened by an operator"):
            async with agent(stubs, session, "a"):
                pass
    await call(operator, "CloseSession", session_id=session)


@in_module_loop
async def test_a_rejected_apply_is_audited_and_logged_in_its_own_tenant(agents, of_b, caplog):
    with caplog.at_level(logging.INFO, "tenure.audit"):
        await refused(call(agents[0], "ApplyJobs", jobs=[definition("secret", "a", expected_revision=7)]))
    assert [record.facts["tenant"] for record in caplog.records if record.message == "change"] == ["a"]
    assert (await call(agents[0], "ListChanges", object="secret")).changes
    assert not (await call(of_b, "ListChanges", tenant="", object="secret")).changes


def test_audit_hides_job_name_of_other_tenant():
    world = World()
    world.trigger()
    service = MachineResource(SimpleNamespace(proposer=SimpleNamespace(machine=world.machine)), None, None)
    objects = [service.object_of(c.InterruptRun(tenant=each, run=world.row.run, **WHO)) for each in "tu"]
    assert objects == ["j", world.row.run]


async def test_audit_row_from_level_2_is_hidden_from_other_tenants(monkeypatch):
    monkeypatch.setattr(turns, "SLICE_S", math.inf)  # Otherwise a slow call would make the next one wait.
    world = World(level=2)
    stale = c.JobDefinition(tenant="t", name="new", spec=world.machine.job("t", "j").spec, expected_revision=7)
    world.do(c.ApplyJobs(jobs=(stale,), **WHO), Author("bot", Role.AGENT, "", "ApplyJobs", "j"))
    world.upgrade(OLDEST_SERVED)
    proposer = Noting()
    proposer.machine = world.machine
    api = api_with(proposer, tenants=("t", "u"))

    def list_changes(of_tenant):
        operation = api.operations["ListChanges"]
        request = build("ListChanges", tenant="")
        answers = []
        caller = api.admission.admit(operation, request, Peer("unix:", Access("me", Role.VIEWER, of_tenant)), 1_000)
        operation.serve(request, caller, answers.append)
        return answers[0].changes

    with mock.patch.multiple(
        Reads, read=lambda _, caller, respond, answer, **how: respond(), info=lambda *_, **how: None
    ):
        assert [len(list_changes(each)) for each in ("", "u")] == [1, 0]


@pytest.mark.parametrize(
    ("role", "tenant", "deadlines"),
    [(Role.AGENT, "t", ["1 h", "1 d"]), (Role.VIEWER, "t", ["1 h", "1 h"]), (Role.AGENT, "u", ["1 d", "1 d"])],
)
async def test_preview_compares_only_what_the_caller_can_read(role, tenant, deadlines):
    options = {"catch_up_window_ms": 86_400_000}
    world = World(level=6, payload=b"stored", schedule=Schedule(kind=ScheduleKind.CRON, cron="@daily"), **options)
    world.upgrade(OLDEST_SERVED)
    proposer = Noting()
    proposer.machine = world.machine
    api = api_with(proposer, tenants=("t", "u"))
    operation = api.operations["PreviewJob"]
    options |= {"owner": "a", "runbook_url": "https://a.example", "schedule": {"cron": "@daily"}}
    answers = []
    for payload in (b"stored", b"other"):
        job = definition("j", "t", payload=payload, **options)
        request = build("PreviewJob", tenant=tenant, schedule=job.spec.schedule, definition=job)
        caller = api.admission.admit(operation, request, Peer("unix:", Access("me", role, tenant)), 1_000)
        operation.serve(request, caller, answers.append)
    assert [each.options_text.rpartition("deadline is ")[2] for each in answers] == deadlines
