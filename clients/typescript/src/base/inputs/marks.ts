/** The marks that say whether the instances of a class are compared when they are a call's inputs. See api/decorators.ts. */

import { invalid, wrongValue } from "../arguments.js";
import { isKnownClient } from "./known-clients.js";

type Mark = "data" | "resource";
type HiddenState = "private" | "native" | "";

/** Matches a class with #fields, also after a compiler has replaced them. */
const PRIVATE_FIELDS = /\.#[\w$]+(?![\w$(])|\s#[\w$]+\s*=|_(?:classPrivateField|private|class_private_field_)[Gg]et/;
/** The base classes whose content the walk reads, or that have none. */
const TRANSPARENT = /^(Object|Array|Set|Map|Error|EventTarget)$/;

/** The marks of prototypes, and of single objects. */
const marks = new WeakMap<object, Mark>();
const hiddenStates = new WeakMap<object, HiddenState>();

export function data<T extends object>(target: T): T {
  const prototype = findPrototype(target);
  if (!prototype) throw wrongValue("the argument of data", "a class", typeof target);
  if (!canBeData(prototype)) {
    const problem = `${prototype.constructor.name} has #private fields or native state, which nothing else can read`;
    throw invalid("target", `${problem}. Give it its own toJSON method that returns them`);
  }
  marks.set(prototype, "data");
  return target;
}

export function resource<T extends object>(target: T): T {
  if (Object(target) !== target) throw wrongValue("the argument of resource", "a class or an object", typeof target);
  marks.set(target, "resource");
  marks.set(findPrototype(target) ?? target, "resource");
  return target;
}

function findPrototype(target: unknown): object | undefined {
  return typeof target === "function" ? target.prototype : undefined;
}

/** Returns the mark of an object, or else that of the nearest of its classes. */
export function findMark(value: object): Mark | undefined {
  for (let each: object | null = value; each; each = Object.getPrototypeOf(each)) {
    const mark = marks.get(each);
    if (mark) return mark;
    if (each !== value && isKnownClient(value, each.constructor?.name)) return "resource";
  }
  return undefined;
}

export const isResource = (value: unknown): boolean =>
  Object(value) === value && findMark(value as object) === "resource";

/** Returns whether the walk can read all the state of the instances. No `toJSON` can return a subclass's #fields. */
export function canBeData(prototype: object | null): boolean {
  if (!prototype || Object.hasOwn(prototype, "toJSON")) return true;
  return !findOwnHiddenState(prototype) && canBeData(Object.getPrototypeOf(prototype));
}

/** Returns the kind of hidden state of the nearest class that has any. */
export function findHiddenState(prototype: object | null): HiddenState {
  return prototype ? findOwnHiddenState(prototype) || findHiddenState(Object.getPrototypeOf(prototype)) : "";
}

function findOwnHiddenState(prototype: object): HiddenState {
  let kind = hiddenStates.get(prototype);
  if (kind === undefined) {
    const own = Object.hasOwn(prototype, "constructor") ? prototype.constructor : Object;
    const source = TRANSPARENT.test(own?.name) ? "" : String(own);
    kind = source.includes("[native code]") ? "native" : "";
    if (PRIVATE_FIELDS.test(source)) kind = "private";
    hiddenStates.set(prototype, kind);
  }
  return kind;
}
