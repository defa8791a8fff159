/** Runs a tree as a TypeScript handler, with the real `step` and `effect`. See chaos/handlers/interpreter.py. */

import { AsyncLocalStorage } from "node:async_hooks";
import { setTimeout as sleep } from "node:timers/promises";
import { compileFunction } from "node:vm";
import { ApprovalRejected, effect, NotNow, step } from "../../src/index.js";
import type { Connection } from "../../src/session/connection/types.js";
import { AgentRun, type Body } from "./agents.js";
import { Api, buildArgument, buildCustomer, type Customer, OpaqueApi } from "./inputs.js";
import { refund } from "./refunds.js";
import { type Process, Rejection, readAnswer, Timeout } from "./services.js";
import {
  type Agent,
  APPROVAL_ABOVE,
  type Case,
  type Condition,
  checksum,
  type Each,
  type Effect,
  type Fallback,
  functionOf,
  ITEMS,
  isTrue,
  join,
  listCalls,
  type Nested,
  type Node,
  POOL_SIZE,
  type Race,
  type Return,
  SLOW_ATTEMPTS,
  type Step,
  TRIES,
  type Turn,
} from "./trees.js";

export const TICK_MS = 4;
const RACE_TICK_MS = 50;
const TIMEOUT_MS = 85;
const VARIES = chooseVaries();

function chooseVaries(): object {
  const option = { varies: "wording" };
  try {
    step("probe", (_input: Input) => {}, { key: "site", ...option });
    return option;
  } catch {
    return {}; // Released clients before 0.10.0 reject it.
  }
}

interface Input {
  site: string;
  value: string;
  amount?: unknown;
  wording?: number;
}
interface Behaviour {
  body: () => Promise<unknown>;
  lookup: () => string | undefined;
  amount: number;
}
type Wrapped = (this: never, input: Input) => Promise<unknown>;
type Work = (item: string) => Promise<string>;

class BatchFailed extends Error {}

/** Unlike `NotDone`, this is a proof only with `oneWrite`. */
class Refusal extends Error {
  readonly code = "ECONNREFUSED";
  readonly syscall = "connect";
}

/** The signal of the race in which a call is made. */
const raceSignal = new AsyncLocalStorage<AbortSignal>();

/** Inside the fallback for a timeout: the answer of its "instead" events. */
const replaced = new AsyncLocalStorage<string | undefined>();

/** As an argument, the behaviour of a call would tell identical steps apart. */
const behaviour = new AsyncLocalStorage<Behaviour>();
// Unlike an arrow, this has each call's `this` among its inputs.
function perform(this: unknown, _input?: Input) {
  return behaviour.getStore()?.body();
}
const functions: Record<string, Wrapped> = {
  sample: step("sample", () => behaviour.getStore()?.body()),
  ask: step("ask", perform),
  outer_step: step("outer_step", perform),
};

const fetchWith = step("fetch", (_api: object, _path: string) => behaviour.getStore()?.body(), {
  key: (_api, path) => path,
});
const fetchMethod = step(
  "fetch_method",
  function (this: Api, _path: string) {
    return behaviour.getStore()?.body();
  },
  { key: (path) => path },
);

function bindFetch(node: Step, site: string): [unknown, unknown, unknown[]] {
  const api = node.client === "opaque" ? new OpaqueApi(site) : new Api(site);
  const path = `/${node.label}`;
  return node.client === "self" ? [fetchMethod, api, [path]] : [fetchWith, undefined, [api, path]];
}

type Caller = (wrapped: unknown, self: unknown, given: unknown[]) => Promise<unknown>;
const callers: Caller[] = [];

/** Returns a function that calls from this line. The client reads a caller's file, so it names one without a `try`. */
function defineCaller(line: number): Caller {
  const place = { filename: require.resolve("./trees.js"), lineOffset: line };
  callers[line] ??= compileFunction("return wrapped.apply(self, given)", ["wrapped", "self", "given"], place) as Caller;
  return callers[line];
}

function isHigh(): boolean {
  return (behaviour.getStore()?.amount ?? 0) > APPROVAL_ABOVE;
}

/** Identical calls with different customers are rejected, so each such step has its own name. */
function nameOf(node: Step | Effect): string {
  if (node.kind === "effect" || !node.carrier) return functionOf(node);
  return node.identical ? `sample_${node.label}` : `ask_${node.carrier}`;
}

