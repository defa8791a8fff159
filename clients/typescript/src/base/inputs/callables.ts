/** Lists the inputs of a wrapped function: its `this`, its arguments and the variables that it has captured. */

import { isSubject } from "../codec/instances.js";
import { isPlainObject } from "../codec/json.js";
import { listParameters } from "../codec/secrets.js";
import { Closure, readClosure, sourceOf } from "./closures.js";
import { Inputs, type Options, type Root } from "./inputs.js";
import { isResource } from "./marks.js";
import { SKIPPED } from "./walk.js";

export const THIS = "this";
export const CAPTURED = "captured";

export class Callable {
  /** For a bound function, the source of its target. */
  readonly source: string;
  /** A destructured parameter has a blank name. */
  readonly parameters: string[];
  readonly variables: string[];
  readonly #options: Options;
  readonly #boundThis: unknown;
  readonly #captured: Root;
  readonly #error: unknown;

  /** Copies the captured variables now. With their later values, a counter or a log would differ in every replay. */
  constructor(
    fn: object,
    failure: string,
    varies: readonly string[],
    advise: (name: string, variables: string[]) => string,
  ) {
    const { variables = [], target } = readClosure(fn) ?? {};
    this.source = sourceOf(target ?? fn);
    this.parameters = listParameters(sourceOf(fn)).map((each) => (/^\s*[\w$]+\s*$/.test(each) ? each.trim() : ""));
    this.#boundThis = target && variables[0]?.[1];
    // A parameter hides a variable of its name.
    const own = variables.slice(target ? 1 : 0).filter(([name]) => !this.parameters.includes(name));
    this.variables = own.map(([name]) => name);
    this.#options = { failure, varies, advise: (name) => advise(name, this.variables) };
    this.#captured = { id: CAPTURED, names: [CAPTURED], value: SKIPPED, hasBareFields: true, isOptional: true };
    if (isResource(fn)) return;
    try {
      const inputs = new Inputs([{ ...this.#captured, value: new Closure(own) }], this.#options);
      this.#captured.value = inputs.find(CAPTURED) ?? SKIPPED;
    } catch (error) {
      this.#error = error;
    }
  }

  /** Returns the object that a call acts on. */
  findSubject(self: unknown): object | undefined {
    return [this.#boundThis, self].find(isSubject);
  }

  /** Returns the inputs of a call. Throws if one of them is unsupported. */
  read(self: unknown, args: readonly unknown[], options: Partial<Options> = {}): Inputs {
    if (this.#error) throw this.#error;
    // An argument that is left out has a root too, because the stored call may have had it.
    const positions = Array.from({ length: Math.max(args.length + 1, this.parameters.length) }, (_, at): Root => {
      const names = [this.parameters[at] ?? "", String(at)].filter(Boolean);
      return { id: String(at), names, value: args[at], hasBareFields: at === 0 && isPlainObject(args[0]) };
    });
    // `this` comes first, so that its varying fields are also left out where an argument refers to it.
    const roots = [{ id: THIS, names: [THIS], value: this.findSubject(self) }, ...positions, this.#captured];
    return new Inputs(roots, { ...this.#options, ...options });
  }
}
