/** Functions that take effect once per key, inside or outside a run. */

import { checkChoice, checkOptions, invalid } from "../base/arguments.js";
import { checkFunction } from "../base/checks.js";
import { isPlainObject } from "../base/codec/json.js";
import { quoted } from "../base/descriptions.js";
import { type Duration, toMs } from "../base/durations.js";
import { AgentClosed, InvalidArgument, LimitReached, NotFound, RecordMismatch, SessionLost } from "../base/errors.js";
import { BeginOutcome, OwnerLossPolicy } from "../base/generated/tenure/v1/dedup_pb.js";
import type { Callee, Fingerprint } from "../base/inputs/fingerprints.js";
import type { Logger } from "../base/log.js";
import { withOwnModules } from "../base/own-modules.js";
import type { Place } from "../durable/forms/run-keys.js";
import type { RunContext } from "../jobs/context.js";
import type { Connection, Session } from "../session/connection/types.js";
import type { ErrorOutcome } from "../session/records/error-outcomes.js";
import { ANSWER_MS, Attempt, type Policy, replay } from "../session/records/records.js";
import { currentContext, currentTerm, durable, jobs, marks } from "./wiring.js";

const USAGE = "agent.idempotent(fn, { key: (...args) => string })";
/** The longest wait that the cluster accepts in one request. */
const WAIT_MAX_MS = 86_400_000;
/** A shorter rest of a wait is not worth another request. */
const WAIT_MIN_MS = 10;

/** For each connection, the calls outside runs whose function has started. The worker waits for those in runs. */
const running = new WeakMap<Connection, Set<Promise<unknown>>>();
const closing = new WeakSet<Connection>();
/** Only a program with an idempotent function loads this. */
const fingerprints = (): typeof import("../base/inputs/fingerprints.js") =>
  withOwnModules(() => require("../base/inputs/fingerprints.js"));
/** The sessions whose cluster takes no long fingerprint. */
const takesOnlyParts = new WeakSet<Session>();

interface Wanted extends Fingerprint {
  findDifference(stored: Buffer): Promise<string | undefined>;
}

export interface IdempotentOptions<A extends unknown[] = never> {
  /** Returns the idempotency key of a call. A later attempt must reach a key from `run.key` before any new effect. */
  key: (...args: A) => string;
  /**
   * Returns the data that must be equal in all calls with one key. By default, the function and all its inputs must
   * be: the arguments, `this`, and the variables that it had captured when it was wrapped.
   */
  payload?: (...args: A) => unknown;
  /** How long to keep the result, at most 90 days. Defaults to 30 days. */
  retention?: Duration;
  /**
   * With "unknown", the default, a crash leaves the key in doubt, and errors are judged like those of an `effect`.
   * With "retry", a crash or any error frees the key, so the work may repeat.
   */
  onOwnerLoss?: "retry" | "unknown";
  /** Overrides the built-in rules for an error of the function, or returns undefined to apply them. */
  classify?: (error: unknown) => ErrorOutcome | undefined;
  /** The outcome of an error that no rule covers. Defaults to "inDoubt". "notDone" frees the key without proof. */
  otherErrors?: ErrorOutcome;
  /** States that the function makes only one write, so that a clear rejection frees the key. See `effect`. */
  oneWrite?: boolean;
  /** The time to wait for a running call with the same key, before `RecordInProgress` is thrown. Defaults to 0. */
  wait?: Duration;
  /** Returns true for an error that is stored, so that later calls throw `RecordFailed`. */
  isFinal?: (error: unknown) => boolean;
}

