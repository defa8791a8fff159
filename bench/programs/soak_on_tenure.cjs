/** soak_on_tenure.py for the TypeScript client. */

const { setTimeout: sleep } = require("node:timers/promises");
const { Agent, effect, step } = require("tenure");
const work = require("./work.cjs");

const plan = work.option;
const agent = new Agent(work.worker, { address: work.address, slots: plan.slots });

const ask = step("ask", async (conversation, turnMs) => {
  await sleep(turnMs - (Date.now() % turnMs));
  return { role: "assistant", content: work.reply(conversation.length) };
});

const send = effect("send", async (occurrence, turn) => {
  await fetch(`http://127.0.0.1:${plan.port}/${work.worker}/${occurrence}/${turn}`, { method: "POST" });
});

agent.job("typescript-*", async (run) => {
  const conversation = [{ role: "user", content: `Help ${run.idempotencyKey}.` }];
  for (let turn = 0; turn < plan.turns; turn++) {
    conversation.push(await ask(conversation, run.payload.turn_ms));
    await send(run.idempotencyKey, turn);
  }
});

// On a saturated machine the first call can time out, so try it again.
const connect = () => work.connect(agent).catch(() => sleep(1000).then(connect));
// This hands over without a wait, which short loops would not outlast.
connect().then(() => agent.run({ finishTimeout: "15s" }));
