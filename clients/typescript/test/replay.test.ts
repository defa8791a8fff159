import assert from "node:assert/strict";
import { once } from "node:events";
import { after, before, describe, type TestContext, test } from "node:test";
import { setImmediate as nextIteration } from "node:timers/promises";
import { currentDurableRun } from "../src/durable/attachment.js";
import { type Handler, NotDone, NotNow, Permanent, Retry, type Run } from "../src/index.js";
import { currentRun } from "../src/jobs/current.js";
import { effect, step } from "./support/definitions.js";
import { outcome, settle, start, startMailServer } from "./support/occurrences.js";
import { eventually, type Sidecar, startSidecar } from "./support/sidecar.js";

const USERS = ["ann", "bob", "eve"];
let sidecar: Sidecar;
before(async () => {
  sidecar = await startSidecar();
});
after(() => sidecar.stop());

class Declined extends NotDone {
  constructor(readonly backup: string) {
    super("declined");
  }
}

/** Ends the first attempt with the uncaught error of a later call. */
const failOnce = step("later", (run: Run) => assert.ok(run.attempt > 1));
const replayOf = () => (currentDurableRun() ?? assert.fail()).state.replay;

async function mailer(t: TestContext, plan?: Parameters<typeof startMailServer>[1]) {
  const server = await startMailServer(t, plan);
  return { ...server, email: effect("email", server.send, { key: (to) => to, oneWrite: true }) };
}

/** Runs at most `size` functions at a time, as p-limit does. */
function limiter(size: number) {
  const queue: (() => void)[] = [];
  let free = size;
  return async (work: () => Promise<unknown>): Promise<unknown> => {
    if (free-- <= 0) await new Promise<void>((resolve) => queue.push(resolve));
    return work().finally(() => {
      free++;
      queue.shift()?.();
    });
  };
}