export function idempotent<A extends unknown[], T>(
  connection: Connection,
  log: Logger,
  fn: (...args: A) => T | PromiseLike<T>,
  options: IdempotentOptions<A>,
  agent: string,
): (...args: A) => Promise<T> {
  checkFunction(fn, USAGE);
  checkOptions(options ?? {}, "idempotent", {
    key: "function",
    payload: "function",
    retention: "any",
    onOwnerLoss: "string",
    oneWrite: "boolean",
    wait: "any",
    isFinal: "function",
    classify: "function",
    otherErrors: "string",
  });
  if (!options?.key) throw invalid("key", `the option key is missing: ${USAGE}`);
  const policy = choosePolicy(options);
  const waitMs = toMs(options.wait ?? 0, "wait");
  const retentionMs = options.retention === undefined ? undefined : BigInt(toMs(options.retention, "retention"));
  const ownerLoss = policy.repeat ? OwnerLossPolicy.RETRY : OwnerLossPolicy.UNKNOWN;
  const { Callee, isStated, PARTS_BYTES } = fingerprints();
  const callee = new Callee(fn, agent, options.payload !== undefined);

  return marks().resource(async function (this: unknown, ...args: A): Promise<T> {
    const key = options.key(...args);
    if (typeof key !== "string" || /\p{Surrogate}/u.test(key)) throw invalid("key", "key must return valid text");
    const payload = options.payload ? options.payload(...args) : defaultPayload(args);
    const read = () => callee.read(payload, this, args);
    const caller = currentContext();
    const inputs = caller ? readInRun(caller, read) : read();
    const fingerprint = callee.fingerprint(payload, this, inputs.hasBlobs ? await inputs.withBlobs() : inputs);
    const findDifference = async (stored: Buffer) => {
      const difference = callee.findDifference(stored, fingerprint);
      if (!difference || !callee.unstated || isStated(stored)) return difference;
      // The key may be older than the option. Inputs that cannot be read match nothing.
      return compareCall(callee.unstated, stored, this, args).catch(() => difference);
    };
    const invoke = () => fn.apply(this, args);
    const work = () => currentContext()?.seenStops.call(invoke) ?? invoke();
    const call = (whyStopped?: () => unknown): Promise<T> => {
      const begin = (place?: Place) => callOnce(key, { ...fingerprint, findDifference }, work, whyStopped, place);
      const run = jobs.loaded?.findRunOfKey(connection, key);
      return run ? durable().followPath(run, key, fn.name || "idempotent", begin) : begin();
    };
    return currentTerm()?.keys.during(call) ?? call();
  });

  async function callOnce(
    key: string,
    own: Wanted,
    work: () => T | PromiseLike<T>,
    whyStopped?: () => unknown,
    place?: Place,
  ): Promise<T> {
    const session = await connection.session();
    let fingerprint: Uint8Array = takesOnlyParts.has(session) ? own.bytes.subarray(0, PARTS_BYTES) : own.bytes;
    // A full store's rejection keeps the caller's run from succeeding, until the call is made again.
    const run = currentContext();
    const rejection = `idempotent ${key}`;
    if (run?.durable) durable().attach(run).forget(rejection);
    const waitUntil = performance.now() + waitMs;
    for (;;) {
      const wait = Math.ceil(Math.min(Math.max(waitUntil - performance.now(), 0), WAIT_MAX_MS));
      const request = { key, fingerprint, ownerLoss, retentionMs, waitMs: BigInt(wait), ...place?.fields };
      const timeoutMs = wait ? wait + ANSWER_MS : undefined;
      const begun = await session.call("beginRecord", request, { timeoutMs, startsWork: true }).catch(async (error) => {
        if (run && error instanceof LimitReached) durable().attach(run).reject(rejection, error);
        if (
          error instanceof InvalidArgument &&
          error.facts.field === "fingerprint" &&
          fingerprint.length > PARTS_BYTES
        ) {
          takesOnlyParts.add(session);
          fingerprint = fingerprint.subarray(0, PARTS_BYTES);
          return;
        }
        const stored = error instanceof RecordMismatch ? await findMatching(session, key, callee, own) : undefined;
        if (!stored || Buffer.from(stored).equals(fingerprint)) throw error;
        fingerprint = stored;
      });
      if (!begun) continue;
      if (begun.outcome === BeginOutcome.NEW && begun.record) {
        const attempt = new Attempt(session, log, { key, attempt: begun.record.attempt }, fn);
        await place?.start(attempt);
        // A handler or a leader may still make calls while the agent closes, because the replica waits for it.
        const term = currentTerm();
        const isLeading = term?.connection === connection && term.isRunning;
        const closed = closing.has(connection) && !currentContext() && !isLeading;
        const stop = whyStopped?.();
        const mayStart = !closed && !stop && session.remainingMs() > 0;
        if (mayStart) return track(connection, attempt.perform(work, policy));

        // Free the key, because its work will not start.
        await attempt.fail("the caller gave up before it began", "notDone");
        if (stop) throw stop;
        if (closed) throw new AgentClosed("the agent is being closed", { reason: "CLIENT_CLOSED" });
        throw new SessionLost("the session ended before the function was called", { reason: "SESSION_LOST" });
      }
      const isRunningElsewhere = begun.outcome === BeginOutcome.IN_PROGRESS;
      const asksAgain = isRunningElsewhere && waitUntil - performance.now() > WAIT_MIN_MS;
      if (!asksAgain) return replay(key, begun) as T;
    }
  }
}

