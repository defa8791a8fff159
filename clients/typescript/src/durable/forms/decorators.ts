/** `step` and `effect`, which wrap an ordinary function. See docs/guide/steps-and-effects.md. */

import { checkChoice, checkOptions, invalid, wrongValue } from "../../base/arguments.js";
import { checkFunction, checkName } from "../../base/checks.js";
import { digestArguments } from "../../base/codec/instances.js";
import { isPlainObject, typeName } from "../../base/codec/json.js";
import { checkIdentity, effectSuffix, fingerprint, looseFingerprint, runKey } from "../../base/codec/keys.js";
import { findSecretParameters, MASK } from "../../base/codec/secrets.js";
import { describeCall, quoted } from "../../base/descriptions.js";
import { TenureError } from "../../base/errors.js";
import { Callable } from "../../base/inputs/callables.js";
import { wrappers } from "../../base/inputs/closures.js";
import { identifyData, readVaries } from "../../base/inputs/inputs.js";
import { isResource, resource } from "../../base/inputs/marks.js";
import { OlderMethod } from "../../base/inputs/older-digests.js";
import { warnOnce } from "../../base/log.js";
import { activeRuns, currentRun } from "../../jobs/current.js";
import { isRun, toolContexts } from "../../jobs/marks.js";
import { captureSite } from "../../jobs/reporting/sites.js";
import { attach, currentDurableRun } from "../attachment.js";
import { CallInputs } from "../call-inputs.js";
import type { Call } from "../calls.js";
import { performEffect } from "../effects.js";
import { adviseVaries } from "../explanations.js";
import { KeyedTry } from "../keyed-tries.js";
import { addDefinition } from "../path.js";
import type { RunState } from "../state.js";
import { performNumberedStep } from "../steps.js";

/** Matches the start of a function without default or rest parameters. */
const FIXED_PARAMETERS = /^[\w\s$]*(\([\w\s$,:{}[\]]*\)|=>)/;
/** Stands for a run or a signal among a call's arguments, because those are new in every attempt. */
const RUN = { $name: "Run" };
/** Stands for a marked plain object, which would otherwise pass for data. */
const RESOURCE = { $name: "resource" };

/** Matches a stack in which Node evaluates a module. The variables of that module outlast the run. */
const LOADING = /^\s+at (?:Module\._compile|ModuleJob(?:Sync)?\.run(?:Sync)?) /m;

type Property<A extends unknown[]> = A[0] extends object | undefined ? keyof NonNullable<A[0]> & string : never;

/** The options of `step`. */
export interface KeyOptions<A extends unknown[] = never, This = unknown> {
  /**
   * Identifies a call in place of its arguments: a function of the arguments, or the names of properties of the first
   * argument. Use it when an argument may differ in the next attempt.
   */
  key?: ((this: This, ...args: A) => unknown) | Property<A> | readonly Property<A>[];
  /**
   * A stored outcome answers only a call with the same inputs: the arguments, `this` and the captured variables. This
   * names those that may differ: a property of the first argument (`"text"`), a parameter, a variable, a position from
   * `"0"`, or a field (`"this.worker"`, `"order.status"`, or `"lines.loadedAt"` for that of every item). A minifier
   * renames parameters, so use positions there.
   */
  varies?: string | readonly string[];
}

/** The options of `effect`. */
export interface EffectOptions<A extends unknown[] = never, T = unknown, This = unknown> extends KeyOptions<A, This> {
  /**
   * Decides what happens to an effect in doubt. "throw", the default, holds the occurrence for review. "repeat" tries
   * again. A function is called before each further try, and returns the result, or nothing if there was no effect.
   */
  inDoubt?: "throw" | "repeat" | ((this: This, ...args: A) => T | null | undefined | PromiseLike<T | null | undefined>);
  /**
   * Whether a person must approve a call with its exact arguments first. The attempt then ends, and another one follows
   * the decision. A rejection or an expiry throws `ApprovalRejected`.
   */
  approval?: boolean | ((this: This, ...args: A) => boolean | PromiseLike<boolean>);
  /**
   * With "job", the effect happens once for each `key` across all occurrences of the job. While another occurrence has
   * it in doubt or waits for its approval, the call throws `RecordInProgress`. Catch that to skip the item.
   */
  scope?: "occurrence" | "job";
  /**
   * States that the function makes only one write, counting SQL, files and commands. A clear rejection such as a 429
   * then proves that nothing has happened. Without this option, a rejected effect is in doubt.
   */
  oneWrite?: boolean;
}

