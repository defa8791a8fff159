/** The counterpart of chaos/emails/agent.py. It is written as a user would write it, and knows nothing of the faults. */

import { Agent, effect, RecordUnknown, type Run, step, TenureError } from "../../src/index.js";
import { type Email, Mailer, options } from "./mailer.js";

const agent = new Agent(options.name, { ttl: "2s" });
const mailer = new Mailer(1000);
const draft = options.without === "step" ? mailer.draft : step("draft", mailer.draft);
/** The second release rewords the email, and gives the effect another argument. */
const secondRelease = process.env.EMAILS_RELEASE === "2";
const deliver = ({ to, text }: Email, signature = "") => mailer.send({ to, text: text + signature });
const send =
  options.without === "effect"
    ? deliver
    : effect("email", deliver, { key: "to", varies: ["text", "1"], oneWrite: true });

async function serve(to: string): Promise<void> {
  const text = await draft(to);
  console.log(`drafted: ${text}`);
  await (secondRelease ? send({ to, text: `Hello! ${text}` }, " Yours, the team") : send({ to, text }));
}

agent.job("newsletter", async (run: Run) => {
  let failures = 0;
  for (const customer of run.payload as string[]) {
    try {
      await serve(customer);
    } catch (error) {
      if (error instanceof RecordUnknown) console.warn(`the email to ${customer} is in doubt`);
      else if (error instanceof TenureError) throw error;
      else {
        console.warn(`${customer} failed: ${error}`);
        failures++;
      }
    }
  }
  if (failures) throw new Error(`${failures} customers failed`);
});

void agent.run({ finishTimeout: "100ms" });
