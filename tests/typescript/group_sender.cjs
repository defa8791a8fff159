// Checks that a sidecar of release 0.10.0 rejects groups, and accepts the calls and reports of work without one.
const assert = require("node:assert/strict");
const { Agent } = require("../../clients/typescript");

async function main() {
  const agent = new Agent("sender", { address: process.argv[2] });
  await agent.applyJob("support", { owner: "tests", runbookUrl: "https://runbooks.test/job" });
  for (const key of [undefined, "event-1"]) {
    const tooOld = { reason: "UNKNOWN_FIELD", message: /too old for group.*Upgrade/ };
    await assert.rejects(agent.triggerJob("support", { key, group: "a" }), tooOld);
  }
  assert.equal((await agent.occurrences("support").next()).done, true);

  agent.job("support", () => agent.triggerJob("support", { group: "" }));
  void agent.run();
  await assert.rejects(agent.waitForResult(await agent.triggerJob("support")), { reason: "FAILED" });
  await agent.close();
}

void main();
