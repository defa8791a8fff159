// The counterpart of tests/upgrade/comparer.py. Its first argument is a client's directory.

const [client, address, bank, version] = process.argv.slice(2);
const load = require("node:module").createRequire(`${client}/package.json`);
const { Agent, NotDone, Permanent, data, effect, step } = load("./dist/index.js");

const isFirst = version === "first";
const cents = isFirst ? 20 : 50;
const logger = { info() {}, warn: console.error, error: console.error };
// Release 0.9.0 has today's behaviour only with this option.
const strict = process.env.CLIENT === "0.9.0" ? { strict: true } : {};
const agent = new Agent("comparer", { address, logger, slots: 16, ...strict });
const post = effect("post", (text) => console.log(text));
const report = (what) => console.log(what);
// Release 0.9.0 does not know this option.
const varies = (name) => (process.env.CLIENT === "0.9.0" ? {} : { varies: name });

function stopHalfway() {
  if (isFirst) throw new Permanent("the second version continues here");
}

class Account {
  constructor(customer) {
    this.customer = customer;
    this.address = { city: "Oslo" };
  }
}

data?.(Account); // Releases before 0.11.0 have no marks.

function draft() {
  report(`draft-${this.customer}`);
  return this.customer;
}

function send({ text }) {
  report(`send-${text}`);
}

function decline() {
  report("decline");
  throw new NotDone("declined");
}

function payOut({ order }) {
  report(`pay-out-${order}`);
}

function ship(_parcel) {
  report("ship");
  if (isFirst) throw new Error("timed out");
}

Object.assign(Account.prototype, {
  draft: step("draft", draft),
  send: effect("send", send, { key: "text" }),
  decline: effect("decline", decline),
  payOut: effect("payOut", payOut, { key: "order", approval: true }),
  ship: effect("ship", ship, { key: "order", inDoubt: "repeat" }),
});

// ---- These jobs have the same inputs in both versions

agent.job("methods", async () => {
  const account = new Account("ann");
  await account.send({ text: await account.draft() });
  stopHalfway();
  await post("end-methods");
});

const search = step("search", (_query) => report("search") ?? version, { key: "topic" });
const stamp = effect("stamp", (_order, _event) => report("stamp"), { key: "order" });

agent.job("objects", async (run) => {
  const at = new Date();
  const found = await search({ topic: "tea", language: "en", at });
  const event = { at: at.toISOString(), ms: Date.now() };
  await stamp({ order: 7, account: new Account("cy"), tags: new Set("abc"), at, signal: run.signal }, event);
  stopHalfway();
  await post(`end-${found}`);
});

agent.job("caught", async () => {
  const account = new Account("di");
  try {
    await account.decline();
  } catch {
    await account.send({ text: "bill" });
  }
  stopHalfway();
  await post("end-caught");
});

agent.job("approved", () => new Account("ed").payOut({ order: 7 }));
agent.job("approved-further", () => Object.assign(new Account("flo"), { payer: new Account("jo") }).payOut({ order: 8 }));
agent.job("timed-out", () => new Account("gus").ship({ order: 7, address: { city: "Rome" } }));

// One of the two clients either records no digest of this ID, or compares none.
agent.job("unrecorded", async () => {
  await Object.assign(new Account("ida"), { request: crypto.randomUUID() }).send({ text: "ida" });
  stopHalfway();
});

// ---- These have another plain argument

function payBack({ order }, _note) {
  report(`refund-${order}`);
  if (order === "unknown" && isFirst) throw new Error("timed out");
}

const refund = effect("refund", payBack, { key: "order", scope: "job", inDoubt: "repeat" });
const quote = effect("quote", (_offer) => report("quote"), { key: "order", ...varies("cents") });

agent.job("amount", () => refund({ order: "amount", cents }).then(stopHalfway));
agent.job("unknown", () => refund({ order: "unknown", cents }));
agent.job("excused", () => quote({ order: 7, cents }).then(stopHalfway));

agent.job("new-argument", async () => {
  await refund({ order: "new-argument", cents: 20 }, ...(isFirst ? [] : ["sorry"]));
  stopHalfway();
});

agent.job("skipping", async () => {
  if (version !== "third") await post("hello");
  await refund({ order: "skipping", cents });
  stopHalfway();
});

// ---- A job that sends its key

async function sendKey({ run, invoice }) {
  const response = await fetch(`${bank}/${run.key(invoice)}`, { method: "POST" });
  if (!response.ok) throw new Error(`the bank answered ${response.status}`);
}

const charge = effect("charge", sendKey, { key: "invoice", scope: "job", inDoubt: "repeat" });
agent.job("charge-*", (run) => charge({ run, invoice: "invoice-7" }));

agent.run();