describe("a caught error", { concurrency: 4 }, () => {
  test("a fallback charges one card", async (t) => {
    const { accepted, email } = await mailer(t, { visa: [429] });
    const state = await outcome(t, sidecar, async (run) => {
      await email("visa").catch(() => email("amex"));
      await failOnce(run);
    });
    assert.deepEqual([state, accepted], ["succeeded", ["amex"]]);
  });

  test("a step's error keeps its class and data", async (t) => {
    const { accepted, email } = await mailer(t);
    const decide = step("decide", (run: Run) => (run.attempt > 1 ? "refund" : Promise.reject(new Declined("voucher"))));
    const state = await outcome(t, sidecar, async (run) => {
      await email(await decide(run).catch((error) => (error instanceof Declined ? error.backup : "other")));
      await failOnce(run);
    });
    assert.deepEqual([state, accepted], ["succeeded", ["voucher"]]);
  });

  class Opaque {
    describe = () => "voucher";
  }
  for (const [name, error] of Object.entries({
    "a class that is no Error": new Opaque(),
    "a method that is not stored": Object.assign(new Error(), new Opaque()),
  })) {
    test(`${name} holds until one answer`, async (t) => {
      const { accepted, email } = await mailer(t);
      const decide = step("decide", (run: Run) => (run.attempt > 1 ? "refund" : Promise.reject(error)));
      const job = await start(t, sidecar, async (run) => {
        await email(
          await decide(run)
            .catch((each) => each.describe())
            .catch(() => "other"),
        );
        await failOnce(run);
      });
      assert.deepEqual([(await job.ended()).held, accepted], [true, ["voucher"]]);
      await settle(t, sidecar, job.name, "new-path");
      assert.deepEqual([(await job.ended()).state, accepted], ["succeeded", ["voucher", "refund"]]);
    });
  }

  test("a batch recovers at no extra attempt", async (t) => {
    const { accepted, email } = await mailer(t, { ann: [429], eve: [429] });
    const handler: Handler = async () => {
      let failures = 0;
      for (const to of USERS) await email(to).catch(() => failures++);
      assert.equal(failures, 0);
    };
    const { state } = await (await start(t, sidecar, handler, { attemptsMax: 2 })).ended();
    assert.deepEqual([state, accepted.sort()], ["succeeded", USERS]);
  });

  test("a batch inside a step recovers", async (t) => {
    const { accepted, email } = await mailer(t, { bob: [429] });
    const batch = step("batch", async () => {
      let failures = 0;
      for (const to of USERS) await email(to).catch(() => failures++);
      assert.equal(failures, 0);
    });
    assert.deepEqual([await outcome(t, sidecar, batch), accepted.sort()], ["succeeded", USERS]);
  });

  test("a pool retries all its uncaught errors together", async (t) => {
    const { accepted, send } = await mailer(t, { a: [429], c: [429], e: [429] });
    const email = effect("email", send, { oneWrite: true });
    const limit = limiter(2);
    const job = await start(t, sidecar, () => Promise.all([..."abcdefg"].map((to) => limit(() => email(to)))));
    const { state, attempt } = await job.ended();
    assert.deepEqual([state, attempt, accepted.sort().join("")], ["succeeded", 2, "abcdefg"]);
  });

  test("a retry loop may build an equal object", async (t) => {
    const { accepted, email } = await mailer(t, { ann: [429] });
    const send = () => email.call({ from: "shop" }, "ann");
    assert.deepEqual([await outcome(t, sidecar, () => send().catch(send)), accepted], ["succeeded", ["ann"]]);
  });

  test("an alert before a rethrow keeps the fallback", async (t) => {
    const { accepted, email } = await mailer(t, { visa: [429], receipt: [429, 429] });
    const state = await outcome(t, sidecar, async () => {
      await email("visa").catch(() => email("amex"));
      await email("receipt").catch((error) => email("alert").then(() => Promise.reject(error)));
    });
    assert.deepEqual([state, accepted], ["held", ["amex", "alert", "receipt"]]);
  });

  test("a retried step that changes arguments is held", async (t) => {
    const ask = step("ask", (run: Run) => (run.attempt > 1 ? "large" : assert.fail()));
    const create = effect("create", (_code: string) => {}, { key: () => "ann" });
    const state = await outcome(t, sidecar, async (run) => {
      await create(await ask(run).catch(() => "small"));
      if (run.attempt < 3) throw new NotNow({ after: 1 });
    });
    assert.equal(state, "held");
  });

  test("a fallback stays final across deferrals", async (t) => {
    const { accepted, email } = await mailer(t, { visa: [429] });
    const state = await outcome(t, sidecar, async (run) => {
      await email("visa").catch(() => email("amex"));
      if (run.attempt < 3) throw new NotNow({ after: 1 });
    });
    assert.deepEqual([state, accepted], ["succeeded", ["amex"]]);
  });

  test("retrying a success tries its errors again", async (t) => {
    const { accepted, email } = await mailer(t, { ann: [429] });
    const { name, ended } = await start(t, sidecar, async () => {
      for (const to of USERS) await email(to).catch(() => {});
    });
    await ended();
    await sidecar.cli("job", "retry", name, "--state", "not-done", "--yes", "--reason", "test");
    assert.deepEqual([(await ended()).state, accepted], ["succeeded", ["bob", "eve", "ann"]]);
  });

  test("a settled doubt returns its real outcome", async (t) => {
    const { accepted, email } = await mailer(t, { ann: [504] });
    const { name, ended } = await start(t, sidecar, async () => {
      for (const to of USERS)
        await email(to).then(
          () => email(`log ${to}`),
          () => {},
        );
    });
    assert.ok((await ended()).held);
    await settle(t, sidecar, name, "completed");
    assert.deepEqual([(await ended()).state, accepted.length, accepted.at(-1)], ["succeeded", 6, "log ann"]);
  });

  test("an earlier attempt's doubt starts no fallback", async (t) => {
    const { accepted, email } = await mailer(t, { visa: [504] });
    const state = await outcome(t, sidecar, (run) =>
      email("visa").catch(() => (run.attempt > 1 ? email("amex") : Promise.reject(new NotNow({ after: 1 })))),
    );
    assert.deepEqual([state, accepted], ["held", ["visa"]]);
  });

  test("a doubt blocks the function's unkeyed calls", async (t) => {
    const { accepted, send } = await mailer(t, { Hello: [504] });
    const email = effect("email", (_to: string, text: string) => send(text));
    const state = await outcome(t, sidecar, () => email("ann", "Hello").catch(() => email("ann", "Hi")));
    assert.deepEqual([state, accepted], ["held", ["Hello"]]);
  });

  test("a sequential handler without errors writes no journal", async (t) => {
    const { email } = await mailer(t);
    const state = await outcome(t, sidecar, async (run) => {
      for (const to of USERS) await nextIteration().then(() => email(to));
      if (run.attempt === 1) throw new Retry();
      assert.ok(!replayOf().hasPages);
    });
    assert.equal(state, "succeeded");
  });
});