/** Reads the inputs. Only an unsupported one loads the durable part, which keeps the run from starting a fallback. */
function readInRun<T>(run: RunContext, read: () => T): T {
  try {
    return read();
  } catch {
    return durable().attach(run).readInputs(read);
  }
}

/**
 * Returns the record's fingerprint if it stands for the same work, and otherwise throws `RecordMismatch`.
 * The cluster compares all bytes, although some parts may differ.
 */
async function findMatching(session: Session, key: string, callee: Callee, own: Wanted) {
  const found = await session.call("getRecord", { key }).catch((error: unknown) => {
    if (!(error instanceof NotFound)) throw error;
  });
  const stored = found?.record?.fingerprint;
  const difference = stored ? await own.findDifference(Buffer.from(stored)) : "for other work";
  if (!difference) return stored;
  const remedy = callee.unstated
    ? "A new or changed payload applies only to the keys stored from then on"
    : "Only if it is the same work, pass { payload } a function that returns only the data that must be equal. That helps the keys stored from then on";
  const message =
    `${callee.label} was not called, because the key ${quoted(key)} was used before ${difference}. Give each piece of ` +
    `work its own key, as with a prefix. ${remedy}`;
  throw new RecordMismatch(message, { reason: "RECORD_MISMATCH", facts: { key } });
}

async function compareCall(callee: Callee, stored: Buffer, self: unknown, args: unknown[]) {
  const payload = defaultPayload(args);
  const inputs = callee.read(payload, self, args);
  const own = callee.fingerprint(payload, self, inputs.hasBlobs ? await inputs.withBlobs() : inputs);
  return callee.findDifference(stored, own);
}

function choosePolicy<A extends unknown[]>(options: IdempotentOptions<A>): Policy {
  const { onOwnerLoss, otherErrors, classify, isFinal, oneWrite } = options;
  checkChoice(onOwnerLoss, "onOwnerLoss", ["retry", "unknown"]);
  checkChoice(otherErrors, "otherErrors", ["notDone", "inDoubt"]);
  const repeat = onOwnerLoss === "retry";
  if (repeat && (classify || otherErrors === "inDoubt")) {
    const problem = "classify and otherErrors have no effect when every error frees the key";
    throw invalid("classify", `${problem}. Use them with onOwnerLoss: "unknown"`);
  }
  return { isIdempotent: true, skipsProof: repeat || otherErrors === "notDone", repeat, oneWrite, classify, isFinal };
}

/** Keeps a hand-over, a run's report and `close` from cutting off a call whose function has started. */
function track<T>(connection: Connection, call: Promise<T>): Promise<T> {
  const run = currentContext();
  run?.unfinished.add(call);
  void Promise.allSettled([call]).then(() => run?.unfinished.delete(call));
  // A live run of this agent waits for the call itself. For any other caller, `finishCalls` does.
  if (run?.connection === connection && run.remainingMs() > 0) return run.track(call);
  const calls = running.get(connection) ?? new Set();
  calls.add(call);
  running.set(connection, calls);
  return call.finally(() => calls.delete(call));
}

/**
 * Rejects new calls, and waits for the running ones. Closing the session under them would give their keys away.
 *
 * Leaders can start further calls until `replicaStopped` settles.
 */
export async function finishCalls(
  connection: Connection,
  timeoutMs: number,
  replicaStopped?: Promise<unknown>,
): Promise<void> {
  closing.add(connection);
  let timer: NodeJS.Timeout | undefined;
  const timeout = new Promise((done) => {
    timer = setTimeout(done, timeoutMs);
  });
  await Promise.allSettled([replicaStopped]);
  await Promise.race([Promise.allSettled(running.get(connection) ?? []), timeout]);
  clearTimeout(timer);
}

export const acceptCalls = (connection: Connection): boolean => closing.delete(connection);

/**
 * Returns the data that calls with one key must share. Python compares arguments by name, so `charge({ order, amount
 * })` equals its `charge(order, amount)`.
 */
function defaultPayload(args: unknown[]): unknown {
  if (args.length === 0) return {};
  return args.length === 1 && isPlainObject(args[0]) ? args[0] : args;
}
