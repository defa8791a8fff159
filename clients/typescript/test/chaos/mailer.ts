/** The command line of the agents of `python -m chaos emails`, and their calls to the model server and the mail server. */

import { on } from "node:events";
import { connect } from "node:net";
import { createInterface } from "node:readline";
import { parseArgs } from "node:util";
import { NotDone } from "../../src/index.js";

/** Customers in this domain get their email by SMTP. All others get it through the mail server's HTTP API. */
const SMTP_DOMAIN = "example.org";
const text = { type: "string", default: "" } as const;

export const { values: options } = parseArgs({
  options: { name: text, without: text, "model-port": text, "smtp-port": text, "api-port": text },
});

export interface Email {
  to: string;
  text: string;
}

export class Mailer {
  constructor(private readonly timeoutMs: number) {}

  readonly draft = async (customer: string): Promise<string> =>
    (await this.post(options["model-port"], { customer })).text;

  readonly send = async (email: Email): Promise<void> => {
    await (email.to.endsWith(SMTP_DOMAIN) ? this.sendBySmtp(email) : this.post(options["api-port"], email));
  };

  private async post(port: string, body: object): Promise<{ text: string }> {
    const response = await fetch(`http://127.0.0.1:${port}/`, {
      method: "POST",
      headers: { "Content-Type": "application/json", "User-Agent": options.name },
      body: JSON.stringify(body),
      signal: AbortSignal.timeout(this.timeoutMs),
    });
    if (!response.ok) throw new Error(`the server answered ${response.status}: ${await response.text()}`);
    return (await response.json()) as { text: string };
  }

  private async sendBySmtp({ to, text }: Email): Promise<void> {
    const socket = connect(Number(options["smtp-port"]), "127.0.0.1");
    const lines = createInterface({ input: socket }).on("error", () => {}); // `replies` throws the error
    const replies = on(lines, "line", { signal: AbortSignal.timeout(this.timeoutMs) });
    const envelope = [`EHLO ${options.name}`, "MAIL FROM:<news@example.com>", `RCPT TO:<${to}>`];
    try {
      for (const command of [...envelope, "DATA", `Subject: News\r\n\r\n${text}\r\n.`, "QUIT"]) {
        const [reply] = (await replies.next()).value as [string];
        // Unlike smtplib's errors, a plain one would not prove the rejection.
        if (reply.startsWith("4")) throw new NotDone(`the mail server answered ${reply}`);
        if (!/^[23]/.test(reply)) throw new Error(`the mail server answered ${reply}`);
        socket.write(`${command}\r\n`);
      }
    } finally {
      await replies.return?.();
      socket.destroy();
    }
  }
}
