"""On three real nodes, no key reaches a reader without a token or outlasts an erasure, and no credential is sent."""

import asyncio
import http.client
import json
import re
import threading
from contextlib import closing, contextmanager
from http.server import ThreadingHTTPServer

import grpc
import pytest
import tenure
from google.protobuf.json_format import MessageToDict

from sidecar.dev.ports import free_ports
from sidecar.services.calls.access import roles
from tests.end_to_end.markers import METHODS, find, request_of, stub
from tests.end_to_end.operating import DEADLINE_S, PATIENT, command, connect
from tests.end_to_end.test_secrets import READS, Receiver
from tests.support.sidecars import all_ready, three
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

OPTIONS = {"owner": "a", "runbook_url": "https://wiki.example/a", "attempts_max": 1}
MARK = "zannclinic"
ENDS = ("success", "failure", "doubt", "approval", "unnamed")
FORMATS = ("generic", "slack", "discord", "teams", "alertmanager", f"pagerduty&routing_key={'a' * 32}")


@tenure.step(key="to")
async def draft(to):
    return "text"


@tenure.effect(key="to")
async def send(to, end):
    if end == "doubt":
        raise TimeoutError
    if end == "failure":
        raise tenure.NotDone("no such mailbox")


@tenure.effect(key="to", approval=True, scope="job")
async def pay(to):
    return 1


async def time_out():
    raise TimeoutError


def handler_for(agent):
    async def handle(run):
        end = run.payload.decode()
        to = f"{MARK}-{end}"
        await draft(to)
        if end == "unnamed":
            attempt = await agent.begin(f"{run.idempotency_key}-first to {to}")
            await attempt.fail("no", retryable=False)
            await agent.idempotent(key=lambda: f"{run.idempotency_key}-to {to}")(time_out)()
        await (pay(to) if end == "approval" else send(to, end))

    return handle


class Cluster:
    def __init__(self, folder, **settings):
        self.nodes = list(three(folder, **PATIENT, **settings).values())
        (self.page_port,) = free_ports(1)
        self.nodes[2].settings["page_listen"] = f"127.0.0.1:{self.page_port}"
        self.address = self.nodes[2].address

    async def __aenter__(self):
        for node in self.nodes:
            node.start()
        return self

    async def __aexit__(self, *_):
        for node in self.nodes:
            node.kill()

    async def restart(self):
        self.nodes[2].kill()
        self.nodes[2].start()
        await all_ready(self.nodes)

    def as_visitor(self, name, fields):
        with closing(http.client.HTTPConnection("127.0.0.1", self.page_port, timeout=DEADLINE_S)) as connection:
            path = f"/call/{roles.name_of(METHODS[name])}"
            connection.request("POST", path, json.dumps(fields), {"Content-Type": "application/json"})
            return json.load(connection.getresponse())

    def as_operator(self, name, fields):
        with grpc.insecure_channel(self.address) as channel:
            try:
                answer = stub(channel, name)(request_of(name, fields), timeout=DEADLINE_S)
                if name != "Watch":
                    return MessageToDict(next(answer) if METHODS[name].server_streaming else answer)
                last = int(self.as_operator("ListJobs", {})["read"]["revision"])
                responses = [next(answer)]
                while responses[-1].revision < last:
                    responses.append(next(answer))
                return {"responses": list(map(MessageToDict, responses))}
            except grpc.RpcError as error:
                return {"message": error.details()}

    def read_all(self, call, occurrences):
        """Return the responses of every read about each occurrence, page by page."""
        responses = {}
        for name in READS:
            if METHODS[name].client_streaming or (METHODS[name].server_streaming and call == self.as_visitor):
                continue
            has = METHODS[name].input_type.fields_by_name
            for about in (*occurrences, {}):
                wanted = {"tenant": "default", "from_revision": 1, "page_size": 2, **about}
                fields = {field: value for field, value in wanted.items() if field in has}
                while (key := f"{name} {fields}") not in responses:
                    responses[key] = call(name, fields)
                    if token := responses[key].get("nextPageToken"):
                        fields = fields | {"page_token": token}
        return json.dumps(responses)


