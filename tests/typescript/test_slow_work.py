"""The TypeScript block of "Wait for slow work" buys batches with Anthropic's SDK, from a server on loopback."""

import json
import os
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
import tenure

from tests.docs.page import block
from tests.support import sidecars
from tests.support.waiting import wait_until
from tests.typescript.test_guide import TSC, project

__all__ = ["project"]

pytestmark = pytest.mark.process

CONTACT = {"owner": "search", "runbook_url": "https://wiki.example"}
NO_ANSWER = 0
BEFORE = """
const PART = { owner: "search", runbookUrl: "https://wiki.example", overlapPolicy: "allow", concurrentMax: 100 };
const prepare = async (part) => ({ requests: [{ custom_id: part, params: {} }], usd: 0.4 });
"""


@contextmanager
def provider(statuses: dict[str, list[int]], bought: list[str], ended: threading.Event) -> Iterator[str]:
    """Answer each part's purchases with its statuses, then with 200. A 502 hides a purchase. First polls fail."""
    polled = set()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            part = json.loads(self.rfile.read(int(self.headers["content-length"])))["requests"][0]["custom_id"]
            status = statuses[part].pop(0) if statuses.get(part) else 200
            if status in (200, 502):
                bought.append(part)
            if status == NO_ANSWER:
                self.rfile.read()  # until the client gives up
                return
            self.answer(status, {"id": f"msgbatch_{part}"})

        def do_GET(self) -> None:
            if self.path == "/results":
                self.answer(200, {"result": {"usd": 0.25}})
                return
            status = 200 if self.path in polled else 502
            polled.add(self.path)
            batch = {"id": self.path.rpartition("/")[2], "results_url": f"http://{self.headers['host']}/results"}
            self.answer(status, {**batch, "processing_status": "ended" if ended.is_set() else "in_progress"})

        def answer(self, status: int, body: object) -> None:
            self.send_response(status)
            self.send_header("content-type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(body).encode())

        def log_message(self, *_: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@contextmanager
def replica(project: Path, source: str, address: str, url: str) -> Iterator[subprocess.Popen[str]]:
    (project / "night.mts").write_text(BEFORE + source)
    subprocess.run([*TSC, "--module", "node16", "--target", "es2022", "night.mts"], cwd=project, check=True)
    environment = {name: value for name, value in os.environ.items() if not name.startswith("ANTHROPIC_")}
    environment |= {"TENURE_ADDRESS": address, "ANTHROPIC_BASE_URL": url, "ANTHROPIC_API_KEY": "none"}
    command = ["node", "night.mjs"]
    with subprocess.Popen(command, cwd=project, env=environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def test_each_part_is_bought_at_most_once(project: Path, capfd: pytest.CaptureFixture[str]) -> None:
    bought: list[str] = []
    with (
        provider({"throttled": [429, 529], "lost": [502]}, bought, threading.Event()) as url,
        sidecars.running_sync() as sidecar,
        tenure.connect_sync(sidecar.address) as client,
        replica(project, block("guide/slow-work.md", "new Anthropic("), sidecar.address, url),
    ):

        def submit(part: str, until_s: float = 3600) -> tenure.OccurrenceInfo:
            return client.trigger_job("night:submit", payload={"part": part, "until": (time.time() + until_s) * 1000})

        def run_command(*words: str) -> str:
            command = [sys.executable, "-m", "sidecar", *words, "--address", sidecar.address]
            return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False).stdout

        client.set_budget("night", usd="1.3/month")
        client.apply_job("night:collect", **CONTACT)
        wait_until(lambda: list(client.list_jobs("night:submit")), 120)
        assert client.wait_for_result(submit("late", until_s=-1), timeout=120) is None
        assert client.wait_for_result(submit("throttled"), timeout=120).startswith("night:collect@")
        assert client.get_budget("night").spent.usd == 0.4

        lost = submit("lost")
        wait_until(lambda: client.get_occurrence(lost).held, 120)
        key = run_command("explain", "night:submit").partition("tenure dedup resolve ")[2].split()[0].strip("'")
        answer = ("--as", "completed", "--result", '"msgbatch_lost"', "--reason", "listed")
        run_command("dedup", "resolve", key, "--attempt", "1", *answer)
        assert client.wait_for_result(lost, timeout=120).startswith("night:collect@")
        assert client.get_budget("night").spent.usd == 0.8

        client.wait_for_result(submit("last"), timeout=120)
        unfunded = submit("unfunded")
        wait_until(lambda: client.get_occurrence(unfunded).waits_for_budget, 120)
        assert len(client.occurrences("night:collect")) == 3
    assert bought == ["throttled", "lost", "last"]
    assert "run.spend" not in capfd.readouterr().err


def test_failed_purchase_counts_unless_the_provider_is_busy(project: Path) -> None:
    rejections = [429, 529]
    doubts = [400, 408, 502, 503, 504, NO_ANSWER]
    statuses = {str(status): [status] * 100 for status in rejections + doubts}
    source = block("guide/slow-work.md", "new Anthropic(").replace("30_000", "5_000")
    with (
        provider(statuses, [], threading.Event()) as url,
        sidecars.running_sync() as sidecar,
        tenure.connect_sync(sidecar.address) as client,
        replica(project, source, sidecar.address, url),
    ):

        def cost_of(status: int) -> float:
            before = client.get_budget("night").spent.usd
            part = client.trigger_job("night:submit", payload={"part": str(status), "until": time.time() * 2000})
            wait_until(lambda: client.get_occurrence(part).state not in ("pending", "running"), 120)
            assert len(statuses[str(status)]) < 100
            return round(client.get_budget("night").spent.usd - before, 2)

        client.set_budget("night", usd="100/month")
        wait_until(lambda: list(client.list_jobs("night:submit")), 120)
        client.edit_job("night:submit", retry_initial="1h", retry_max="1h")
        costs = {status: cost_of(status) for status in rejections + doubts}
    assert costs == dict.fromkeys(rejections, 0) | dict.fromkeys(doubts, 0.4)


# The guide's other blocks, translated by the rules that it gives.
REST = """
import { NotNow, step } from "tenure";

agent.job("night:collect", PART, patient(async (run) => {
  await agent.limit("anthropic");
  const batch = await anthropic.messages.batches.retrieve(run.payload.batch);
  if (batch.processing_status !== "ended") throw new NotNow({ after: "1h" });
  await agent.limit("anthropic");
  let usd = 0;
  for await (const line of await anthropic.messages.batches.results(batch.id)) usd += line.result.usd;
  return usd;
}));

const startParts = step("startParts", async (run, until) => {
  const trigger = (part) => agent.triggerJob("night:submit", { key: run.key(part), payload: { part, until } });
  return (await Promise.all(["a", "b"].map(trigger))).map((each) => each.ref);
});
async function resultOf(ref) {
  if ((await agent.getOccurrence(ref)).state !== "succeeded") throw new NotNow({ after: "1s" });
  return agent.waitForResult(ref);
}
const join = step("join", async (submits) => {
  let usd = 0;
  for (const ref of submits) usd += await resultOf(await resultOf(ref));
  return usd;
});
const sendReport = effect("sendReport", async (usd) => console.log("report", usd));
agent.job("night:start", { ...PART, retryMax: "1s" }, async (run) => {
  await sendReport(await join(await startParts(run, run.due.getTime() + 22 * 3_600_000)));
});
await agent.run();
"""


def test_translated_night_is_woken_and_reported(project: Path) -> None:
    ended = threading.Event()
    source = block("guide/slow-work.md", "new Anthropic(").removesuffix("await agent.run();") + REST
    with (
        provider({}, [], ended) as url,
        sidecars.running_sync() as sidecar,
        tenure.connect_sync(sidecar.address) as client,
        replica(project, source, sidecar.address, url) as process,
    ):
        client.set_budget("night", usd="1/month")
        wait_until(lambda: len(list(client.list_jobs())) == 3, 120)
        client.edit_job("night:collect", attempts_max=1)  # A failed poll must use no attempt.
        night = client.trigger_job("night:start")

        def are_both_asleep() -> bool:
            return [(each.state, each.attempt) for each in client.occurrences("night:collect")] == [("retrying", 2)] * 2

        wait_until(are_both_asleep, 120)
        ended.set()
        for batch in ("msgbatch_a", "msgbatch_b"):
            client.retry_job(client.trigger_job("night:collect", key=batch, payload={"batch": batch}), wake=True)
        client.wait_for_result(night, timeout=120)
        process.terminate()
        assert process.communicate(timeout=120)[0] == "report 0.5\n"
