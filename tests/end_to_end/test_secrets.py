"""Secrets reach no viewer, metric, trace or log, and nothing that a tenant has written reaches another tenant.

markers.py plants the markers. Each entrance is also read by an operator, which proves that a leak would be seen.
"""

from __future__ import annotations

import asyncio
import base64
import http.client
import io
import itertools
import json
import re
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, ExitStack, closing, redirect_stderr, redirect_stdout
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf.json_format import MessageToJson

from scripts.relays import relay_environment
from sidecar.cli.app import run
from sidecar.cli.terminal.failures import USAGE
from sidecar.core.kernel.identity import Role
from sidecar.core.kernel.levels import LEVEL
from sidecar.dev.ports import free_ports
from sidecar.dev.state_dir import StateDir
from sidecar.services.calls.access import roles
from sidecar.services.calls.access.visibility import text_fields
from sidecar.tls.issue import write_certificates
from tests.end_to_end import markers
from tests.end_to_end.markers import METHODS, OTHER, OWN, PUBLIC, SECRET, WAIT_S, Planter, find, request_of, stub
from tests.support import sidecars
from tests.support.waiting import wait_until

pytestmark = pytest.mark.process

READERS = {"operator": (OWN, "operator"), "viewer": (OWN, "viewer"), "stranger": (OTHER, "operator")}
ROLES = {name: roles.NEEDED[roles.name_of(method)] for name, method in METHODS.items()}
# An approval link is a credential of its own, so these methods are not part of what a role can read.
BY_LINK = ("OpenApprovalLink", "RedeemApprovalLink")
READS = [name for name, role in ROLES.items() if role <= Role.VIEWER and name not in BY_LINK] + [
    "GetStep",
    "GetStoredValue",
    "ListTokens",
]
REJECTIONS = {"NOT_FOUND", "PERMISSION_DENIED", "INVALID_ARGUMENT", "FAILED_PRECONDITION"}
COMMANDS = """
    status, status --all, status -o wide, status --all -o wide,
    job ls, job ls -A, job held, job export, runs, audit, switch ls --all, budget ls,
    budget show all, approval ls, session ls, lease ls, dedup ls, limit ls, tenant ls
"""
JOB_COMMANDS = ("job show", "job history", "job occurrences")


class Receiver(BaseHTTPRequestHandler):
    """Collects traces and webhooks. Rejects webhooks with a status line that repeats their path."""

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if self.path == "/traces":
            self.server.traces.append(body.decode("latin-1"))
        else:
            self.server.webhooks.append(body.decode())
        self.send_response(200 if self.path == "/traces" else 500, self.path)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_: Any) -> None:
        pass


