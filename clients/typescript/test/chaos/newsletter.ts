/** The counterpart of chaos/emails/agent.py. It is written as a user would write it, and knows nothing of the faults. */

import { Agent, RecordUnknown, type Run, TenureError } from "../../src/index.js";
import { Mailer, options } from "./mailer.js";

const agent = new Agent(options.name, { ttl: "2s" });
const mailer = new Mailer(1000);

async function serve(run: Run, to: string): Promise<void> {
  const text = await (options.without === "step" ? mailer.draft(to) : run.step("draft", to, mailer.draft));
  console.log(`drafted: ${text}`);
  if (options.without === "once") await mailer.send({ to, text });
  else await run.once("email", { to, text }, mailer.send, { key: to });
}

agent.job("newsletter", async (run: Run) => {
  let failures = 0;
  for (const customer of run.payload as string[]) {
    try {
      await serve(run, customer);
    } catch (error) {
      if (error instanceof RecordUnknown) console.warn(`the email to ${customer} needs review`);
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
