/** soak_on_tenure.py for the TypeScript client. It needs Node's option --expose-gc. */

const { setTimeout: sleep } = require("node:timers/promises");
const { Agent, effect, step } = require("tenure");
const work = require("./work.cjs");

const COLLECT_EVERY_MS = 20_000;

const plan = work.option;
const agent = new Agent(work.worker, { address: work.address, slots: plan.slots });

const ask = step("ask", async (conversation) => {
  await sleep(plan.turn_ms - (Date.now() % plan.turn_ms));
  return { role: "assistant", content: work.reply(conversation.length) };
});

const send = effect("send", async (occurrence, turn) => {
  await fetch(`http://127.0.0.1:${plan.port}/${work.worker}/${occurrence}/${turn}`, { method: "POST" });
});

agent.job("typescript-*", async (run) => {
  const conversation = [{ role: "user", content: `Help ${run.idempotencyKey}.` }];
  for (let turn = 0; turn < plan.turns; turn++) {
    conversation.push(await ask(conversation));
    await send(run.idempotencyKey, turn);
  }
});

// Under a light load, V8 leaves garbage for many minutes, which would look like a leak or hide one.
function collect() {
  globalThis.gc();
  work.note("heap", process.memoryUsage().heapUsed / 1e6);
}

collect();
setInterval(collect, COLLECT_EVERY_MS).unref();
work.connect(agent).then(() => agent.run());
