/**
 * Answers whether a call has the same inputs as a stored one, for steps, effects, approvals, loops and `idempotent`.
 *
 * A *root* is an argument, `this`, a loop's context or the variables of a function. Each field of an object is an input
 * of its own, with a name such as "this.customer.id". The stored form has an *item* of 14 hex digits for each input: 6
 * for its path, and 8 for its value. An object whose fields have items has a second one for its class and their number.
 * The first item marks the format, and digests all the roots.
 */

import { invalid, wrongValue } from "../arguments.js";
import { isPlainObject, typeName } from "../codec/json.js";
import { callId, checkIdentity, shortHash } from "../codec/keys.js";
import { canBeData } from "./marks.js";
import { FIELD_NAME, listInside, Part, type Reading, readBlobs, SKIPPED, Unsupported, Walk } from "./walk.js";

export const ID_DIGITS = 6;
export const VALUE_DIGITS = 8;
/** An object whose fields do not fit is one input. */
const ITEMS_MAX = 64;
/** The Python client has another marker, because its digests differ. */
const MARKER = callId("inputs 2 typescript").slice(0, ID_DIGITS);

const UNREADABLE = new Part("unreadable");

export interface Root {
  /** Unlike the name of a parameter, no minifier changes it. */
  id: string;
  /** For `varies`. People see the first. */
  names: string[];
  value: unknown;
  /** True if the names of its fields need no prefix. */
  hasBareFields?: boolean;
  /** True if it is compared only with a record that has it. */
  isOptional?: boolean;
}

export interface Options extends Reading {
  /** Starts the error about an unsupported input, as in `step "draft" was not called`. */
  failure: string;
  varies: readonly string[];
  /** Returns another remedy for an unsupported input than a mark, or "". */
  advise(name: string): string;
}

export interface Input {
  /** The id of its root, and the names of fields. */
  readonly path: readonly string[];
  readonly name: string;
  readonly part: Part;
  readonly root: Root;
}

export class Inputs {
  readonly #roots: Input[];
  readonly #walk: Walk;
  #digest: string | undefined;

  /** Copies the roots. Throws `InvalidArgument` if one has a value that is neither data nor a resource. */
  constructor(
    private readonly given: readonly Root[],
    readonly options: Options,
  ) {
    this.#walk = new Walk(options);
    this.#roots = given.map((root) => ({ path: [root.id], name: String(root.names[0]), part: this.#read(root), root }));
  }

  /** Returns the inputs that the same objects have now. */
  readAgain(options: Partial<Options> = {}): Inputs {
    return new Inputs(this.given, { ...this.options, ...options });
  }

  /** True if the digests lack the content of blobs, until `withBlobs`. */
  get hasBlobs(): boolean {
    return this.#walk.blobs.size > 0;
  }

  async withBlobs(): Promise<Inputs> {
    await readBlobs(this.#walk.blobs);
    return this.readAgain();
  }

  get isPartial(): boolean {
    return this.#walk.isPartial || this.#roots.some(({ part }) => part === UNREADABLE);
  }

  /** The digest of all the roots. */
  get digest(): string {
    this.#digest ??= shortHash(
      this.#roots
        .filter(counts)
        .map(({ root, part }) => `${root.id}:${part.text}`)
        .join(),
    );
    return this.#digest;
  }

  get isEmpty(): boolean {
    return !this.#roots.some(counts);
  }

  /** Returns the copy of a root, unless it is absent or does not count. */
  find(id: string): Part | undefined {
    return this.#roots.find((each) => each.root.id === id && counts(each))?.part;
  }

  /** Returns the stored form, with the outer fields first. */
  write(itemsMax = ITEMS_MAX): string {
    const inputs = this.#roots.filter(counts);
    let items = MARKER + this.digest.slice(0, VALUE_DIGITS);
    let left = itemsMax - inputs.length;
    // This loop also visits the fields that it appends.
    for (const input of inputs) {
      items += writeItem(input);
      const { fields } = input.part.content;
      if (!fields || fields.size >= left || ![...fields.keys()].every((each) => FIELD_NAME.test(each))) continue;
      left -= fields.size + 1;
      items += writeShape(input, fields.size);
      inputs.push(...listFields(input));
    }
    return items;
  }

  /** Returns the names of the inputs that differ from the stored ones, and from those `after` the call. */
  listOther(stored: string, after = ""): string[] {
    return [...new Set(this.findOther(stored, after).map((each) => each.name))];
  }

  findOther(stored: string, after = ""): Input[] {
    const other = this.compare(stored);
    if (!after || !other.length) return other;
    const otherAfter = this.compare(after);
    return other.filter(({ path }) => otherAfter.some((each) => overlaps(each.path, path)));
  }

