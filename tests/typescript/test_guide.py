"""The blocks of docs/guide/typescript.md run as one program, against a sidecar with default settings."""

import os
import subprocess
from pathlib import Path

import pytest

from tests.docs.page import block
from tests.support import sidecars

pytestmark = pytest.mark.process

CLIENT = Path(__file__).parents[2] / "clients/typescript"
FAKES = """
import assert from "node:assert/strict";
import { setTimeout } from "node:timers/promises";
import { MockLanguageModelV3 } from "ai/test";
const done = [];
const askModel = async (customer) => `Dear ${customer}`;
const sendEmail = async ({ text }) => done.push(text);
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
  assert.deepEqual(done, ["refund 7", "refund 7", "Dear ann", "Dear bob"]);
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


def test_guide_program_survives_a_busy_day(tmp_path: Path) -> None:
    modules = tmp_path / "node_modules"
    (modules / "tenure").mkdir(parents=True)
    (modules / "tenure/package.json").write_text((CLIENT / "package.json").read_text())
    for library in (CLIENT / "node_modules").iterdir():
        (modules / library.name).symlink_to(library)
    definition, _, start = block("guide/typescript.md", "new Agent(").rpartition("\n")
    loop = block("guide/typescript.md", "durable(generateText)").replace('import { z } from "zod";', "")
    customers = block("guide/typescript.md", "agent.applyJob")
    route = block("guide/typescript.md", "function POST")
    (tmp_path / "guide.mts").write_text("\n".join([FAKES, definition, loop, customers, route, CHECKS, start]))
    # test_package.py checks the types.
    tsc = [CLIENT / "node_modules/.bin/tsc", "--noCheck"]
    subprocess.run([*tsc, "-p", CLIENT / "tsconfig.build.json", "--outDir", modules / "tenure/dist"], check=True)
    subprocess.run([*tsc, "--module", "node16", "--target", "es2022", "guide.mts"], cwd=tmp_path, check=True)
    with sidecars.running_sync() as sidecar:
        environment = os.environ | {"TENURE_ADDRESS": sidecar.address}
        output = subprocess.check_output(["node", "guide.mjs"], cwd=tmp_path, env=environment, text=True, timeout=200)
    assert "121 invoices" in output
