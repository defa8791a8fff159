/** A replica that only campaigns. Its arguments are an address, a lease, and whether it "obeys" or "ignores" a stop. */

import { setTimeout as sleep } from "node:timers/promises";
import { Agent } from "../../src/index.js";
import { PATIENT } from "./connections.js";

const [address, name = "", manner] = process.argv.slice(2);
const { log } = console;
const agent = new Agent("candidate", { address, ...PATIENT, logger: { info: log, warn: log, error: log } });

agent.leader(name, ({ signal }) => sleep(3_600_000, undefined, manner === "obeys" ? { signal } : {}));
void agent.run(manner === "obeys" ? {} : { finishTimeout: 0 });
