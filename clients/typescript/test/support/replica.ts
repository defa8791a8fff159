/** An agent in a process of its own. Its arguments are an address, a job and options of `run`. It prints its events. */

import { once } from "node:events";
import { readSync, writeSync } from "node:fs";
import { Agent, step } from "../../src/index.js";
import { reportStopWindow } from "./stop-window.js";

const [address, job = "", options = "{}"] = process.argv.slice(2);
const say = (line: string): void => void writeSync(1, `${line}\n`);
const ttl = job.startsWith("block") ? "9s" : "60s";
const agent = new Agent("replica", {
  address,
  slots: 2,
  ttl,
  timeout: "60s",
  logger: { info: say, warn: say, error: say },
});
const lineOfInput = (): Promise<unknown> => once(process.stdin, "data").finally(() => process.stdin.destroy());
const draft = step("draft", () => say("drafted"));

agent.job(job, async (run) => {
  say(`started ${run.job} with token ${run.token}`);
  await draft();
  say("saved");
  if (run.attempt > 1) return;
  if (run.payload === "finish") await lineOfInput();
  if (run.payload === "obey") await once(run.signal, "abort").then(() => run.throwIfEnded());
  if (run.payload === "ignore") await new Promise(() => setInterval(() => {}, 1_000));
  if (run.payload === "block") {
    say("blocking");
    readSync(0, Buffer.alloc(1));
  }
});
void agent.run(JSON.parse(options)).then(() => say("returned"));
reportStopWindow(say);