class World:
    """A voter with all its listeners, a relay and a webhook receiver, after the markers were planted."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self.folder = StateDir(Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="t-"))))
        self.traces: list[str] = []
        self.webhooks: list[str] = []
        receiver = self._start_receiver()
        self._start_sidecars(receiver)
        self.admin = stack.enter_context(grpc.insecure_channel(self.node.address))
        self.planter = p = Planter(self.admin, f"{receiver}/{SECRET}")
        wait_until(lambda: p.plain("GetStatus").feature_level.level == LEVEL, WAIT_S, "the newest feature level")
        self.tokens = {reader: p.token(*access) for reader, access in READERS.items()}
        self.tokens["viewer of all"] = p.token("", "viewer")
        stack.callback(p.disconnect.set)
        markers.plant(p)
        markers.wait_for_copies(p)
        pause = {"scope": "SWITCH_SCOPE_FLEET", "mode": "SWITCH_MODE_PAUSE", "actor": "ann", "reason": "test"}
        cleared = p.plain(
            "ClearSwitch", switch_id=p.plain("SetSwitch", **pause).switch.switch_id, actor="ann", reason="x"
        )
        self._last_event = cleared.revision  # Every tenant receives the events of the fleet.
        p.known["switch_id"] = [each.switch_id for each in p.plain("ListSwitches", include_ended=True).switches]

    def _start_receiver(self) -> str:
        server = self._stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Receiver))
        server.traces = self.traces
        server.webhooks = self.webhooks
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        self._stack.callback(server.shutdown)
        return f"http://127.0.0.1:{server.server_port}"

    def _start_sidecars(self, receiver: str) -> None:
        root = self.folder.root
        certs = self.folder.certificates
        write_certificates(certs, "c1", {"n1": ["127.0.0.1"]}, clients=READERS)
        (root / "key").write_bytes(base64.b64encode(bytes(32)))
        self.grpc_port, self.page_port = free_ports(2)
        self.node = sidecars.one(
            root, tenants=f"{OWN},{OTHER}", log_level="debug", page_listen=f"127.0.0.1:{self.page_port}",
            grpc_listen=f"127.0.0.1:{self.grpc_port}", grpc_tls_cert=certs / "n1.pem", grpc_tls_key=certs / "n1.key",
            grpc_tls_client_ca=certs / "ca.pem", hooks_allowed=f"{receiver}/{SECRET}", hooks_key=root / "key",
            otlp_endpoint=f"{receiver}/traces", shed_latency_ms=60_000,
        )  # fmt: skip
        self.node.start()
        self._stack.callback(self.node.kill)
        self.runner = self._stack.enter_context(asyncio.Runner())
        relays = AsyncExitStack()
        self._stack.callback(lambda: self.runner.run(relays.aclose()))
        settings = relay_environment(self.folder, "c1", [f"127.0.0.1:{self.grpc_port}"]) | {"TENURE_LOG_LEVEL": "debug"}
        self.folder.log("r").parent.mkdir(exist_ok=True)
        self.relay = self.runner.run(relays.enter_async_context(sidecars.running_relay("r", self.folder, settings)))
        self.runner.run(self.node.ready())
        self.runner.run(self.relay.voter())

    # ---- entrances: each returns all that a reader gets -------------------------------------------------------------

    def by_certificate(self, reader: str) -> str:
        files = (self.folder.certificates / name for name in ("ca.pem", f"{reader}.key", f"{reader}.pem"))
        credentials = grpc.ssl_channel_credentials(*(file.read_bytes() for file in files))
        with grpc.secure_channel(f"127.0.0.1:{self.grpc_port}", credentials) as channel:
            return self._read_all(lambda name, request: self._grpc(channel, name, request, ""))

    def by_token(self, reader: str) -> str:
        return self._read_all(lambda name, request: self._grpc(self.admin, name, request, self.tokens[reader]))

    def by_relay(self, reader: str) -> str:
        with grpc.insecure_channel(self.relay.address) as channel:
            return self._read_all(lambda name, request: self._grpc(channel, name, request, self.tokens[reader]))

    def by_dashboard(self, reader: str) -> str:
        headers = {"Content-Type": "application/json"}
        headers |= {"Authorization": f"Bearer {self.tokens[reader]}"} if reader else {}

        def post(name: str, request: Any) -> str:
            with closing(http.client.HTTPConnection("127.0.0.1", self.page_port, timeout=WAIT_S)) as connection:
                connection.request("POST", f"/call/{roles.name_of(METHODS[name])}", MessageToJson(request), headers)
                response = connection.getresponse()
                assert response.status in (200, 400, 403, 404, 409), (name, response.read())
                return response.read().decode()

        return self._read_all(post)

    def by_cli(self, reader: str) -> str:
        # The CLI prints what the other entrances return, so it reads only the jobs with holds and failures.
        jobs = self.planter.known["job"][:6] if reader != "stranger" else ["theirs"]
        lines = [*COMMANDS.split(","), *(f"explain {job}" for job in jobs)]
        wide = [self.tenure(reader, f"explain {job} -o wide")[1] for job in jobs]
        lines += [f"{command} {job}" for command in JOB_COMMANDS for job in jobs[:1]]
        return "\n".join(wide + [self.tenure(reader, f"{line} {form}")[1] for line in lines for form in ("", "--json")])

    def tenure(self, reader: str, line: str) -> tuple[int, str]:
        text = io.StringIO()
        with pytest.MonkeyPatch.context() as patch, redirect_stdout(text), redirect_stderr(text):
            patch.setenv("TENURE_TOKEN", self.tokens[reader])
            patch.setenv("TENURE_TENANT", READERS[reader][0])
            status = run([*line.split(), "--address", self.node.address])
        assert status != USAGE or line.startswith("job apply"), (line, text.getvalue())
        return status, text.getvalue()

    def _grpc(self, channel: grpc.Channel, name: str, request: Any, token: str) -> str:
        metadata = [("authorization", f"Bearer {token}")] if token else []
        try:
            answer = stub(channel, name)(request, timeout=WAIT_S, metadata=metadata)
            responses = [answer]
            if METHODS[name].server_streaming:
                responses = [next(answer)]
                while name == "Watch" and responses[-1].revision < self._last_event:
                    responses.append(next(answer))
                answer.cancel()
        except grpc.RpcError as error:
            assert error.code().name in REJECTIONS, (name, error)
            return f"{error.details()} {error.trailing_metadata()}"
        return "".join(each.SerializeToString().decode("latin-1") for each in responses)

    def _read_all(self, call: Callable[[str, Any], str]) -> str:
        texts = []
        for name in READS:
            for fields in self._questions(name):
                text = call(name, request_of(name, fields))
                # An error may repeat the name that the reader has asked for.
                for asked in re.findall(rf"(?:{PUBLIC}|{SECRET})\d+z", str(fields)):
                    text = text.replace(asked, "")
                texts.append(f"{name}: {text}")
        return "\n".join(texts)

    def _questions(self, name: str) -> Iterator[dict[str, Any]]:
        """Yield the requests of a method for everything that exists."""
        known = self.planter.known
        has = METHODS[name].input_type.fields_by_name
        if name in ("GetStory", "GetStoredValue"):
            for row in self.planter.plain("ListOccurrences", tenant=OWN, page_size=1_000).occurrences:
                yield {"tenant": OWN, "job": row.job, "due_wall_ms": row.due_wall_ms, "sequence": row.sequence}
            return
        lists = {field: known[field] for field in ("job", "key", "run_id", "switch_id", "session_id")}
        lists |= {"name": known["lease" if "Lease" in name else "job"], "include_ended": [True], "from_revision": [1]}
        lists |= {"token": [1], "page_size": [100], "tenant": [OWN, OTHER, ""]}
        if name == "GetStep":
            lists["run_id"] = known["run_id"][-1:]
        elif name.startswith("List") and "job" in has:
            lists["job"] = [""]
        elif name == "ListBudgets":
            lists["name"] = ["", *known["budget"]]
        elif name == "CheckAccess":
            lists |= {"call": ["ClearSwitch"], "job_tenant": [OWN]}
        lists = {field: values for field, values in lists.items() if field in has}
        for values in itertools.product(*lists.values()):
            fields = dict(zip(lists, values, strict=True))
            if fields.get("tenant", OWN) == OWN or not find(PUBLIC, str(fields)):
                yield fields


@pytest.fixture(scope="module")
def world() -> Iterator[World]:
    with ExitStack() as stack:
        yield World(stack)


def test_secret_markers_are_planted_in_every_writable_text_field(world: World) -> None:
    writes = (METHODS[name] for name, role in ROLES.items() if role in (Role.AGENT, Role.OPERATOR) or name in BY_LINK)
    # The operations of a session stream are the requests of unary methods.
    fields = {field for method in writes if not method.client_streaming for field in text_fields(method.input_type)}
    wanted = {field.full_name for field in fields if field.name not in markers.NOT_FREE_TEXT}
    missing = sorted(wanted - world.planter.planted)
    assert not missing, f"make a call in markers.py with {missing}"


def test_an_operator_can_read_the_secret_of_every_field(world: World) -> None:
    fields = world.planter.fields
    text = world.by_token("operator")
    secret = {field for marker, field in fields.items() if marker.startswith(SECRET)}
    # These are not stored.
    secret -= {"TestHooksRequest.url", "TriggerJobOnceRequest.key", "CostCause.code", "CostCause.text"}
    secret.remove("CheckpointLeaseRequest.state")  # Only a holder of the lease receives it, as markers.py checks.
    secret -= {"ActionRequest.key", "ActionRequest.effect"}  # Only the run that follows the decisions has them.
    assert secret == {fields[marker] for marker in re.findall(rf"{SECRET}\d+z", text)}
    assert not re.search("<[0-9a-f]{24}>", text), "the mark of a secret was sent"


@pytest.mark.parametrize("entrance", ["certificate", "token", "relay", "dashboard", "cli"])
def test_viewers_get_no_secret_and_other_tenants_get_nothing(world: World, entrance: str) -> None:
    operator, viewer, stranger = map(getattr(world, f"by_{entrance}"), READERS)
    assert find(SECRET, operator) and find(PUBLIC, viewer)
    assert "theirs" in stranger or entrance == "relay"  # A relay serves only its own tenant.
    assert not find(SECRET, viewer)
    assert not find(SECRET, stranger) + find(PUBLIC, stranger)


def test_fleet_viewer_and_anonymous_dashboard_get_no_secret(world: World) -> None:
    for text in (world.by_token("viewer of all"), world.by_dashboard("")):
        assert "A notification has not reached" in text and find(PUBLIC, text)
        assert "the answer was" not in text  # An older leader stores the status line, which may repeat the URL.
        assert not find(SECRET, text)


def list_excerpts(world: World) -> set[str]:
    rows = world.planter.plain("ListOccurrences", tenant=OWN, page_size=1_000).occurrences
    excerpts = {row.payload_excerpt for row in rows if re.fullmatch(rf"{SECRET}\d+z", row.payload_excerpt)}
    assert excerpts
    return excerpts


def test_excerpts_are_absent_for_viewers_and_anonymous_readers(world: World) -> None:
    operator = world.by_dashboard("operator")
    for method in ("ListOccurrences", "GetJob", "GetStory", "GetOverview"):
        assert re.search(rf'^{method}: .*"payloadExcerpt": ?"{SECRET}', operator, re.MULTILINE), method
    assert re.search(r'^GetOverview: .*"caveat": ?"1 held for review', operator, re.MULTILINE)
    for reader in ("viewer", ""):
        assert "payloadExcerpt" not in world.by_dashboard(reader)


def test_webhooks_about_failures_have_no_excerpt(world: World) -> None:
    wait_until(lambda: "job.failed" in "".join(world.webhooks), WAIT_S, "the webhook of a failure")
    # A trusted target of approval requests receives the payload that it is to decide about.
    sent = "".join(body for body in world.webhooks if "job.needs_approval" not in body)
    assert "job.failed" in sent and not [each for each in list_excerpts(world) if each in sent]


def test_approval_link_shows_no_other_work(world: World) -> None:
    p = world.planter
    approval = p.plain("ListApprovals", tenant=OWN).approvals[0]
    link = p.call("CreateApprovalLink", approval_id=approval.approval_id).link
    opened = p.plain("OpenApprovalLink", link=link).approval
    assert {each for each in list_excerpts(world) if each in str(opened)} == {opened.payload_text}
    world.tokens["link"] = link
    text = world.by_dashboard("link")
    assert find(PUBLIC, text) and not find(SECRET, text)


def test_search_does_not_match_secret_values(world: World) -> None:
    found = [world.planter.plain("GetOverview", search=kind).jobs_total for kind in (SECRET, PUBLIC)]
    assert not found[0] and found[1]


def test_only_an_export_with_the_real_values_can_be_applied(world: World) -> None:
    job = world.planter.known["undelivered"][0]
    file = world.folder.root / "job.yaml"
    status, shown = world.tenure("operator", f"job show {job} -o yaml")
    file.write_text(shown)
    assert not status and "1 unchanged" in world.tenure("operator", f"job apply -f {file}")[1]
    file.write_text(re.sub(rf"({SECRET}\d+z)", r"\1-new", shown))
    for form in ("", "--json", "-o markdown"):
        _, diff = world.tenure("operator", f"job apply -f {file} --dry-run {form}")
        assert "/(another value)" in diff and not find(SECRET, diff)

    status, exported = world.tenure("operator", "job export --json")
    assert not status and find(SECRET, exported) and "(a value)" not in exported
    assert "would be incomplete" in world.tenure("viewer", "job export")[1]
    redacted = world.tenure("viewer", f"job show {job} -o yaml")[1]
    for left_out in ("payload", "on_"):
        file.write_text("".join(line for line in redacted.splitlines(True) if not line.strip().startswith(left_out)))
        status, message = world.tenure("operator", f"job apply -f {file}")
        assert status and "not the placeholder" in message


def test_spec_differences_contain_no_secrets(world: World) -> None:
    """Agents write them to their logs."""
    p = world.planter
    spec = {"schedule": {"manual": {}}, "approval": {}}
    jobs = [{"name": p.known["undelivered"][0], "spec": spec, "expected_revision": 0}]
    differences = json.dumps(
        [*p.call("ApplyJobs", jobs=jobs, from_code=True, session_id=p.session()).jobs[0].differences]
    )
    assert "on_failure" in differences and "approval" in differences and not find(SECRET, differences)


def test_metrics_traces_and_logs_have_no_secrets(world: World) -> None:
    wait_until(lambda: "result_not_kept" in "".join(world.traces), WAIT_S, "the traces of the scenario")
    for text in (world.node.get("metrics")[1], "".join(world.traces), world.node.log.read_text()):
        assert find(PUBLIC, text) and not find(SECRET, text)
    relay = world.runner.run(world.relay.get("/metrics")) + world.folder.log("r").read_text()
    assert "tenure_relay_connected" in relay and not find(SECRET, relay) + find(PUBLIC, relay)
