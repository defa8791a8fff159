"""The TypeScript blocks of the guides run as programs, against real sidecars."""

import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from tenure import connect_sync

from tests.docs import tool_loops
from tests.docs.page import Part, block
from tests.docs.reader import ROOT, Reader
from tests.support import sidecars
from tests.support.waiting import wait_until

pytestmark = pytest.mark.process

CLIENT = Path(__file__).parents[2] / "clients/typescript"
BACKEND = ROOT / "examples/typescript/tasks.ts"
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
const job = { owner: "team-a", runbookUrl: "https://wiki.example", historyCount: 99 }; // From 100, a day is kept.
for (const name of ["invoice", "billing", "support"]) await agent.applyJob(name, job);
const result = async (name, payload) => agent.waitForResult(await agent.triggerJob(name, { key: "1", payload }));
const post = (order) => POST(new Request("http://shop.example", { method: "POST", body: JSON.stringify({ order }) }));

async function check() {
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


@pytest.mark.usefixtures("manual")
def test_guide_program_survives_a_busy_day(project: Path) -> None:
    definition, _, serve = block("guide/typescript.md", 'new Agent("digests"').rpartition("\n")
    loop = block("guide/typescript.md", "durable(generateText")
    route = block("guide/typescript.md", "function POST")
    calls = [block("guide/typescript.md", "agent.idempotent"), block("guide/typescript.md", "await using")]
    (project / "guide.mts").write_text("\n".join([FAKES, definition, loop, route, *calls, CHECKS, serve]))
    subprocess.run([*TSC, "--module", "node16", "--target", "es2022", "guide.mts"], cwd=project, check=True)
    with sidecars.running_sync() as sidecar:
        environment = os.environ | {"TENURE_ADDRESS": sidecar.address}
        output = subprocess.check_output(["node", "guide.mjs"], cwd=project, env=environment, text=True, timeout=200)
    assert re.findall("^to .*", output, re.MULTILINE) == ["to ann: Dear ann", "to bob: Dear bob"]
    assert "121 invoices" in output


@pytest.mark.usefixtures("manual")
def test_instrumentation_serves_the_modules_job(project: Path) -> None:
    """Call the hook as Next.js does. The client's reloads.test.ts covers hot reloads."""
    (project / "lib").mkdir(exist_ok=True)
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
  await send({ userId: "u7", image });
}
const { state } = await runHandler(handler, { attempts: 2 });
assert.deepEqual([state, images.length, sent], ["succeeded", 1, images]);
"""


@pytest.mark.usefixtures("manual")
def test_large_image_is_generated_once(project: Path) -> None:
    (project / "image.mts").write_text(block("guide/typescript.md", "SHARED_FILES") + SEND_IMAGE)
    subprocess.run([*TSC, "--module", "node16", "--target", "es2022", "image.mts"], cwd=project, check=True)
    environment = os.environ | {"SHARED_FILES": str(project)}
    subprocess.run(["node", "image.mjs"], cwd=project, env=environment, check=True, timeout=200)


CHARGE_ACCOUNTS = """
import assert from "node:assert/strict";
import { runHandler } from "tenure/testing";

const paid = [];
const pay = async (customer) => paid.push(customer);
for (const [later, expected] of [["ann", "succeeded"], ["bob", "held"]]) {
  const handler = (run) => new Account(run.attempt === 1 ? "ann" : later).charge(9);
  assert.equal((await runHandler(handler, { crashAfter: 1, attempts: 2 })).state, expected);
}
assert.deepEqual(paid, ["ann", "ann"]);
"""


def test_account_gets_only_its_own_receipt(project: Path) -> None:
    (project / "account.mts").write_text(block("guide/typescript.md", "chargeAccount") + CHARGE_ACCOUNTS)
    subprocess.run([*TSC, "--module", "node16", "--target", "es2022", "account.mts"], cwd=project, check=True)
    subprocess.run(["node", "account.mjs"], cwd=project, check=True, timeout=200)


CHARGE_TWICE = """
import assert from "node:assert/strict";
import { Agent, RecordUnknown } from "tenure";

const charged = [];
await using agent = new Agent("shop");
const chargeCard = async ({ id }) => charged.push(id) === 1 || JSON.parse("no receipt");
EXAMPLE
for (const error of [SyntaxError, RecordUnknown]) await assert.rejects(charge({ id: 8 }), error);
assert.deepEqual(charged, [7, 8]);
"""


@pytest.mark.usefixtures("manual")
def test_idempotent_charge_is_never_repeated(project: Path) -> None:
    (project / "charge.mts").write_text(
        CHARGE_TWICE.replace("EXAMPLE", block("guide/typescript.md", "agent.idempotent"))
    )
    subprocess.run([*TSC, "--module", "node16", "--target", "es2022", "charge.mts"], cwd=project, check=True)
    with sidecars.running_sync() as sidecar:
        environment = os.environ | {"TENURE_ADDRESS": sidecar.address}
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

const agent = new Agent("loop");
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


CUSTOMER = """
import assert from "node:assert/strict";
import { setTimeout } from "node:timers/promises";
import * as tasks from "./tasks.mjs";

