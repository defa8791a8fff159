/**
 * Answers a support ticket with a model and two tools, on the Vercel AI SDK. The customer gets one reply, even if the
 * agent dies or the run is deferred. OPENAI_BASE_URL selects another server with OpenAI's chat API.
 *
 *     OPENAI_API_KEY=... node build/support.js
 *     tenure job trigger support --payload '{"ticket": "T-1", "text": "Where is order 7?"}' --reason "a try"
 */

import { createOpenAI } from "@ai-sdk/openai";
import { generateText, stepCountIs, tool } from "ai";
import { Agent, effect, meteredFetch, patient, type Run } from "tenure";
import { z } from "zod";

const Ticket = z.object({ ticket: z.string(), text: z.string() });
type Ticket = z.infer<typeof Ticket>;

const ORDERS = new Map([["7", "shipped on Monday"]]);

// Each request is reserved from the job's budgets, and charged to the run that makes it.
const model = createOpenAI({ fetch: meteredFetch() }).chat(process.env.MODEL ?? "gpt-4o-mini");

// The model words its reply differently in each attempt, so the ticket identifies the effect.
const sendReply = effect(
  "reply",
  async ({ ticket, text }: Ticket) => {
    console.log(`reply to ${ticket}: ${text}`); // Call the help desk here.
    return "sent";
  },
  { key: "ticket" },
);

function toolsFor(run: Run<Ticket>) {
  const { ticket } = run.payload;
  return {
    findOrder: tool({
      description: "Returns the state of an order.",
      inputSchema: z.object({ order: z.string() }),
      execute: async ({ order }) => ORDERS.get(order) ?? "no such order",
    }),
    reply: tool({
      description: "Sends the reply to the customer.",
      inputSchema: z.object({ text: z.string() }),
      execute: ({ text }) => sendReply({ ticket, text }),
    }),
  };
}

async function answer(run: Run<Ticket>): Promise<string> {
  const { text, steps } = await generateText({
    model,
    system: "Look up the customer's order, send one reply, and summarise what you did.",
    prompt: run.payload.text,
    tools: toolsFor(run),
    stopWhen: stepCountIs(6),
    maxOutputTokens: 500,
    maxRetries: 0, // The job retries.
    abortSignal: run.signal,
  });
  // The SDK shows a tool's error to the model instead of throwing it. The run must not succeed without its reply.
  if (!steps.some((step) => step.toolResults.some(({ toolName }) => toolName === "reply"))) {
    throw new Error(`no reply was sent: ${text}`);
  }
  return text;
}

const agent = new Agent("support", { slots: 8 });

// `patient` defers the run while the provider throttles, which uses up no attempt.
agent.job("support", { owner: "support", runbookUrl: "https://wiki.example/support", schema: Ticket }, patient(answer));

await agent.run();
