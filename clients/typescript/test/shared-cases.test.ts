/** The cases about inputs and unfinished calls, which the Python client runs too. */

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { resolve } from "node:path";
import { test } from "node:test";
import { silent } from "../src/base/log.js";
import { data, effect, LimitReached, NotDone, OverBudget, type Run, step } from "../src/index.js";
import { runHandler } from "../src/integrations/testing/index.js";

function read<Case>(name: string): [title: string, row: Case][] {
  const { cases } = JSON.parse(readFileSync(resolve(__dirname, "../../../conformance", name), "utf8"));
  return Object.entries<(Case & { case: string; only?: string })[]>(cases).flatMap(([group, rows]) =>
    rows.filter((each) => each.only !== "python").map((each): [string, Case] => [`${group}: ${each.case}`, each]),
  );
}

// ---- inputs

type Given = Record<string, unknown>;

class Application {
  describe(): void {}
}

data(Application);

function build(value: unknown): unknown {
  if (typeof value !== "object" || value === null) return value;
  if (Array.isArray(value)) return value.map(build);
  const { $class, $now, $range, $absent, ...rest } = value as Given;
  if ($absent) return undefined;
  if ($range) return [...Array(Number($range)).keys(), ...((rest.then as unknown[]) ?? [])];
  if ($now) {
    const date = new Date(Date.now() + 1_000 * Number(rest.plus ?? 0));
    return { seconds: +date / 1_000, milliseconds: +date, iso: date.toISOString(), date }[String($now)];
  }
  const fields = Object.fromEntries(Object.entries(rest).map(([name, each]) => [name, build(each)]));
  return $class ? Object.assign(new Application(), fields) : fields;
}

const inTypeScript = (name: string) => name.replace(/^self\b/, "this");

/** Returns a call whose arguments are either separate, or the fields of one object. */
function defineCall({ self, ...given }: Given, style: string, varies: string[] = []): () => Promise<unknown> {
  const names = Object.keys(given).join();
  const fn = new Function(style === "fields" ? `{ ${names} }` : names, "") as (...args: unknown[]) => void;
  const wrapped = effect("act", fn, { key: () => 7, varies: varies.map(inTypeScript) });
  return () =>
    Reflect.apply(wrapped, build(self), style === "fields" ? [build(given)] : Object.values(given).map(build));
}

for (const [title, row] of read<{ recorded: Given; present: Given; varies?: string[]; differ: string[] }>(
  "inputs.json",
)) {
  for (const style of ["parameters", "fields"]) {
    test(`${title}, with ${style}`, async () => {
      const [recorded, present] = [defineCall(row.recorded, style), defineCall(row.present, style, row.varies)];
      const handler = (run: Run) => (run.attempt > 1 ? present() : recorded().then(() => assert.fail("later")));
      const { state, error } = await runHandler(handler, { attempts: 2, logger: silent });
      assert.equal(state, row.differ.length ? "held" : "succeeded", error);
      const names = /another value of (.*), so that/.exec(error ?? "")?.[1]?.split(", ") ?? [];
      // No digest says which field is left out, so its object is named.
      const isLeftOut = style === "fields" && row.differ.some((each) => build(row.present[each] ?? null) === undefined);
      assert.deepEqual(names.sort(), isLeftOut ? ["0"] : row.differ.map(inTypeScript).sort());
    });
  }
}

// ---- unfinished calls

interface Call {
  effect?: string;
  step?: string;
  checkpoint?: boolean;
  outcome?: string;
  line?: number;
  catch?: Call[];
  inside?: Call[];
}

const ERRORS: Record<string, (label: string) => Error> = {
  timeout: (label) => new DOMException(label, "TimeoutError"),
  doubt: (label) => new DOMException(label, "TimeoutError"),
  rejected: (label) => new NotDone(label),
  error: (label) => new Error(label),
  budget: (label) => new OverBudget(label),
  limit: (label) => new LimitReached(label),
};

const listAll = (calls: Call[] = []): Call[] =>
  calls.flatMap((it) => [it, ...listAll(it.catch), ...listAll(it.inside)]);

for (const [title, row] of read<{ calls: Call[]; starts: string[]; ends: string | string[] }>("unfinished.json")) {
  test(title, async () => {
    const starts: string[] = [];
    const functions = new Map<string, (value: string) => Promise<void>>();
    let run: Run;
    let next: Call;

    async function perform(): Promise<void> {
      const call = next;
      const label = String(call.effect ?? call.step);
      starts.push(label);
      await makeCalls(call.inside);
      if (call.outcome) throw ERRORS[call.outcome]?.(`${label}!`);
    }

    for (const { effect: label, step: stepLabel, outcome } of listAll(row.calls)) {
      const [name = ""] = (label ?? stepLabel ?? "").split(" ");
      if (!name || functions.has(name)) continue;
      const options = { key: (value: string) => value };
      const inDoubt = outcome === "doubt" ? "throw" : "repeat";
      const work = (_value: string) => perform();
      functions.set(name, label ? effect(name, work, { ...options, inDoubt }) : step(name, work, options));
    }

    async function makeCall(call: Call): Promise<unknown> {
      if (call.checkpoint) return run.checkpoint(starts.length + 1).then(() => starts.push("checkpoint"));
      const [name = "", value = ""] = String(call.effect ?? call.step).split(" ");
      const wrapped = functions.get(name) ?? assert.fail();
      next = call;
      if (call.line === 2) return await wrapped(value);
      return await wrapped(value);
    }

    async function makeCalls(calls: Call[] = []): Promise<void> {
      for (const call of calls) {
        try {
          await makeCall(call);
        } catch {
          await makeCalls(call.catch);
        }
      }
    }

    const handler = (given: Run) => {
      run = given;
      return makeCalls(row.calls);
    };
    const { state, error } = await runHandler(handler, { attempts: 1, logger: silent });
    assert.deepEqual(starts, row.starts);
    if (typeof row.ends === "string") return assert.equal(state, row.ends, error);
    assert.deepEqual(error?.match(/\w+ \w+(?=!)/g), row.ends, `${state}: ${error}`);
  });
}
