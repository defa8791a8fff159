/** The counterpart of chaos/emails/night/agent.py, on the AI SDK. It sets only `slots`. */

import { createOpenAI } from "@ai-sdk/openai";
import { generateText, stepCountIs, tool } from "ai";
import { z } from "zod";
import { Agent, meteredFetch, patient, type Run } from "../../src/index.js";
import { durable } from "../../src/integrations/ai/index.js";
import { options } from "./mailer.js";

const agent = new Agent("support", { slots: 4 });
const generate = durable(generateText, { oneWrite: ["email"] });
const model = createOpenAI({
  apiKey: "unused",
  baseURL: `http://127.0.0.1:${options["model-port"]}/v1`,
  fetch: meteredFetch({ price: { input: 3, output: 15 } }),
}).chat("stand-in");

const email = tool({
  inputSchema: z.object({ to: z.string(), text: z.string() }),
  async execute(message, { abortSignal }) {
    const response = await fetch(`http://127.0.0.1:${options["api-port"]}/`, {
      method: "POST",
      headers: { "User-Agent": options.name },
      body: JSON.stringify(message),
      signal: abortSignal,
    });
    if (!response.ok) throw new Error(`the mail server answered ${response.status}`);
    return "sent";
  },
});

async function answer(run: Run): Promise<void> {
  const { ticket } = run.payload as { ticket: string };
  await generate({
    model,
    tools: { email },
    prompt: ticket,
    maxOutputTokens: 4000,
    stopWhen: stepCountIs(9),
    abortSignal: run.signal,
  });
}

agent.job("tickets", patient(answer));

void agent.run({ finishTimeout: process.env.EMAILS_FINISH_TIMEOUT || undefined });