  /** Returns the inputs that differ from the stored ones. An object stands for a field that it no longer has. */
  compare(stored: string): Input[] {
    if (stored.startsWith(MARKER + this.digest.slice(0, VALUE_DIGITS))) return [];
    const record = readItems(stored);
    return this.#roots.flatMap((input) => {
      const isRecorded = record.has(digestPath(input.path));
      if (input.part === SKIPPED || (input.root.isOptional && !isRecorded)) return [];
      if (!counts(input)) return isRecorded ? [input] : [];
      return compareInput(input, record);
    });
  }

  /** Returns whether an input has fields, or items with fields. */
  hasFields(name: string): boolean {
    const search = (input: Input): boolean => {
      if (input.name === name) return containsFields(input.part);
      return (input.path.length === 1 || name.startsWith(`${input.name}.`)) && listFields(input).some(search);
    };
    return this.#roots.some(search);
  }

  #read({ names, value, hasBareFields, isOptional }: Root): Part {
    const { varies, failure, advise } = this.options;
    if (names.some((each) => varies.includes(each))) return SKIPPED;
    try {
      const bare = hasBareFields ? varies.filter((each) => !isLackedByCollection(value, each)) : [];
      const inside = [...names.flatMap((each) => listInside(varies, each)), ...bare];
      // The name of a tool's function says nothing about the work.
      return this.#walk.read(value, inside, isOptional && typeof value === "function" ? value.name : "");
    } catch (error) {
      if (this.options.isLenient) return UNREADABLE;
      const { route } = this.#walk;
      const fields = route.slice(
        0,
        [...route, undefined].findIndex((each) => !FIELD_NAME.test(each ?? "")),
      );
      const name = (hasBareFields && fields.length ? fields : [names[0], ...fields]).slice(0, ITEMS_MAX).join(".");
      const advice = advise(name);
      throw invalid("inputs", `${failure}, because ${explain(error, name)}${advice && `, or ${advice}`}`);
    }
  }
}

/** Returns whether stored digests have this client's format. */
export const isCurrent = (stored: string): boolean => stored.startsWith(MARKER);

/** Returns the stored items, and their ids. */
export function readItems(stored: string): Set<string> {
  return new Set((stored.match(/.{14}/g) ?? []).flatMap((each) => [each, each.slice(0, ID_DIGITS)]));
}

/** Returns whether two paths are equal, or one leads into the other. */
export function overlaps(one: readonly unknown[], other: readonly unknown[]): boolean {
  return one.every((each, at) => at >= other.length || each === other[at]);
}

/** Checks the option `varies`. `what` ends the sentence "varies must be the names of". */
export function readVaries(option: unknown, what: string): string[] {
  const names = [option ?? []].flat();
  if (names.every((each): each is string => typeof each === "string" && each !== "")) return names;
  throw wrongValue("varies", `the names of ${what}`, option);
}

function compareInput(input: Input, record: Set<string>): Input[] {
  if (record.has(writeItem(input))) return [];
  const { fields, skipped = [] } = input.part.content;
  if (!fields || !record.has(digestPath([...input.path, null]))) return [input];
  const other = listFields(input).flatMap((each) => compareInput(each, record));
  const known = [...new Set([...fields.keys(), ...skipped])].filter((it) =>
    record.has(digestPath([...input.path, it])),
  );
  return record.has(writeShape(input, known.length)) ? other : [...other, input];
}

function listFields({ path, name, part, root }: Input): Input[] {
  const prefix = root.hasBareFields && path.length === 1 ? "" : `${name}.`;
  const fields = [...(part.content.fields ?? [])];
  return fields.map(([field, each]) => ({ path: [...path, field], name: prefix + field, part: each, root }));
}

/** A name without a prefix may be that of another parameter, so it must not reach the items of a collection. */
function isLackedByCollection(value: unknown, path: string): boolean {
  const keys = isPlainObject(value) ? Reflect.ownKeys(value).map(String) : [];
  return !keys.every((each) => FIELD_NAME.test(each)) && !keys.some((each) => `${path}.`.startsWith(`${each}.`));
}

const containsFields = ({ content }: Part): boolean => Boolean(content.fields ?? content.items?.some(containsFields));
const counts = ({ part, root }: Input): boolean => part !== SKIPPED && root.value !== undefined;
const digestPath = (path: readonly unknown[]): string => callId(JSON.stringify(path)).slice(0, ID_DIGITS);
const writeItem = ({ path, part }: Input): string => digestPath(path) + shortHash(part.text).slice(0, VALUE_DIGITS);

function writeShape({ path, part }: Input, fieldCount: number): string {
  return digestPath([...path, null]) + callId(`${part.content.tag} ${fieldCount}`).slice(0, VALUE_DIGITS);
}

/** Explains an error of the walk. Its own text is left out, because that may have a value. */
function explain(error: unknown, name: string): string {
  const ifResource = "If it never says which work a call is, add resource";
  if (!(error instanceof Unsupported)) {
    const cause = error instanceof RangeError ? "it is nested too deeply" : `it has thrown ${typeName(error)}`;
    return `${name} cannot be read: ${cause}. Pass its plain data instead`;
  }
  if (typeof error.value === "function") {
    const cause = "an arrow function's `this`, a proxy and Node's permission model hide it";
    return `nothing can read what the function ${name} has captured: ${cause}. ${ifResource}(fn) for that function`;
  }
  const className = typeName(error.value);
  const prototype = Object.getPrototypeOf(error.value);
  const isRuntimeClass = !prototype || Reflect.get(globalThis, className) === prototype.constructor;
  let ifData = `add data(${className})`;
  if (isRuntimeClass) ifData = "pass its plain data instead";
  else if (!canBeData(prototype)) ifData = `return its #private fields from its own toJSON method and ${ifData}`;
  const problem = `nothing says whether to compare ${name} (${className})`;
  return `${problem}. If a replay must have the same values there, ${ifData}. ${ifResource}(${className})`;
}

/** Returns what stands for inputs in a key: plain data itself, or else the digest of its copy. */
export function identifyData(value: unknown, reading?: Reading): unknown {
  try {
    checkIdentity(value, "mark it with data() or resource()", "arguments");
    return value;
  } catch (error) {
    const walk = new Walk({ ...reading, isLenient: true });
    const { text } = walk.read(value);
    if (walk.isPartial && !reading?.isLenient) throw error;
    return { $inputs: shortHash(text) };
  }
}