async function all(items) {
  const found = [];
  for await (const each of items) found.push(each);
  return found;
}
async function ask(customer, key) {
  const { ref } = await tasks.runNow(customer, "t1", key);
  while (!(await tasks.approvals(customer)).length) await setTimeout(50);
  return { ref, id: (await tasks.approvals(customer))[0].id };
}
async function finish({ ref, id }, approve) {
  await tasks.decide("ann", id, approve);
  await tasks.agent.waitForResult(ref);
  return tasks.result("ann", ref);
}

const task = { schedule: "0 7 29 2 *", zone: "Asia/Tokyo", payload: { prompt: "tea", to: "a@example.org" } };
for (const customer of ["ann", "ann-lee"]) await tasks.signUp(customer).then(() => tasks.create(customer, "t1", task));
const first = await ask("ann", "1");
const { state, checkpoint, approvalId } = await tasks.progress("ann", first.ref);
assert.deepEqual([state, checkpoint, approvalId], ["retrying", "drafted", first.id]);
await assert.rejects(tasks.decide("ann-lee", first.id, true), { name: "NotFound" });
await assert.rejects(tasks.cancel("ann-lee", first.ref), { name: "NotFound" });
await assert.rejects(tasks.approvals("*"), { name: "NotFound" });
await assert.rejects(tasks.edit("ann", "t1", { schedule: "soon" }), { name: "InvalidArgument" });

const changes = { payload: { ...task.payload, prompt: "rice" }, enabled: false };
const unset = { start: undefined, nextDue: undefined };
const edited = await tasks.edit("ann", "t1", { ...changes, budget: null });
assert.match(edited.warnings.join(), /approval request may keep the old one/);
assert.deepEqual((await tasks.edit("ann", "t1", changes)).warnings, []);
assert.deepEqual(await all(tasks.list("ann")), [{ id: "t1", ...task, ...changes, ...unset }]);
assert.deepEqual(await finish(first, true), { text: "Notes on tea", sent: true });
assert.deepEqual(await finish(await ask("ann", "2"), false), { text: "Notes on rice", sent: false });
assert.equal((await tasks.cancel("ann", (await ask("ann", "3")).ref)).state, "cancelled");
assert.equal((await tasks.spending("ann")).spent.usd, 0.03);

await assert.rejects(tasks.create("ann", "t1", task), { reason: "JOB_REVISION_MISMATCH" });
await assert.rejects(tasks.progress("ann", 7), { name: "NotFound" });
await tasks.create("ann", "t3", { ...task, enabled: false });
assert.equal((await tasks.agent.getJob("task:ann:t3")).options.enabled, false);
await tasks.create("ann", "t2", { ...task, schedule: new Date() });
await tasks.runNow("ann", "t1", "4");
await tasks.deleteAccount("ann");
await tasks.erase("ann", "t1").then(() => tasks.deleteAccount("ann")); // Both can be repeated.
await assert.rejects(tasks.approvals(undefined), { name: "NotFound" });
assert.deepEqual([await all(tasks.list("ann")), await all(tasks.agent.occurrences("task:ann:*"))], [[], []]);
await ask("ann-lee", "1");
await tasks.agent.close();
"""


async def test_customer_manages_only_their_own_tasks(project: Path) -> None:
    (project / "worker.mts").write_text(block("guide/customer-tasks.md", 'new Agent("worker"'))
    shutil.copy(BACKEND, project / "tasks.mts")
    (project / "customer.mjs").write_text(CUSTOMER)
    node = shutil.which("node")
    steps = [
        ("with", "tenure"),
        ("do", f"{node} {TSC[0]} --noCheck --module node16 --target es2022 worker.mts tasks.mts"),
        ("start", f"tenure dev --plain -- {node} worker.mjs"),
        ("says", "(?s)(serving .task.*){3}"),
        ("terminal", "backend"),
        ("sh", block("guide/customer-tasks.md", "auth token create")),
        ("do", f"{node} customer.mjs"),
    ]
    await Reader(ROOT / "docs/guide/customer-tasks.md", project).work_through(Part(*step, 0) for step in steps)


def test_guides_edit_keeps_the_zone(project: Path) -> None:
    shutil.copy(BACKEND, project / "tasks.mts")
    (project / "usage.mts").write_text(block("guide/customer-tasks.md", "tasks.signUp") + "await tasks.agent.close();")
    subprocess.run([*TSC, "--module", "node16", "--target", "es2022", "usage.mts"], cwd=project, check=True)
    with sidecars.running_sync() as sidecar:
        environment = os.environ | {"TENURE_ADDRESS": sidecar.address}
        printed = subprocess.check_output(["node", "usage.mjs"], cwd=project, env=environment, text=True, timeout=200)
    assert re.fullmatch(r"Daily at 08:00, Asia/Tokyo\. Next: .* 08:00 \[\]\n", printed)


def test_backend_understands_a_model(project: Path) -> None:
    shutil.copy(BACKEND, project / "tasks.mts")
    shutil.copy(Path(__file__).with_name("model_edits.mjs"), project)
    subprocess.run([*TSC, "--module", "node16", "--target", "es2022", "tasks.mts"], cwd=project, check=True)
    with sidecars.running_sync() as sidecar:
        environment = os.environ | {"TENURE_ADDRESS": sidecar.address, "TZ": "Pacific/Auckland"}
        subprocess.run(["node", "model_edits.mjs"], cwd=project, env=environment, check=True, timeout=200)


FULL_STORE = """
import assert from "node:assert/strict";
import { setTimeout } from "node:timers/promises";
import * as tasks from "./tasks.mjs";

