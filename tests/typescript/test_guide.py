"""The blocks of docs/guide/typescript.md run as one program, against a sidecar with default settings."""

import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from tenure import connect_sync

from tests.docs import tool_loops
from tests.docs.page import block
from tests.support import sidecars
from tests.support.waiting import wait_until

pytestmark = pytest.mark.process

CLIENT = Path(__file__).parents[2] / "clients/typescript"
# test_package.py checks the types.
TSC = [CLIENT / "node_modules/.bin/tsc", "--noCheck"]
FAKES = """
import assert from "node:assert/strict";
import { setTimeout } from "node:timers/promises";
import { MockLanguageModelV3 } from "ai/test";
const done = [];
const chargeCard = async ({ id }) => done.push(`charge ${id}`);
const write = async (token) => done.push(typeof token);
const pay = async (order) => done.push(`refund ${order}`);
const call = { type: "tool-call", toolCallId: "1", toolName: "refund", input: '{"order": "7"}' };
const model = new MockLanguageModelV3({
  doGenerate: async ({ prompt }) => ({
    content: [prompt.length > 1 ? { type: "text", text: "refunded" } : call],
    finishReason: { unified: prompt.length > 1 ? "stop" : "tool-calls" },
    usage: { inputTokens: {}, outputTokens: {} },
    warnings: [],
  }),
});
"""
CHECKS = """
let invoices = 0;
agent.job("invoice", async () => ({ number: ++invoices }));
agent.job("billing", async () => (await billing.generate({ prompt: "Refund order 7" })).text);
agent.job("digest-*", async (run) => run.payload.customer);
for (const name of ["invoice", "billing", "support"]) await agent.applyJob(name, job);
const result = async (name, payload) => agent.waitForResult(await agent.triggerJob(name, { key: "1", payload }));
const post = (order) => POST(new Request("http://shop.example", { method: "POST", body: JSON.stringify({ order }) }));

async function check() {
  assert.equal(await result("digest-ann"), "ann");
  assert.deepEqual([await result("support", "Refund order 7"), await result("billing")], ["refunded", "refunded"]);
  await result("digest", { customers: ["ann", "bob"] });
  assert.deepEqual(done, ["charge 7", "bigint", "refund 7", "refund 7"]);
  assert.deepEqual((await agent.getLease("inbox")).holders, []);
  for (const owner of ["team-a", "team-b"]) {
    await agent.applyJob("invoice", { ...job, owner });
    assert.deepEqual(await (await post("first")).json(), { number: 1 });
  }
  // A busy day pushes the order out of the history. The sidecar then keeps its result for a minute.
  for (let order = 0; order < 120; order++) assert.equal((await post(`${order}`)).status, 200);
  while ((await post("first")).status !== 410) await setTimeout(500);
  console.log(invoices, "invoices");
  process.kill(process.pid, "SIGTERM");
}
check();
"""


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    with sidecars.running_sync() as sidecar:
        yield sidecar.address


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory with the client and its libraries."""
    modules = tmp_path_factory.mktemp("project") / "node_modules"
    (modules / "tenure").mkdir(parents=True)
    (modules / "tenure/package.json").write_text((CLIENT / "package.json").read_text())
    for library in (CLIENT / "node_modules").iterdir():
        (modules / library.name).symlink_to(library)
    subprocess.run([*TSC, "-p", CLIENT / "tsconfig.build.json", "--outDir", modules / "tenure/dist"], check=True)
    return modules.parent


def test_guide_program_survives_a_busy_day(project: Path) -> None:
    definition, _, start = block("guide/typescript.md", 'new Agent("digests"').rpartition("\n")
    loop = block("guide/typescript.md", "durable(generateText")
    customers = block("guide/typescript.md", "agent.applyJob")
    route = block("guide/typescript.md", "function POST")
    calls = [block("guide/typescript.md", "agent.idempotent"), block("guide/typescript.md", "await using")]
    (project / "guide.mts").write_text("\n".join([FAKES, definition, loop, customers, route, *calls, CHECKS, start]))
    subprocess.run([*TSC, "--module", "node16", "--target", "es2022", "guide.mts"], cwd=project, check=True)
    with sidecars.running_sync() as sidecar:
        environment = os.environ | {"TENURE_ADDRESS": sidecar.address}
        output = subprocess.check_output(["node", "guide.mjs"], cwd=project, env=environment, text=True, timeout=200)
    assert re.findall("^to .*", output, re.MULTILINE) == ["to ann: Dear ann", "to bob: Dear bob"]
    assert "121 invoices" in output


def test_instrumentation_serves_the_modules_job(project: Path) -> None:
    """Call the hook as Next.js does. The client's reloads.test.ts covers hot reloads."""
    (project / "lib").mkdir()
    mailer = 'const sendMail = async () => "sent";\n'
    (project / "lib/agent.ts").write_text(mailer + block("guide/typescript.md", "// lib/agent.ts"))
    (project / "instrumentation.ts").write_text(block("guide/typescript.md", "// instrumentation.ts"))
    subprocess.run([*TSC, "--module", "commonjs", "instrumentation.ts"], cwd=project, check=True)
    with sidecars.running_sync() as sidecar, connect_sync(sidecar.address) as client:
        environment = os.environ | {"TENURE_ADDRESS": sidecar.address, "NEXT_RUNTIME": "nodejs"}
        command = ["node", "-e", 'require("./instrumentation").register()']
        with subprocess.Popen(command, cwd=project, env=environment) as server:
            try:
                wait_until(lambda: list(client.list_jobs()), 60)
                assert client.wait_for_result(client.trigger_job("mail")) == "sent"
            finally:
                server.kill()


