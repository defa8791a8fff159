/** An agent in a process of its own. Its arguments are an address and a job, whose payload names a shop and a loop. */

import { generateText, streamText } from "ai";
import OpenAI from "openai";
import { Agent, effect, step } from "../../src/index.js";
import { durable } from "../../src/integrations/ai/index.js";
import { callShop, supportAgent } from "./shop.js";

type Message = OpenAI.ChatCompletionMessageParam;

const ask = step("ask", async (baseURL: string, messages: Message[]) => {
  const completion = await new OpenAI({ baseURL, apiKey: "none" }).chat.completions.create({ model: "m", messages });
  return completion.choices[0]?.message as OpenAI.ChatCompletionMessage;
});
const act = effect("act", (url: string, name: string, _input: string) => callShop(url, name));

async function byHand(url: string): Promise<string | null> {
  const messages: Message[] = [{ role: "user", content: "Refund my order." }];
  for (;;) {
    const message = await ask(url, messages);
    if (!message.tool_calls) return message.content;
    messages.push(message);
    for (const call of message.tool_calls as OpenAI.ChatCompletionMessageFunctionToolCall[]) {
      const content = await act(url, call.function.name, call.function.arguments);
      messages.push({ role: "tool", tool_call_id: call.id, content });
    }
  }
}

const agent = new Agent("loops", { address: process.argv[2], slots: 50, ttl: "60s", timeout: "60s" });
agent.job(String(process.argv[3]), async (run) => {
  const { url, form } = run.payload as { url: string; form: string };
  if (form === "by hand") return byHand(url);
  const system = `It is ${new Date().toISOString()}.`;
  const settings = { ...(await supportAgent(url)), system, prompt: "Refund my order." };
  return form === "streamed" ? durable(streamText)(settings).text : (await durable(generateText)(settings)).text;
});
void agent.run();