/** Call this outside a run. */
export function defineFunctions(plan: Case): void {
  functions.outer_effect ??= defineEffect("outer_effect");
  for (const node of listCalls(plan)) {
    const name = nameOf(node);
    const key = node.carrier === "argument" ? ({ site, value }: Partial<Input> = {}) => [site, value] : undefined;
    if (node.kind === "effect") functions[name] ??= defineEffect(name);
    else if (node.carrier) functions[name] ??= step(name, perform, { key });
  }
}

function defineEffect(name: string): Wrapped {
  return effect<[Input], unknown, Customer | undefined>(name, perform, {
    ...(name.includes("keyed") && { key: "site", ...VARIES }),
    inDoubt: name.includes("lookup") ? () => behaviour.getStore()?.lookup() : "throw",
    approval: name.includes("asks") && isHigh,
    oneWrite: name !== "outer_effect",
  });
}

/** Returns an error's data. A replay must therefore bring back both its class and its data. */
function describe(error: unknown): string {
  if (error instanceof ApprovalRejected) return "denied";
  const isKnown = [BatchFailed, Refusal, Rejection, NotNow, Timeout].some((each) => error instanceof each);
  return isKnown ? (error as Error).message : "other";
}

/** A run cannot succeed after the deferral of a loop, so the manual tells handlers to pass it on. */
const loopDeferrals = new WeakSet<object>();

function noteLoopError(error: unknown): never {
  if (error instanceof NotNow) loopDeferrals.add(error);
  throw error;
}

function throwAsRefusal(error: unknown): never {
  throw error instanceof Rejection ? new Refusal(error.message) : error;
}

function catchError(node: { catches_all: boolean }, error: unknown): string {
  if (loopDeferrals.has(error as object)) throw error;
  if (!node.catches_all && !/^(reject|denied|batch)/.test(describe(error))) throw error;
  return describe(error);
}

export class Interpreter {
  readonly #tasks: Promise<unknown>[] = [];
  readonly #customers = new Map<string, Customer>();

  constructor(readonly process: Process) {}

  async handle(connection: Connection): Promise<void> {
    try {
      for (const each of this.process.services.plan.refunds) await refund(this.process, connection, each);
      await this.#runBlock(this.process.services.plan.body, "", "");
      for (const task of this.#tasks) await task;
      await this.process.end();
    } catch (error) {
      this.process.note("ended", { value: (error as Error).constructor.name, answer: describe(error) });
      throw error;
    }
    this.process.note("ended");
  }

  async #runBlock(block: Node[], items: string, first: string): Promise<string> {
    let value = first;
    for (const node of block) {
      if (node.kind !== "return") value = await this.#run(node, items, value);
      else if (this.#isTrue(node, items)) break;
    }
    return value;
  }

  async #run(node: Exclude<Node, Return>, items: string, value: string): Promise<string> {
    switch (node.kind) {
      case "step":
        return this.#runCall(node, items, node.takes_value ? value : "");
      case "effect": {
        const receipt = await this.#runCall(node, items, node.takes_value ? value : "");
        return node.gives_value ? receipt : value;
      }
      case "nested":
        return this.#runCall(node, items, value);
      case "agent":
        return new AgentRun(this, node, items).run(value).catch(noteLoopError);
      case "branch": {
        const isTaken = node.on_item ? items.endsWith("a") : checksum(value) % 2 === 0;
        return this.#runBlock(isTaken ? node.body : node.other, items, value);
      }
      case "fallback":
        return this.#runFallback(node, items, value);
      case "poll":
        await this.process.end();
        return value;
      case "retry":
        for (let tries = 1; tries < TRIES; tries++) {
          try {
            return await this.#runBlock(node.body, items, value);
          } catch (error) {
            catchError(node, error);
          }
        }
        return this.#runBlock(node.body, items, value);
      case "each":
        return this.#runEach(node, items, value);
      case "condition": {
        const isTaken = this.#isTrue(node, items);
        const choice = isTaken ? "yes" : "no";
        return this.#runBlock(isTaken ? node.body : node.other, items, node.gives_value ? choice : value);
      }
      case "race":
        return this.#runRace(node, items, value);
    }
  }

