/** replay.py and replay_on_tenure.py for the TypeScript client. */

const { existsSync } = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");
const { Agent, effect, step } = require("tenure");
const work = require("./work.cjs");

const DAY_MS = 86_400_000;

const plan = work.option;
const counts = { executed: 0, correct: 0, continued: 0 };
const decorate = plan.kind === "effects" ? effect : step;

const answer = decorate("answer", async (number) => {
  counts.executed++;
  return work.reply(number);
});

const proceed = effect("proceed", async (_attempt) => {
  counts.continued++;
});

async function call(number) {
  if ((await answer(number)) === work.reply(number)) counts.correct++;
}

async function gather() {
  for (let first = 0; first < plan.calls; first += plan.width) {
    const length = Math.min(plan.width, plan.calls - first);
    await Promise.all(Array.from({ length }, (_, index) => call(first + index)));
  }
}

async function main() {
  const agent = new Agent(work.worker, { address: work.address });
  await work.connect(agent);
  while (!existsSync(work.path(`${work.worker}.released`))) await sleep(10);
  const beganMs = performance.now();
  agent.job(plan.job, async () => {
    if (plan.kind === "gather") await gather();
    else for (let number = 0; number < plan.calls; number++) await call(number);
    for (let attempt = 0; attempt < plan.attempt; attempt++) await proceed(attempt);
    work.note("end", { took_s: (performance.now() - beganMs) / 1000, ...counts });
    await sleep(DAY_MS);
  });
  await agent.run();
}

main();
