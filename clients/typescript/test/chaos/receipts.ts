/** The counterpart of chaos/emails/receipts/agent.py. Each occurrence drafts and sends one email. */

import { Agent, effect, type Run, step } from "../../src/index.js";
import { Mailer, options } from "./mailer.js";

const agent = new Agent(options.name);
// The timeout is long because the scenario blocks some model calls, so that other occurrences queue up behind the run.
const mailer = new Mailer(600_000);
const draft = step("draft", mailer.draft);
const send = effect("email", mailer.send, { key: "to", oneWrite: true });

async function sendReceipt(run: Run): Promise<void> {
  const { to } = run.payload as { to: string };
  const text = await draft(to);
  run.spend({ tokens: 100 });
  await send({ to, text });
}

agent.job("receipts-eu", sendReceipt);
agent.job("receipts-us", sendReceipt);

void agent.run({ finishTimeout: "100ms" });
