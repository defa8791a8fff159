/** A leader that posts numbered messages, and stores its offset. Its arguments are an address, a lease and a URL. */

import { Agent } from "../../src/index.js";
import { PATIENT } from "./connections.js";

const [address, name = "", url] = process.argv.slice(2);
const agent = new Agent("poller", { address, ...PATIENT });

agent.leader(name, async (lease) => {
  const send = agent.idempotent(
    async (offset: number) => (await fetch(`${url}/${offset}`, { method: "POST", signal: lease.signal })).text(),
    { key: (offset) => `${name}-${offset}`, onOwnerLoss: "unknown", otherErrors: "inDoubt" },
  );
  for (let offset = Number(lease.lastCheckpoint ?? 0); ; offset++) {
    await send(offset);
    await lease.checkpoint(offset + 1);
  }
});
void agent.run();
