// Jobs whose inputs release 0.10.0 has compared only in part. Its first argument is a client's directory.

const [client, address, , version] = process.argv.slice(2);
const load = require("node:module").createRequire(`${client}/package.json`);
const { Agent, Permanent, data, effect, step } = load("./dist/index.js");
const { durable } = load("./dist/integrations/ai/index.js");
const { generateText, jsonSchema, stepCountIs } = load("ai");

const isFirst = version === "first";
const logger = { info() {}, warn: console.error, error: console.error };
const agent = new Agent("upgrader", { address, logger, slots: 16 });
const report = (what) => console.log(what);

/** Defines a job whose first attempt stops after `work`. */
function job(name, work) {
  agent.job(name, async () => {
    await work();
    if (isFirst) throw new Permanent("the second version continues here");
  });
}

class Account {
  constructor(fields) {
    Object.assign(this, fields);
  }
}

class Service {
  worker = version;
  sent = 0;
  send = effect("send", () => report(`send-${++this.sent}`));
}

data?.(Account); // Release 0.10.0 has no marks.
data?.(Service);

function pay(what) {
  report(`pay-${what}`);
  if (this.order) this.order.paid = true;
  if ("paid" in this) this.paid = true;
}

function refund(what) {
  this.calls++;
  report(`refund-${what}`);
}

function read(what) {
  report(`read-${what}`);
}

Object.assign(Account.prototype, {
  pay: effect("pay", pay),
  read: step("read", read),
  payOut: effect("payOut", pay, { approval: true }),
  refund: agent.idempotent(refund, { key: (what) => what }),
});

const ann = (fields) => new Account({ customer: "ann", ...fields });
const someone = () => ann({ customer: isFirst ? "ann" : "bob" });
const service = new Service();

/** Has everything that release 0.10.0 has excused. */
const excused = () => ann({ _cache: version, apiKey: version, at: new Date(), rows: [...Array(300).keys(), version] });

job("excused", () => excused().read("excused").then(() => excused().pay("excused")));
job("service", () => service.send());
job("reloaded", () => ann({ paid: !isFirst, order: { paid: !isFirst } }).pay("reloaded"));
job("idempotent", () => ann({ calls: isFirst ? 0 : 5, _cache: version }).refund("same"));
job("approved", () => ann({ _amount: 20, payer: ann() }).payOut("approved"));

job("other-customer", () => someone().pay("other"));
job("other-step", () => someone().read("other"));
job("other-object", () => someone().refund("other"));
job("lost-flag", () => ann({ paid: false }).pay("flag"));
job("lost-part", () => ann({ order: { paid: false } }).pay("part"));

const model = {
  specificationVersion: "v3",
  provider: "test",
  modelId: "m",
  async doGenerate({ prompt }) {
    const isDone = prompt.some((each) => each.role === "tool");
    const call = { type: "tool-call", toolCallId: "c", toolName: "act", input: "{}" };
    const finishReason = { unified: isDone ? "stop" : "tool-calls" };
    return { content: isDone ? [] : [call], finishReason, usage: { inputTokens: {}, outputTokens: {} }, warnings: [] };
  },
};

function serve(what, customer, context, options) {
  const tools = { act: { inputSchema: jsonSchema({ type: "object" }), execute: () => report(`${what}-${customer}`) } };
  const settings = { model, tools, prompt: "Go.", stopWhen: stepCountIs(2), experimental_context: context };
  return durable(generateText, options)(settings);
}

const deployed = isFirst ? {} : { tier: "pro" };
job("loop", () => serve("loop", "ann", { ticket: 7, now: Date.now() }));
job("loop-field", () => serve("field", "ann", { ticket: 7, ...deployed }, data && { varies: "context.tier" }));
job("loop-customer", () => serve("customer", someone().customer));

agent.run();