describe("order and identical steps", { concurrency: 4 }, () => {
  function accounts() {
    const created: Record<string, number> = {};
    const mailed: Record<string, number> = {};
    const password = step("password", () => Math.random());
    const key = (user: string) => user;
    const create = effect("create", (user: string, code: number) => (created[user] = code), { key });
    const mail = effect("mail", (user: string, code: number) => (mailed[user] = code), { key });
    return { created, mailed, password, create, mail };
  }

  for (const delayed of ["a step", "a plain await"]) {
    test(`${delayed} swaps no passwords`, async (t) => {
      const { created, mailed, password, create, mail } = accounts();
      const waitForBob = (user: string) => eventually(() => user === "bob" || "bob" in created);
      const draft = step("draft", (user: string) => delayed === "a step" && waitForBob(user));
      const state = await outcome(t, sidecar, (run) =>
        Promise.all(
          USERS.map(async (user) => {
            await draft(user);
            if (delayed !== "a step") await waitForBob(user).then(nextIteration);
            const code = await password();
            await create(user, code);
            await failOnce(run);
            await mail(user, code);
          }),
        ),
      );
      assert.deepEqual([state, mailed], ["succeeded", created]);
    });
  }

  test("a shrinking list that shifts passwords is held", async (t) => {
    const { mailed, password, create, mail } = accounts();
    const state = await outcome(t, sidecar, async (run) => {
      for (const user of USERS.filter((each) => !(each in mailed))) {
        const code = await password();
        await create(user, code);
        if (user === "bob") await failOnce(run);
        await mail(user, code);
      }
    });
    assert.deepEqual([state, Object.keys(mailed)], ["held", ["ann"]]);
  });

  // A handler's first call counts as one after a plain `await`, so a replay waits for it.
  for (const [what, followsStep, quietMs] of [
    ["after a step needs no quiet period", true, 3_600_000],
    ["gives up the handler's first call", false, 500],
  ] as const) {
    test(`a concurrent shrinking list ${what}`, async (t) => {
      const { accepted, email } = await mailer(t, { bob: [429] });
      const draft = step("draft", (to: string) => to);
      const handler: Handler = async () => {
        const { context } = currentRun.getStore() ?? assert.fail();
        Object.assign(context.connection, { quietMs });
        if (followsStep) await draft("subject");
        await Promise.all(USERS.filter((to) => !accepted.includes(to)).map(async (to) => email(await draft(to))));
      };
      const { error } = await (await start(t, sidecar, handler, { runTimeout: "1h" })).ended();
      assert.deepEqual(accepted.sort(), USERS);
      assert.match(error, /returned without reaching the earlier effect email/);
    });
  }

  test("a retried step takes no other task's result", async (t) => {
    let calls = 0;
    const sample = step("sample", () => (++calls === 1 ? assert.fail() : calls));
    const pause = step("pause", () => 0);
    const seen: unknown[] = [];
    await outcome(t, sidecar, async (run) => {
      const [, second] = await Promise.allSettled([sample(), sample()]);
      await pause();
      seen.push([second, await sample()]);
      await failOnce(run);
    });
    assert.deepEqual(seen, Array(2).fill([{ status: "fulfilled", value: 2 }, 3]));
  });

  for (const [which, laterPurpose] of Object.entries({ different: "receipt", identical: "letter" })) {
    test(`${which} steps on a shared line keep their results after a fallback`, async (t) => {
      const { accepted, send } = await startMailServer(t, { email: [429] });
      let numbers = 0;
      const newNumber = step("number", (_purpose: string) => ++numbers);
      const draw = async (purpose: string) => {
        await Promise.resolve(); // Until its first `await`, the helper's callers still tell the steps apart.
        return newNumber(purpose);
      };
      const post = effect("post", send, { oneWrite: true });
      const state = await outcome(t, sidecar, async (run) => {
        await post("email").catch(() => draw("letter"));
        await post(`receipt-${await draw(laterPurpose)}`);
        // The second attempt finishes nothing new, but the fallback keeps the third from trying the email again.
        if (run.attempt < 3) throw new Retry();
      });
      assert.deepEqual([state, accepted], ["succeeded", ["receipt-2"]]);
    });
  }

  test("a race has the same winner", async (t) => {
    const { accepted, email } = await mailer(t);
    const quote = step("quote", (shop: string) => eventually(() => (shop === "fast" || accepted.length > 0) && shop));
    const state = await outcome(t, sidecar, async (run) => {
      await email(await Promise.race([quote("slow"), quote("fast")]));
      await failOnce(run);
    });
    assert.deepEqual([state, accepted], ["succeeded", ["fast"]]);
  });

  test("a timeout wins its race again", async (t) => {
    const { accepted, email } = await mailer(t);
    const slow = step("slow", () => eventually(() => accepted.length > 0 && "answer"));
    const state = await outcome(t, sidecar, async (run) => {
      const timeout = once(AbortSignal.timeout(500), "abort").then(() => "fallback");
      await email(await Promise.race([slow(), timeout]));
      await failOnce(run);
    });
    assert.deepEqual([state, accepted], ["succeeded", ["fallback"]]);
  });

  test("a dropped step holds other arguments", async (t) => {
    const { mailed, password, create, mail } = accounts();
    const { name, ended } = await start(t, sidecar, async (run) => {
      const code = await password();
      await create("ann", code);
      if (run.attempt === 1) throw new Permanent();
      await mail("ann", code);
    });
    await ended();
    await sidecar.cli("job", "retry", name, "--from-step", "password", "--yes", "--reason", "test");
    assert.deepEqual([(await ended()).held, mailed], [true, {}]);
    await settle(t, sidecar, name, "new-path");
    assert.equal((await ended()).state, "succeeded");
  });

  test("a lost work list holds the success", async (t) => {
    const { accepted, email } = await mailer(t);
    const unpaid = step("unpaid", () => ({ list: USERS.filter((to) => !accepted.includes(to)), close() {} }));
    const state = await outcome(t, sidecar, async (run) => {
      for (const to of (await unpaid()).list) await email(to);
      await failOnce(run);
    });
    assert.deepEqual([state, accepted], ["held", USERS]);
  });
});

