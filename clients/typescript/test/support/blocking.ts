/**
 * A replica that blocks its loop until it reads a byte. Its arguments are an address, the name of its leader and the
 * leader's options. SIGUSR2 starts the block. It also serves the job `NAME-job`.
 */

import { once } from "node:events";
import { readSync, writeSync } from "node:fs";
import { Agent } from "../../src/index.js";

const [address, name = "", options = "{}"] = process.argv.slice(2);
const say = (line: string): void => void writeSync(2, `${line}\n`);
const agent = new Agent("sick", { address, ttl: "6s", timeout: "60s", logger: { info: say, warn: say, error: say } });

process.on("SIGUSR2", () => {
  say("blocking");
  readSync(0, Buffer.alloc(1));
});
agent.leader(name, JSON.parse(options), async ({ heartbeat, signal }) => {
  const timer = setInterval(heartbeat, 50);
  await once(signal, "abort");
  clearInterval(timer);
});
agent.job(`${name}-job`, { owner: "a", runbookUrl: "https://wiki.example" }, () => "sick");
void agent.run();