  async #runFallback(node: Fallback, items: string, value: string): Promise<string> {
    let caught: string;
    try {
      return await this.#runBlock(node.body, items, value);
    } catch (error) {
      caught = catchError(node, error);
      if (!node.is_flagged) {
        const result = await this.#runInstead(node, items, caught);
        if (node.raises_again) throw error;
        if (["step", "effect", "nested"].includes(node.other[0]?.kind ?? "")) {
          const hasEffect = node.other.some((each) => each.kind === "effect");
          this.process.note("fell_back", { value: hasEffect ? "effect" : "step", answer: caught });
        }
        return result;
      }
    }
    return this.#runInstead(node, items, caught);
  }

  #runInstead(node: Fallback, items: string, caught: string): Promise<string> {
    const how = node.is_flagged ? "flag" : "except";
    const answer = /^(lose|time_out)/.test(caught) ? `${how}-${caught}` : replaced.getStore();
    return replaced.run(answer, () => this.#runBlock(node.other, items, `after-${caught}`));
  }

  #isTrue(node: Condition | Return, items: string): boolean {
    return this.#choose(node, items, isTrue(node, this.process.attempt));
  }

  #choose(node: Condition | Return | Race, items: string, isTaken: boolean): boolean {
    this.process.note("chose", { function: node.kind, site: node.label + items, answer: isTaken ? "yes" : "no" });
    return isTaken;
  }

  async #runRace(node: Race, items: string, value: string): Promise<string> {
    const controller = new AbortController();
    const { signal } = controller;
    const work = raceSignal.run(signal, async () => {
      const result = await this.#runBlock(node.calls, items, value);
      if (node.pauses) await sleep(this.process.countTicks(node.label + items) * RACE_TICK_MS, undefined, { signal });
      return result;
    });
    // A replayed abort arrives before the timer, so the error decides and not the signal.
    const ended = work.then(
      () => true,
      (error) => error?.name !== "AbortError",
    );
    if (node.cancels) setTimeout(() => controller.abort(), TIMEOUT_MS);
    const isInTime = await (node.cancels ? ended : Promise.race([ended, sleep(TIMEOUT_MS, false)]));
    if (this.#choose(node, items, isInTime)) return this.#runBlock(node.body, items, await work);
    return this.#runBlock(node.other, items, value).finally(() => ended);
  }

  async #runCall(node: Step | Effect | Nested, items: string, value: string): Promise<string> {
    const site = node.label + items;
    const body = () => {
      if (node.kind === "nested") {
        return this.noteOutcome("computed", functionOf(node), site, value, () =>
          this.#runBlock(node.body, items, value),
        );
      }
      const answer = this.request(node, site, value).then((result) => this.#tally(node, site, result));
      return node.label % 2 ? answer.catch(throwAsRefusal) : answer;
    };
    const answer = await this.observe(functionOf(node), site, value, () => this.callWrapped(node, site, value, body));
    if (node.kind !== "nested" && node.tallies && !this.#findCustomer(node, site).total) {
      this.process.note("lacked", { function: functionOf(node), site, value, answer });
    }
    return answer;
  }

  #readInput(node: Step | Effect): number {
    return isTrue(node, this.process.attempt) ? 2 : 1;
  }

  #readAmount(node: Effect): number {
    return node.amounts[this.process.attempt - 1] ?? node.amounts.at(-1) ?? 0;
  }

  #findCustomer(node: Step | Effect, site: string): Customer {
    const key = node.kind === "step" && node.identical ? nameOf(node) : `${functionOf(node)} ${site}`;
    const customer = this.#customers.get(key) ?? buildCustomer(node, this.#readInput(node));
    this.#customers.set(key, customer);
    return customer;
  }

  #tally<T>(node: Step | Effect, site: string, result: T): T {
    if (node.tallies && result !== undefined) this.#findCustomer(node, site).total++;
    return result;
  }

  callWrapped(node: Step | Effect | Nested | Agent, site: string, value: string, body: Body): Promise<unknown> {
    const call = defineCaller(this.process.services.plan.shares_lines ? 0 : node.label);
    const lookup = () =>
      node.kind === "effect" ? this.#tally(node, site, this.process.findReceipt(node, site, value)) : undefined;
    const amount = node.kind === "effect" ? this.#readAmount(node) : 0;
    return behaviour.run({ body, lookup, amount }, () => call(...this.#bind(node, site, value)));
  }

  /** Returns the function, the `this` and the arguments of a call. */
  #bind(node: Step | Effect | Nested | Agent, site: string, value: string): [unknown, unknown, unknown[]] {
    const input: Input = { site, value };
    if (node.kind === "nested" || node.kind === "agent") return [functions[functionOf(node)], undefined, [input]];
    if (node.kind === "step" && node.client) return bindFetch(node, site);
    const { attempt } = this.process;
    let self: object | undefined;
    if (node.kind === "effect") {
      const amount = this.#readAmount(node);
      input.amount = node.is_method || node.carrier ? 0 : buildArgument(amount, node.shape);
      input.wording = node.reworded ? attempt : 0;
      if (node.is_method) self = buildCustomer(node, amount);
    }
    if (node.carrier === "argument") input.amount = buildArgument(this.#readInput(node), node.shape);
    else if (node.carrier) self = this.#findCustomer(node, site);
    return [functions[nameOf(node)], self, node.kind === "step" && node.identical ? [] : [input]];
  }

  /** Makes a call, and notes the outcome that the handler sees. */
  observe(name: string, site: string, value: string, start: Body): Promise<string> {
    this.process.note("called", { function: name, site, value });
    const answer = replaced.getStore();
    if (answer) this.process.note("instead", { function: name, site, value, answer });
    return this.noteOutcome("saw", name, site, value, start);
  }

  async noteOutcome(kind: string, name: string, site: string, value: string, start: Body): Promise<string> {
    const call = { function: name, site, value };
    try {
      const answer = readAnswer(await start());
      this.process.note(kind, { ...call, answer });
      return answer;
    } catch (error) {
      this.process.note(kind, { ...call, answer: describe(error) });
      throw error;
    }
  }

  async request(node: Step | Effect | Turn, site: string, value: string): Promise<unknown> {
    const signal = raceSignal.getStore();
    const isSlow = signal && this.process.attempt <= SLOW_ATTEMPTS;
    await sleep(this.process.countTicks(site) * (isSlow ? RACE_TICK_MS : TICK_MS), undefined, { signal });
    return this.process.request(node, site, value);
  }

  async #runEach(node: Each, items: string, value: string): Promise<string> {
    const results = new Map<string, string>();
    const failures: string[] = [];
    let rank = 0;
    const work: Work = async (item) => {
      try {
        results.set(item, await this.#runBlock(node.body, item, value));
      } catch (error) {
        if (!node.collects) throw error;
        failures.push(catchError(node, error));
      }
      return item;
    };
    const consume = async (item: string): Promise<void> => {
      if (results.has(item)) await this.#runBlock(node.other, item, join([`rank${++rank}`, results.get(item)]));
    };
    const all = ITEMS.slice(0, node.count).map((each) => items + each);
    const todo = all.filter((item) => !this.#hasLeftList(node, item));
    if (node.mode === "loop") for (const item of todo) await work(item);
    else await this.#awaitTasks(node, startTasks(node, todo, work), consume);
    if (failures.includes("denied")) throw new BatchFailed("denied");
    if (failures.length) throw node.defers ? new NotNow({ reason: "batch" }) : new BatchFailed("batch");
    return node.shrinks ? value : join(todo.map((item) => results.get(item)));
  }

  #hasLeftList(node: Each, item: string): boolean {
    const last = node.body.at(-1);
    if (!node.shrinks || last?.kind !== "effect" || !this.process.findReceipt(last, last.label + item)) return false;
    this.process.note("shrunk", { function: functionOf(last), site: last.label + item });
    return true;
  }

  async #awaitTasks(node: Each, tasks: Promise<string>[], consume: (item: string) => Promise<void>): Promise<void> {
    const settled = Promise.allSettled(tasks);
    this.#tasks.push(settled);
    try {
      if (node.mode === "as_completed") for (const next of asCompleted(tasks)) await consume(await (await next).task);
      else await Promise.all(tasks);
    } catch (error) {
      if (!node.raises_early) await settled;
      throw error;
    }
  }
}

function startTasks(node: Each, todo: string[], work: Work): Promise<string>[] {
  if (node.mode === "pool") return todo.map(limit(work));
  if (node.mode !== "workers") return todo.map(work);
  const queue = todo.values();
  return Array.from({ length: POOL_SIZE }, async () => {
    for (const item of queue) await work(item);
    return "";
  });
}

/** Puts a semaphore around `work`. */
function limit(work: Work): Work {
  const waiting: (() => void)[] = [];
  let started = 0;
  return async (item) => {
    if (++started > POOL_SIZE) await new Promise<void>((resolve) => waiting.push(resolve));
    try {
      return await work(item);
    } finally {
      waiting.shift()?.();
    }
  };
}

/** Returns promises of the tasks, in the order in which those end. */
function asCompleted<T>(tasks: Promise<T>[]): Promise<{ task: Promise<T> }>[] {
  const waiting: ((ended: { task: Promise<T> }) => void)[] = [];
  for (const task of tasks) {
    const onEnd = () => waiting.shift()?.({ task });
    task.then(onEnd, onEnd);
  }
  return tasks.map(() => new Promise((resolve) => waiting.push(resolve)));
}
