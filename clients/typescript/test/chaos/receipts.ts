/** The counterpart of chaos/emails/receipts/agent.py. Each occurrence drafts and sends one email. */

import { Agent, type Run } from "../../src/index.js";
import { Mailer, options } from "./mailer.js";

const agent = new Agent(options.name);
// The timeout is long because the scenario blocks some model calls, so that other occurrences queue up behind the run.
const mailer = new Mailer(600_000);

async function sendReceipt(run: Run): Promise<void> {
  const { to } = run.payload as { to: string };
  const text = await run.step("draft", to, mailer.draft);
  run.spend({ tokens: 100 });
  await run.once("email", { to, text }, mailer.send, { key: to });
}

agent.job("receipts-eu", sendReceipt);
agent.job("receipts-us", sendReceipt);

void agent.run({ finishTimeout: "100ms" });
