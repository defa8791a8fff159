/**
 * Tells which fields of `this` belong to the process, and not to the work.
 *
 * No step or effect is defined inside a run, so the `this` of an arrow function or a bound one is older than the run.
 * If the process has wrapped that function only once, its object is a *service*: it cannot be one of several customers,
 * unless the handler assigns the customer to a field. Of any other object, nothing shows that, so all fields count.
 */

import type { Site } from "../../base/stacks.js";
import { mayAssign } from "../journal/handling.js";

const ASSIGNED = /(?<=\.)[\w$]+(?=(?:\.[\w$]+)*\s*=(?!=))/g;
const ARROW = /^(?:async\s*)?(?:[\w$]+\s*=>|\()/;
const BOUND = "bound ";
/** Such code may read any field. */
const HIDDEN_USE = /this\b(?!\??\.[#\w$])|this\.#[\w$]+\(|\bsuper\b|\[native code]/;

/** The source behind each function that `step` and `effect` have returned. An adapter does not wrap those again. */
export const wrappers = new WeakMap<object, string>();
/** How often each function was wrapped, by its name and its source. */
const counts = new Map<string, number>();

/** The function of a step or an effect. */
export class Method {
  /** A bound function has no source, and stands for a call of its method. */
  readonly source: string;
  readonly #id: string;
  readonly #keepsThis: boolean;

  constructor(name: string, fn: (...args: never) => unknown) {
    const isBound = fn.name.startsWith(BOUND);
    this.source = isBound ? `this.${fn.name.slice(BOUND.length)}()` : Function.prototype.toString.call(fn);
    this.#keepsThis = isBound || ARROW.test(this.source);
    this.#id = `${name} ${this.source}`;
    counts.set(this.#id, (counts.get(this.#id) ?? 0) + 1);
  }

  get #hasService(): boolean {
    return this.#keepsThis && counts.get(this.#id) === 1;
  }

  /** Returns false for a service's field that neither the function names, nor any method that it calls. */
  dependsOn(self: object, field: string): boolean {
    if (!this.#hasService) return true;
    const methods = listMethods(self);
    const reached = new Set([this.source]);
    // This loop also visits the sources that it adds.
    for (const source of reached) {
      const words = new Set(source.match(/[\w$]+/g));
      if (words.has(field) || HIDDEN_USE.test(source)) return true;
      for (const [name, each] of methods) if (words.has(name)) reached.add(each);
    }
    return false;
  }

  /** Returns true for a service's field that lasts from run to run, because neither a method nor the caller assigns it. */
  isTally(self: object, field: string, site: Site | undefined): boolean {
    if (!this.#hasService || mayAssign(site, field)) return false;
    return !listMethods(self).some(([, source]) => source.match(ASSIGNED)?.includes(field));
  }
}

/** Returns the names and sources of an object's methods, getters and setters. */
function listMethods(self: object): [name: string, source: string][] {
  const methods: [string, string][] = [];
  for (let each: object | null = self; each && each !== Object.prototype; each = Object.getPrototypeOf(each)) {
    for (const [name, { value, get, set }] of Object.entries(Object.getOwnPropertyDescriptors(each))) {
      const functions = name === "constructor" ? [] : [value, get, set].filter((it) => typeof it === "function");
      for (const fn of functions) methods.push([name, wrappers.get(fn) ?? Function.prototype.toString.call(fn)]);
    }
  }
  return methods;
}