SEND_IMAGE = """
import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { runHandler } from "tenure/testing";

const images = [];
const sent = [];
const generateImage = async () => images[images.push(randomBytes(1_400_000)) - 1];
const sendEmail = async (to, image) => void sent.push(image);
async function handler(run) {
  const image = await draw("a cat");
  if (run.attempt === 1) throw new Error("once more");
  await Promise.all([images[0], images[0], randomBytes(9)].map(store)); // as other replicas may
  await send({ to: "ann", image });
}
const { state } = await runHandler(handler, { attempts: 2 });
assert.deepEqual([state, images.length, sent], ["succeeded", 1, images]);
"""


def test_large_image_is_generated_once(project: Path) -> None:
    (project / "image.mts").write_text(block("guide/typescript.md", "SHARED_FILES") + SEND_IMAGE)
    subprocess.run([*TSC, "--module", "node16", "--target", "es2022", "image.mts"], cwd=project, check=True)
    environment = os.environ | {"SHARED_FILES": str(project)}
    subprocess.run(["node", "image.mjs"], cwd=project, env=environment, check=True, timeout=200)


CHARGE_TWICE = """
import assert from "node:assert/strict";
import { Agent, RecordUnknown } from "tenure";

const charged = [];
for (const [strict, id] of [[true, 8], [false, 9]]) {
  await using agent = new Agent("shop", { strict });
  const chargeCard = async ({ id }) => charged.push(id) === 1 || JSON.parse("no receipt");
  EXAMPLE
  for (const error of [SyntaxError, RecordUnknown]) await assert.rejects(charge({ id }), error);
}
assert.deepEqual(charged, [7, 8, 9]);
"""


def test_idempotent_charge_is_never_repeated(address: str, project: Path) -> None:
    (project / "charge.mts").write_text(
        CHARGE_TWICE.replace("EXAMPLE", block("guide/typescript.md", "agent.idempotent"))
    )
    subprocess.run([*TSC, "--module", "node16", "--target", "es2022", "charge.mts"], cwd=project, check=True)
    environment = os.environ | {"TENURE_ADDRESS": address}
    subprocess.run(["node", "charge.mjs"], cwd=project, env=environment, check=True, timeout=200)


TOOL_LOOP = """
import { Agent, NotNow } from "tenure";

const plan = JSON.parse(process.argv[2]);
const dieAt = (point) => plan.killed === point && process.kill(process.pid, "SIGKILL");

async function notify({ to }) {
  const response = await fetch(`${plan.url}/${to}`, { method: "POST" });
  dieAt(`write ${to}`);
  if (response.status === 429 && plan.tells_model) throw new NotDone("busy");
  if (!response.ok) throw new Error(`status ${response.status}`);
  return "sent";
}
const TOOLS = { notify };

const ask = step("ask", (results) => {
  dieAt(`turn ${results.length}`);
  const to = plan.wanted[results.filter((each) => each && !each.startsWith("Error")).length];
  return to && results.length < 6 ? ["notify", { to }, crypto.randomUUID()] : null;
});

const agent = new Agent("loop", { strict: true });
agent.job(plan.job, async () => {
  const results = [];
  for (let call; (call = await ask(results)); ) results.push(await useTool(...call));
  if (plan.deferrals-- > 0) throw new NotNow({ after: "10ms" });
  return results;
});
await agent.run();
"""


@pytest.fixture(scope="module")
def loops(project: Path) -> Path:
    taught = block("guide/typescript.md", "const useTool")
    (project / "taught.mts").write_text(taught + TOOL_LOOP)
    (project / "catching.mts").write_text(taught.replace("instanceof NotDone", "instanceof Error") + TOOL_LOOP)
    command = [*TSC, "--module", "node16", "--target", "es2022", "taught.mts", "catching.mts"]
    subprocess.run(command, cwd=project, check=True)
    return project


@pytest.mark.parametrize("name", tool_loops.CASES)
async def test_hand_written_loop_writes_what_the_model_wants(address: str, loops: Path, name: str) -> None:
    case = tool_loops.CASES[name]
    await tool_loops.check(case, address, ["node", loops / ("catching.mjs" if case.catches_all else "taught.mjs")])
