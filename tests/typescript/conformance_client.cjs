// An agent for the conformance program. It holds a lease, and serves runs that last longer than a third of its TTL.

const { setTimeout: sleep } = require("node:timers/promises");
const { Agent } = require("../../clients/typescript");

const agent = new Agent("tested", { ttl: "3s" });
agent.job("tested", (run) => sleep(3_000, undefined, { signal: run.signal }));

async function main() {
  const lease = await agent.lease("tested");
  lease.signal.addEventListener("abort", () => console.log(lease.signal.reason.name));
  await agent.run();
}

main();