describe("lookups and notices", { concurrency: 4 }, () => {
  for (const answer of [false, [], {}]) {
    test(`a lookup that returns ${JSON.stringify(answer)} holds`, async (t) => {
      const { accepted, send } = await mailer(t, { ann: [429] });
      const email = effect("email", (): unknown => send("ann"), { inDoubt: () => answer });
      const { name, ended } = await start(t, sidecar, email);
      assert.deepEqual([(await ended()).held, accepted], [true, []]);
      await settle(t, sidecar, name, "retry");
      assert.deepEqual([(await ended()).state, accepted], ["succeeded", ["ann"]]);
    });
  }

  test("a lookup that the list skips holds", async (t) => {
    const { accepted, send } = await mailer(t, { ann: [504] });
    const pay = effect("pay", send, { key: (to) => to, inDoubt: () => "found" });
    assert.equal(await outcome(t, sidecar, () => accepted.length || pay("ann")), "held");
  });

  test("merged and skipped effects are named", async (t) => {
    const charge = effect("charge", (usd: number) => usd);
    const email = effect("email", (_to: string, _text: number) => {}, { key: (to) => to, varies: "_text" });
    const { name, ended, lines } = await start(t, sidecar, async (run) => {
      Object.assign(currentRun.getStore()?.context.connection ?? assert.fail(), { quietMs: 100 });
      for (const usd of [10, 25, 10]) await charge(usd);
      await email("ann", run.attempt);
      await email(run.attempt === 2 ? "bob" : "eve", 1);
      if (run.attempt === 2) throw new Retry();
    });
    for (const why of [/called again with identical arguments/, /has not reached the earlier effect email \(bob/]) {
      assert.match((await ended()).error, why);
      await settle(t, sidecar, name, "retry");
    }
    assert.equal((await ended()).state, "succeeded");
    const page = await sidecar.cli("explain", name, "-o", "wide");
    for (const notice of [/charge.*10.*merged/, /email.*bob.*skipped/]) {
      assert.match(lines.join("\n"), notice);
      assert.match(page, notice);
    }
  });
});
