// Uses one address as an agent, as a client with a session and as one without. It reads what to expect from its input.
const assert = require("node:assert/strict");
const { createInterface } = require("node:readline");
const { setTimeout: sleep } = require("node:timers/promises");
const { Agent } = require("../../clients/typescript");

const TOO_OLD =
  "the cluster is below feature level 10, which this client needs. Upgrade it as docs/operate/upgrade.md describes";
const JOB = { owner: "tests", runbookUrl: "https://runbooks.test/job" };

const warnings = [];
const logger = { info() {}, warn: (line) => warnings.push(line), error: console.error };
const options = { address: process.argv[2], timeout: "2s", logger };
const [agent, client, reader] = ["agent", "client", "reader"].map((name) => new Agent(name, options));

let isLeading = false;
agent.job("report", JOB, () => "done");
agent.leader("poller", async ({ signal }) => {
  isLeading = true;
  await sleep(3_600_000, undefined, { signal }).catch(() => {});
  isLeading = false;
});
void agent.run();

const USES = [
  () => client.lease("lock").then((lease) => lease.release()),
  () => client.lease("queued", { wait: "1s" }).then((lease) => lease.release()),
  () => client.idempotent(() => "paid", { key: () => "order-1" })(),
  () => client.applyJob("other", JOB),
  () => reader.getLease("lock"),
  () => reader.triggerJob("report", { key: "1" }),
];

async function until(condition) {
  while (!(await condition())) await sleep(50);
}

// On a busy machine, or just after a restart, a call can also fail for other reasons.
const isRejected = (use) =>
  use().then(
    () => assert.fail(`the old cluster has served ${use}`),
    (error) => String(error) === `Unavailable: ${TOO_OLD}` && error.reason === "NOT_ENABLED_YET",
  );
const isServed = (use) => use().then(() => true, () => false);

const EXPECTATIONS = {
  async rejected() {
    await Promise.all(USES.map((use) => until(() => isRejected(use))));
    await until(() => warnings.includes(`cannot serve jobs yet, retrying: ${TOO_OLD}`));
    await until(() => !isLeading);
  },
  async served() {
    await Promise.all(USES.map((use) => until(() => isServed(use))));
    await until(() => isServed(() => reader.waitForResult("report", { key: "1" })));
    await until(() => isLeading);
    warnings.length = 0;
  },
};

createInterface({ input: process.stdin }).on("line", async (line) => {
  await EXPECTATIONS[line]();
  console.log("true");
});