async def test_keys_are_hidden_and_then_erased(tmp_path):
    async with Cluster(tmp_path) as cluster:
        await all_ready(cluster.nodes)
        async with connect(cluster.nodes[0]) as worker, connect(cluster.nodes[1]) as backend:
            worker.job("task:*")(handler_for(worker))
            working = asyncio.create_task(worker.work())
            await backend.apply_job("escalate", overlap_policy="buffer_all", **OPTIONS)
            await backend.apply_job("task:1", on_failure="escalate", overlap_policy="buffer_all", **OPTIONS)
            triggered = [await backend.trigger_job("task:1", payload=end, key=f"{MARK}/{end}") for end in ENDS]

            def list_of(job):
                return cluster.as_operator("ListOccurrences", {"tenant": "default", "job": job}).get("occurrences", [])

            await eventually(lambda: backend.list_approvals("task:1"), DEADLINE_S)
            await eventually(lambda: len(list_of("escalate")) == 3, DEADLINE_S)
            occurrences = [
                {"job": job, "name": job, "due_wall_ms": int(row["dueWallMs"]), "sequence": int(row["sequence"])}
                for job in ("task:1", "escalate")
                for row in list_of(job)
            ]
            assert find(MARK, cluster.read_all(cluster.as_operator, occurrences))
            assert not find(MARK, cluster.read_all(cluster.as_visitor, occurrences))
            assert "role" in cluster.as_visitor("ListRecords", {"tenant": "default", "prefix": "t"})["message"]

            (request,) = await backend.list_approvals("task:1")
            await backend.decide_approval(request, approve=True)
            await backend.wait_for_result(triggered[ENDS.index("approval")])
            worker.stop_work()
            await working
            with pytest.raises(tenure.TenureError, match=MARK):  # This rejection is cached.
                await backend.delete_job("task:1", erase=True)
            # An operator can use the key that a visitor was shown.
            doubts = cluster.as_visitor("ListRecords", {"tenant": "default", "state": "RECORD_STATE_UNKNOWN"})
            assert len(doubts["records"]) == 2
            for record in doubts["records"]:
                how = ("--attempt", 1, "--as", "failed", "--reason", "checked")
                await command("dedup", "resolve", record["key"], *how, address=cluster.address)
            await cluster.restart()
            assert not find(MARK, cluster.read_all(cluster.as_visitor, occurrences))

            await backend.delete_job("task:1", erase=True)
            await cluster.restart()
            shown = cluster.read_all(cluster.as_operator, occurrences)
            assert "(erased)" in shown and not find(MARK, shown)
            await command("backup", "save", tmp_path / "backup", address=cluster.address)
            stored = (tmp_path / "backup").read_bytes().decode("latin-1")
            assert "(erased)" in stored and not find(MARK, stored)


@contextmanager
def receiving():
    with ThreadingHTTPServer(("127.0.0.1", 0), Receiver) as server:
        server.webhooks = []
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}", server.webhooks
        finally:
            server.shutdown()


async def test_no_receiver_gets_a_credential(tmp_path):
    async def handle(run):
        url = f"https://ann:{MARK}@ledger.example/hooks/{MARK}?code={MARK}"
        raise ValueError(f"401 from {url} " * run.json())

    (tmp_path / "key").write_text("A" * 43 + "=")
    with receiving() as (url, bodies):
        async with Cluster(tmp_path, hooks_allowed=url, hooks_key=tmp_path / "key") as cluster:
            await all_ready(cluster.nodes)
            async with connect(cluster.nodes[0]) as agent:
                agent.job("task:*")(handle)

                @agent.job("escalate", overlap_policy="buffer_all", **OPTIONS)
                async def escalate(run):
                    bodies.append(run.payload.decode())

                working = asyncio.create_task(agent.work())
                targets = ["escalate", *(f"{url}/#format={each}" for each in FORMATS)]
                for number, target in enumerate(targets):
                    for repeats in (1, 200):
                        # The receiver rejects each message, which holds back the later ones to its URL.
                        own = target.replace("/#", f"/{repeats}#")
                        await agent.apply_job(f"task:{number}-{repeats}", on_failure=own, **OPTIONS)
                        await agent.trigger_job(f"task:{number}-{repeats}", payload=repeats)
                await eventually(
                    lambda: len(set(re.findall(r"\d-(?:1|200) failed", "".join(bodies)))) == 14, DEADLINE_S
                )
                agent.stop_work()
                await working
    for body in bodies:
        assert "https://wiki.example/a" in body and MARK not in body
    quoting = [body for body in bodies if "401 from ledger" in body]
    assert len(quoting) == 2 and all("task:0-" in body for body in quoting), "only the target job gets the text"
    for body in set(bodies) - set(quoting):
        assert re.search(r"ValueError at end\W*_to\W*_end/test\W*_private\W*_keys.*tenure explain", body), body