export function step<A extends unknown[], T, This = unknown>(
  name: string,
  fn: (this: This, ...args: A) => T,
  options: KeyOptions<A, This>,
): (this: This, ...args: A) => Promise<Awaited<T>> {
  checkOptions(options, "step", { key: "any", varies: "any" });
  return wrap(define("step", name, fn, options), (state, call, { key, values, self }) => {
    // A bare step has no key or argument that says which item it is for.
    const isBare = key === undefined && values.every((each) => each === RUN);
    const identity = key === undefined ? ["arguments", values] : ["key", key];
    const keyed = key === undefined ? undefined : new KeyedTry(state.keyedFailures, [fn, self, ...values]);
    return performNumberedStep(state, call, identity, isBare, keyed);
  });
}

export function effect<A extends unknown[], T, This = unknown>(
  name: string,
  fn: (this: This, ...args: A) => T,
  options: EffectOptions<A, Awaited<T>, This>,
): (this: This, ...args: A) => Promise<Awaited<T>> {
  checkOptions(options, "effect", {
    key: "any",
    varies: "any",
    inDoubt: "any",
    approval: "any",
    scope: "string",
    oneWrite: "boolean",
  });
  checkChoice(options.scope, "scope", ["occurrence", "job"]);
  if (options.scope === "job" && options.key === undefined) {
    throw invalid("key", 'scope: "job" needs a key, which names the work across occurrences, such as key: "invoice"');
  }
  const { approval = false, inDoubt = "throw" } = options;
  if (typeof approval !== "boolean" && typeof approval !== "function") {
    throw wrongValue("approval", "true, false or a function of the effect's arguments", approval);
  }
  if (typeof inDoubt !== "function") checkChoice(inDoubt, "inDoubt", ["throw", "repeat"], " or a function");
  const policy = { oneWrite: options.oneWrite, repeat: inDoubt !== "throw" };

  // Each record stores how its key was derived, so a later attempt notices if a deploy has changed that.
  const source = typeof options.key === "function" ? String(options.key) : [options.key].flat();
  const keySourceDigest = options.key === undefined ? "" : fingerprint(source).toString("hex", 0, 8);
  const wrapped = wrap(
    define("effect", name, fn, options),
    (state, call, { key, values, given, shown, self, args, inputs }) => {
      const isNeeded = () => (typeof approval === "boolean" ? approval : approval.apply(self, args));
      // An approver's rejection still counts after a deploy has removed the option `approval`.
      const checksApproval = approval !== false || state.context.message.decisions.length > 0;
      const keyFor = (other: string) => runKey(state.context.message, effectSuffix(other, values, key));
      return performEffect(state, call, effectSuffix(name, values, key), {
        policy,
        lookup: typeof inDoubt === "function" ? () => inDoubt.apply(self, args) : undefined,
        approval: checksApproval ? { isNeeded, values: given, shown, self, inputs, source: String(fn) } : undefined,
        arguments: key === undefined ? "" : looseFingerprint(values),
        keyDefinition: keySourceDigest + shapeOf(key),
        keyFor: key === undefined ? undefined : keyFor,
        digests: digestArguments(values, self),
        hasJobScope: options.scope === "job",
      });
    },
  );
  if (keySourceDigest) addDefinition(`${keySourceDigest}/${name}`);
  return wrapped;
}

interface Invocation<A, This> {
  self: This;
  args: A;
  /** The arguments that the function can see. */
  given: unknown[];
  /** Those arguments in the form that identifies the call, unless it has a key. */
  values: unknown[];
  /** The exact arguments, for an approver to read. */
  shown: unknown;
  /** `shown` without the secret parameters. */
  masked: unknown;
  key: unknown;
  inputs: CallInputs;
  /** Computes `values` from the present content of the arguments. */
  readValues(): unknown[];
}

