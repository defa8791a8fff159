/**
 * Answers a support ticket with a model and two tools, on the Vercel AI SDK. If the agent dies or the run is deferred,
 * the loop continues at its turn. OPENAI_BASE_URL selects another server with OpenAI's chat API.
 *
 *     OPENAI_API_KEY=... node build/support.js
 *     tenure job trigger support --payload '{"ticket": "T-1", "text": "Where is order 7?"}' --reason "a try"
 */

import { createOpenAI } from "@ai-sdk/openai";
import { generateText, stepCountIs, tool } from "ai";
import { Agent, meteredFetch, patient, type Run, step } from "tenure";
import { durable } from "tenure/ai";
import { z } from "zod";

const Ticket = z.object({ ticket: z.string(), text: z.string() });
type Ticket = z.infer<typeof Ticket>;

const ORDERS = new Map([["7", "shipped on Monday"]]);

// Each request is reserved from the job's budgets, and charged to the run that makes it.
const model = createOpenAI({ fetch: meteredFetch() }).chat(process.env.MODEL ?? "gpt-4o-mini");

// In a run, each model call is a step and each tool call is an effect, unless the tool is wrapped in `step`.
const generate = durable(generateText, { oneWrite: ["reply"] });

const findOrder = tool({
  description: "Returns the state of an order.",
  inputSchema: z.object({ order: z.string() }),
  execute: step("findOrder", ({ order }: { order: string }) => ORDERS.get(order) ?? "no such order"),
});

async function answer(run: Run<Ticket>): Promise<string> {
  const reply = tool({
    description: "Sends the reply to the customer.",
    inputSchema: z.object({ text: z.string() }),
    execute: async ({ text }) => {
      console.log(`reply to ${run.payload.ticket}: ${text}`); // Call the help desk here.
      return "sent";
    },
  });
  const { text } = await generate({
    model,
    system: "Look up the customer's order, send one reply, and summarise what you did.",
    prompt: run.payload.text,
    tools: { findOrder, reply },
    stopWhen: stepCountIs(6),
    maxOutputTokens: 500,
    maxRetries: 0, // The job retries.
    abortSignal: run.signal,
  });
  return text;
}

const agent = new Agent("support", { slots: 8 });

// `patient` defers the run while the provider throttles, which uses up no attempt.
agent.job("support", { owner: "support", runbookUrl: "https://wiki.example/support", schema: Ticket }, patient(answer));

await agent.run();