const task = { schedule: "0 7 29 2 *", zone: "Asia/Tokyo", payload: { prompt: "p".repeat(2_000), to: "a@b.example" } };
const reminder = (id, hours) => tasks.create("ann", id, { ...task, schedule: new Date(Date.now() + hours * 3.6e6) });
await tasks.signUp("ann");
for (const [id, hours] of Object.entries({ old: -100, recent: -2, waiting: 0, coming: 1 })) await reminder(id, hours);
while (!(await tasks.agent.getJob("task:ann:waiting")).pending) await setTimeout(50);
await assert.rejects(async () => {
  for (let id = 0; ; id++) await tasks.create("ann", `t${id}`, task);
}, { reason: "JOBS_FULL" });

await tasks.edit("ann", "t0", { enabled: false });
await tasks.agent.applyJob("task:ann:t1", { ...(await tasks.agent.getJob("task:ann:t1")).options, enabled: false });
await assert.rejects(tasks.edit("ann", "t0", { enabled: true }), { reason: "JOBS_FULL" });

async function listed() {
  const found = [];
  for await (const { id, enabled } of tasks.list("ann")) if (!/^t[2-9]/.test(id)) found.push(enabled ? id : `(${id})`);
  return found.join(" ");
}
await tasks.erasePastReminders();
assert.equal(await listed(), "coming recent (t0) (t1) waiting");
await tasks.erasePastReminders(new Date());
assert.equal(await listed(), "coming (t0) (t1) waiting");
await tasks.edit("ann", "t0", { enabled: true });
await tasks.agent.close();
"""


def test_full_store_pauses_tasks_and_erases_past_reminders(project: Path) -> None:
    shutil.copy(BACKEND, project / "tasks.mts")
    (project / "full.mjs").write_text(FULL_STORE)
    subprocess.run([*TSC, "--module", "node16", "--target", "es2022", "tasks.mts"], cwd=project, check=True)
    with sidecars.running_sync(limits_job_bytes_max=25_000) as sidecar:
        environment = os.environ | {"TENURE_ADDRESS": sidecar.address}
        subprocess.run(["node", "full.mjs"], cwd=project, env=environment, check=True, timeout=200)


def test_backend_runs_on_fake_jobs(project: Path) -> None:
    worker = block("guide/customer-tasks.md", 'new Agent("worker"').replace("await agent.run();", "")
    (project / "handler.mts").write_text(worker.replace("agent.job(", "export default agent.job("))
    shutil.copy(BACKEND, project / "tasks.mts")
    imports = 'import { fakeJobs } from "tenure/testing";\nimport handler from "./handler.mjs";\n'
    customer = CUSTOMER.replace("new Date()", "new Date(Date.now() + 3_600_000)")  # The fake rejects a due reminder.
    (project / "faked.mjs").write_text(imports + 'fakeJobs(tasks.agent, { "task:*": handler });' + customer)
    command = [*TSC, "--module", "node16", "--target", "es2022", "handler.mts", "tasks.mts"]
    subprocess.run(command, cwd=project, check=True)
    environment = os.environ | {"TENURE_ADDRESS": f"unix:{project}/absent.sock"}
    subprocess.run(["node", "faked.mjs"], cwd=project, env=environment, check=True, timeout=200)
