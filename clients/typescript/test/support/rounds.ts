/**
 * Leaders that share a loop, which SIGUSR2 blocks until the process reads a byte. The arguments are an address and the
 * heartbeat timeouts, each of which also names its election.
 */

import { once } from "node:events";
import { readSync, writeSync } from "node:fs";
import { Agent } from "../../src/index.js";

const [address, ...timeouts] = process.argv.slice(2);
const agent = new Agent("rounds", { address, ttl: "6s", timeout: "60s" });

process.on("SIGUSR2", () => {
  writeSync(2, "blocking\n");
  readSync(0, Buffer.alloc(1));
});
for (const name of timeouts) {
  const heartbeatTimeout = name === "none" ? undefined : name;
  agent.leader(name, { heartbeatTimeout, owner: "a" }, async ({ heartbeat, signal }) => {
    const timer = setInterval(heartbeat, 50);
    await once(signal, "abort");
    clearInterval(timer);
  });
}
void agent.run();