/** What is known about a wrapped function before any call. */
interface Definition<A extends unknown[], T, This> {
  kind: "step" | "effect";
  name: string;
  /** For messages, such as `step "draft"`. */
  label: string;
  fn: (this: This, ...args: A) => T;
  source: string;
  /** Set if the function has the option `key`. */
  keyOf: ((self: This, args: A) => unknown) | undefined;
  /** How many arguments the function can see, or undefined for all. */
  visibleCount: number | undefined;
  secretPositions: Set<number>;
  callable: Callable;
  method: OlderMethod;
}

/** Checks the arguments of `step` or `effect`, and reads the function's source. */
function define<A extends unknown[], T, This>(
  kind: "step" | "effect",
  name: string,
  fn: (this: This, ...args: A) => T,
  options: KeyOptions<A, This>,
): Definition<A, T, This> {
  checkFunction(fn, `${kind}(name, fn)`);
  checkName(name, `${kind}(name, fn)`);
  const label = `${kind} ${quoted(name)}`;
  if (fn.constructor.name.includes("Generator")) {
    throw invalid("fn", `${label} is a generator, whose work starts after it has returned. Return an array instead`);
  }
  rejectInsideRun(label);
  const keyOf = keyFunction(label, options.key);
  // `map` and agent frameworks pass further arguments. Those that the function cannot see do not identify a call.
  const source = Function.prototype.toString.call(fn);
  const hasFixedParameters = FIXED_PARAMETERS.test(source) && !/\barguments\b|\[native code]/.test(source);
  const visibleCount = hasFixedParameters ? fn.length : undefined;
  const secretPositions = findSecretParameters(source);
  const callable = defineInputs(label, fn, options);
  const method = new OlderMethod(name, fn);
  return { kind, name, label, fn, source, keyOf, visibleCount, secretPositions, callable, method };
}

/** Throws inside a run, where a function may capture data that no replay can compare. */
function rejectInsideRun(label: string): void {
  const context = currentRun.getStore()?.context;
  if (!context || !activeRuns.has(context) || LOADING.test(String(new Error().stack))) return;
  const error = invalid(
    "fn",
    `${label} is defined inside a run, so it may capture data, and a replay could give it the result for other data. ` +
      "Define it at the top of a module, and pass that data as arguments. " +
      "In place of a class field, wrap a `function` that uses `this` once, and assign it to the class's prototype. " +
      "If a bundler loads its module lazily, import that module before the agent starts",
  );
  attach(context).reject(Symbol(), error); // The attempt fails even if the handler catches this.
  throw error;
}

/** Checks the option `varies`. A minifier may have renamed a parameter, so an unknown name is no error. */
function defineInputs(
  label: string,
  fn: object,
  { key, varies: given }: { key?: unknown; varies?: unknown },
): Callable {
  const varies = readVaries(given, `inputs of ${label}, such as "text" or ["text", "this.worker"]`);
  const identifies = (name: string, variables: string[]) =>
    key === undefined
      ? !["this", "captured", ...variables].includes(name.replace(/\..*/, ""))
      : [key].flat().includes(name);
  const advise = (name: string, variables: string[]) =>
    identifies(name, variables) ? "" : adviseVaries([name], varies);
  const callable = new Callable(fn, `${label} was not called`, varies, advise);
  const fixed = varies.find((each) => identifies(each, callable.variables));
  if (fixed)
    throw invalid("varies", `${fixed} identifies a call of ${label}, so it cannot vary. Pass a key without it`);
  return callable;
}

