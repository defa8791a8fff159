// The counterpart of tests/upgrade/shopper.py. Its arguments are a client's directory, an address and its own version.

const [client, address, version] = process.argv.slice(2);
const load = require("node:module").createRequire(`${client}/package.json`);
const { Agent, NotDone, Permanent, effect, meteredFetch, step } = load("./dist/index.js");
const { durable } = load("./dist/integrations/ai/index.js");
const { generateText, jsonSchema, stepCountIs } = load("ai");

// Release 0.9.0 has today's behaviour only with this option.
const strict = load("./package.json").version === "0.9.0" ? { strict: true } : {};
const logger = { info() {}, warn: console.error, error: console.error };
const agent = new Agent("shopper", { address, logger, ...strict });
const post = effect("post", (text) => console.log(text));
const stopHalfway = step("stopHalfway", () => {
  if (version === "first") throw new Permanent("the second version continues here");
});
const lookUp = step("lookUp", () => {
  if (version === "first") throw new Error("sold_out");
  return "in_stock";
});

agent.job("journal", async () => {
  const answer = await lookUp().catch((error) => error.message);
  await post(`told-${answer}`);
  await stopHalfway();
  await post(`closed-${answer}`);
});

// Before release 0.10.0, a key excused other arguments.
const varies = /^0\.\d\./.test(load("./package.json").version) ? {} : { varies: "text" };
const mail = effect("mail", ({ to }) => console.log(`mail-${to}`), { key: "to", ...varies });
const refund = effect("refund", (order) => console.log(`refund-${order}`), { approval: true });
const pay = effect("pay", (card) => {
  if (card === "visa" && version === "first") throw new NotDone("declined");
  console.log(`pay-${card}`);
});

agent.job("keys", async () => {
  await Promise.all(["ann", "bob"].map((to) => mail({ to, text: version })));
  await stopHalfway();
  await mail({ to: "cy", text: version });
});

agent.job("approved", async () => {
  await pay("visa").catch(() => pay("amex"));
  await refund("a1");
});

agent.job("run_keys", async (run) => {
  // Release 0.9.0 can repeat a call of 0.10.0 only if that has compared nothing but the arguments.
  const send = agent.idempotent((to) => console.log(`key-${to}`), { key: (to) => run.key(to), payload: (to) => [to] });
  await send("al");
  await stopHalfway();
  await send("bo");
});

async function doGenerate({ prompt }) {
  console.log("turn");
  const input = JSON.stringify({ item: version });
  return {
    content: [{ type: "tool-call", toolCallId: `c${prompt.length}`, toolName: "add", input }],
    finishReason: { unified: "tool-calls" },
    usage: { inputTokens: { total: 1 }, outputTokens: { total: 1 } },
    warnings: [],
  };
}

function add({ item }, { experimental_context: cart }) {
  console.log("add");
  cart.items.push(item);
  cart.total += 5;
}

agent.job("loop_state", async () => {
  const cart = { items: ["bag"], total: 0 };
  await durable(generateText)({
    model: { specificationVersion: "v3", provider: "test", modelId: "local", supportedUrls: {}, doGenerate },
    prompt: "hello",
    tools: { add: { inputSchema: jsonSchema({ type: "object" }), execute: add } },
    stopWhen: stepCountIs(2),
    experimental_context: cart,
  });
  await stopHalfway();
  await post(`cart-${cart.items.join("-")}-${cart.total}`);
});

agent.job("requests", async () => {
  const answers = [];
  for (const stream of [false, true]) {
    async function respond() {
      console.log("request");
      const body = JSON.stringify({ choices: [{ text: `<${version}>`, finish_reason: "stop" }] });
      return new Response(stream ? `data: ${body}\n\ndata: [DONE]\n\n` : body);
    }
    const send = meteredFetch({ record: true, fetch: respond });
    const body = JSON.stringify({ model: "local", stream, messages: [{ role: "user", content: "hello" }] });
    const response = await send("http://model.invalid/v1/chat/completions", { method: "POST", body });
    answers.push(/<(\w+)>/.exec(await response.text())[1]);
  }
  await stopHalfway();
  await post(`answers-${answers.join("-")}`);
});

agent.run();