/** Returns the function that the user calls. In a run, it describes each call and passes it to `perform`. */
function wrap<A extends unknown[], T, This>(
  definition: Definition<A, T, This>,
  perform: (state: RunState, call: Call<Awaited<T>>, invocation: Invocation<A, This>) => Promise<Awaited<T>>,
): (this: This, ...args: A) => Promise<Awaited<T>> {
  const { kind, name, fn } = definition;
  // This is not an async function, because that would hide whether the caller awaits the call.
  function wrapped(this: This, ...args: A): Promise<Awaited<T>> {
    const state = currentDurableRun()?.state;
    if (!state) return callOutsideRun(definition, this, args);
    const start = async (): Promise<Awaited<T>> => {
      const invocation = identify(state, definition, this, args);
      return perform(state, buildCall(state, definition, invocation), invocation);
    };
    return state.calls.start(`${kind}(${name})`, start, kind);
  }
  wrappers.set(wrapped, definition.method.source);
  return Object.defineProperties(resource(wrapped), { name: { value: fn.name || name }, length: { value: fn.length } });
}

/** Rejects an effect. Calls a step's function without storing its result. */
async function callOutsideRun<A extends unknown[], T, This>(
  { kind, label, fn }: Definition<A, T, This>,
  self: This,
  args: A,
): Promise<Awaited<T>> {
  const remedy = "Call it from a job's handler. A callback that another task calls needs AsyncResource.bind";
  if (kind === "effect") {
    throw new TenureError(`${label} was called outside a run, so nothing would keep it from repeating. ${remedy}`, {
      reason: "NO_RUN",
    });
  }
  // While a handler runs, this is likely one of its callbacks that has lost the async context.
  const active = [...activeRuns].find((each) => each.valid);
  if (active) warnOnce(active.log, label, `${label} was called outside a run, so its result is not stored. ${remedy}`);
  return await fn.apply(self, args);
}

/** Reads a call's arguments and its key. Throws if they cannot identify the call in another attempt. */
function identify<A extends unknown[], T, This>(
  state: RunState,
  { label, keyOf, visibleCount, secretPositions, callable, method }: Definition<A, T, This>,
  self: This,
  args: A,
): Invocation<A, This> {
  const { values: given, shown, masked } = readArguments(args.slice(0, visibleCount), secretPositions);
  const { reading } = state;
  const call = { callable, method, self, args: args.slice(0, given.length), hasKey: keyOf !== undefined };
  const inputs = state.readInputs(() => new CallInputs(reading, call));
  try {
    const key = keyOf?.(self, args);
    if (keyOf) checkIdentity(key, `change the key of ${label}`, "key");
    // The content of a blob is not known yet.
    else if (inputs.hasBlobs) checkIdentity(given, `pass { key } to identify the calls of ${label}`, "arguments");
    const values = keyOf ? given : [identifyData(given, reading)].flat();
    const isPlain = values.every((each, at) => each === given[at]);
    const readValues = () => (isPlain ? given : [identifyData(given, { ...reading, isLenient: true })].flat());
    return { self, args, given, values, shown, masked, key, inputs, readValues };
  } catch (error) {
    state.reject(Symbol(), error); // The attempt fails even if the handler catches this.
    throw error;
  }
}

/** Describes one call for the replay engine. */
function buildCall<A extends unknown[], T, This>(
  state: RunState,
  { kind, name, label, fn, source, keyOf }: Definition<A, T, This>,
  { self, args, masked, key, inputs, readValues }: Invocation<A, This>,
): Call<Awaited<T>> {
  const description = describeCall(name, masked, key);
  const readIdentity = () => `${name}/${looseFingerprint(keyOf ? [keyOf(self, args)] : readValues())}`;
  const guard = new IdentityGuard(state, label, readIdentity);
  guard.rejectIfLeftByEffect();
  const invoke = () => fn.apply(self, args);
  const site = captureSite(state.context.message.mayHaveSteps || state.unfinished.size > 0);
  return {
    name,
    description,
    shown: { input: masked, site },
    keepsError: () => true,
    inputs,
    // Steps are numbered, so with a key it is harmless if several closures or objects make the same call.
    callee: kind === "step" && keyOf ? { fn: source } : { fn, self },
    work: () => (kind === "step" ? guard.runStep(invoke) : guard.runEffect(invoke)),
    check: () => guard.rejectIfChanged(),
  };
}

/** Returns the `values`, `shown` and `masked` of an `Invocation`. */
function readArguments(args: unknown[], secretPositions: Set<number>) {
  // A trailing `undefined` counts as an argument that was left out.
  const lastGiven = args.findLastIndex((each) => each !== undefined);
  const values = args.slice(0, lastGiven + 1).map(standIn);
  const maskedValues = values.map((each, index) => (secretPositions.has(index) ? MASK : each));
  // People see a single argument without brackets, and never a framework's context.
  const forPeople = (all: unknown[]): unknown => {
    const listed = all.filter((_, index) => !toolContexts.has(args[index] as object));
    return listed.length === 1 ? listed[0] : listed;
  };
  return { values, shown: forPeople(values), masked: forPeople(maskedValues) };
}

/** Returns the value that stands for an argument in the identity of a call. */
function standIn(argument: unknown): unknown {
  if (isRun(argument) || argument instanceof AbortSignal) return RUN;
  if (isPlainObject(argument) && isResource(argument)) return RESOURCE;
  return toolContexts.has(argument as object) ? { $loop: toolContexts.get(argument as object) } : argument;
}

/** Checks the option `key`, and returns a function that computes a call's key. Without the option, returns none. */
function keyFunction<A extends unknown[], This>(label: string, key: KeyOptions<A, This>["key"]) {
  if (key === undefined) return undefined;
  const names = [key].flat();
  const namesProperties = names.length > 0 && names.every((each) => typeof each === "string");
  if (typeof key !== "function" && !namesProperties) {
    throw invalid("key", `the key of ${label} must be a function, or the names of properties, not ${typeName(key)}`);
  }
  return (self: This, args: A): unknown => {
    const parts = typeof key === "function" ? [key.apply(self, args)] : names.map((each) => Object(args[0])[each]);
    // A single part is the key itself. Among several, null counts as a value, but a missing property does not.
    if (parts.length === 1 && parts[0] != null) return parts[0];
    if (parts.length > 1 && !parts.includes(undefined)) return parts;
    const remedy = "Pass a function that returns a value, or name properties that the first argument has";
    throw invalid("key", `the key of ${label} has no value in this call. ${remedy}`);
  };
}

/** Identifies the properties of a key's value, so that a deploy which adds one changes the key's definition. */
function shapeOf(key: unknown): string {
  const shape = [key]
    .flat()
    .filter(isPlainObject)
    .map((part) => Object.keys(part).sort());
  return shape.length ? `.${fingerprint(shape).toString("hex", 0, 4)}` : "";
}

/**
 * Rejects a call whose identifying arguments are changed in place. A wrapped function starts later than its call and
 * sees the live objects, so its result could otherwise be stored under the identity of other work.
 */
class IdentityGuard {
  readonly #identityAtCall: string;

  constructor(
    private readonly state: RunState,
    private readonly label: string,
    /** Computes the call's identity from the present content of its arguments. */
    private readonly readIdentity: () => string,
  ) {
    this.#identityAtCall = readIdentity();
  }

  /** Throws if an earlier effect has changed its own arguments into those of this call. */
  rejectIfLeftByEffect(): void {
    if (!this.state.mutated.has(this.#identityAtCall)) return;
    this.#reject("an earlier call has changed them to these, so it may be the same call");
  }

  rejectIfChanged(): void {
    if (this.readIdentity() !== this.#identityAtCall) this.#reject("have changed since the call");
  }

  async runStep<T>(invoke: () => T): Promise<Awaited<T>> {
    this.rejectIfChanged();
    return await invoke();
  }

  /** An effect is checked before this (durable/effects.ts), because an error here would leave it in doubt. */
  async runEffect<T>(invoke: () => T): Promise<Awaited<T>> {
    try {
      return await invoke();
    } finally {
      this.#noteMutation();
    }
  }

  /** Remembers an identity that the effect has changed. A second call with the same objects would look like new work. */
  #noteMutation(): void {
    try {
      if (this.readIdentity() !== this.#identityAtCall) this.state.mutated.add(this.readIdentity());
    } catch {} // The function has removed the property that is its key.
  }

  #reject(how: string): never {
    const problem = `${this.label} was not called, because its arguments identify it and ${how}`;
    const error = invalid("key", `${problem}. Pass a copy, or a key that does not change`);
    this.state.reject(Symbol(), error);
    throw error;
  }
}
