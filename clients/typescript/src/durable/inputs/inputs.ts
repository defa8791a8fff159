/**
 * Compares a call's inputs with those of its stored outcome.
 *
 * The *inputs* are the arguments, and the public data of `this`. Each field of an object is an input of its own, with a
 * name such as "this.customer.id". The fields of a first argument need no prefix, as in the option `key`.
 *
 * The stored form is that of the Python client: 14 hex digits for each input, 6 for its id and 8 for its value. An
 * input with the present time has a second item, with "~" after its id and without that time. An object whose fields
 * have items has one for their number, with "#", and an instance one for its class, with "@". An argument's id is its
 * position, which no minifier changes. For the Python client, it has a second item with its name.
 *
 * Rules
 *   * Of an instance, only the fields that both calls have are compared, so that a deploy can add one.
 *   * These may differ: what `varies` names, a time that was "now" in both attempts, a field that the call itself
 *     changes, and what belongs to the process (services.ts).
 *   * values.ts says which parts of a value count.
 */

import { digestArguments } from "../../base/codec/instances.js";
import { escapeAscii, isPlainObject, typeName } from "../../base/codec/json.js";
import { callId, shortHash } from "../../base/codec/keys.js";
import type { Site } from "../../base/stacks.js";
import { sizeOf } from "../changes/containers.js";
import type { Method } from "./services.js";
import { type Field, hasFields, listFields, type Reading, Reduced, readBlob } from "./values.js";

const ID_DIGITS = 6;
const VALUE_DIGITS = 8;
const ITEM = /.{14}/g;
/** An object whose fields do not fit is one input. */
const INPUTS_MAX = 64;
const DEPTH_MAX = 3;
/** A minifier may have chosen a shorter name, and a bundler may have added "_" or "$". */
const CLASS_NAME = /[A-Z][A-Za-z\d]{2,}/;
const THIS = "this";
/** Stands for a value that the call has changed, and that the handler may save and load again. */
const CHANGED = "-".repeat(VALUE_DIGITS);

export interface Given {
  /** The arguments and their parameters' names. There are none without a key, because they then identify the call. */
  args?: readonly unknown[];
  parameters?: readonly string[];
  self?: object | undefined;
  method?: Method;
  site?: Site;
  varies?: readonly string[];
}

interface Input {
  /** For `varies`. People see the first. */
  names: string[];
  /** The first one that a record has is compared. */
  ids: string[];
  value: unknown;
  isExact: boolean;
  /** True if it differs from a record that lacks it. */
  isNeeded: boolean;
  /** The field of `this` that it belongs to. */
  field?: string | undefined;
  /** Those of its value, with and without the present time. */
  digests: string[];
  /** That of an instance's class. */
  classDigest?: string;
  isPlain?: boolean;
  fields?: Input[];
}

export class Inputs {
  digests = "";
  readonly #roots: Input[];
  #all: Input[] = [];
  readonly #blobs = new Set<Blob>();
  /** Leaves out a reference back to `this`. */
  readonly #inner: Reading;
  readonly #varies: readonly string[];

  constructor(
    private readonly reading: Reading,
    private readonly given: Given,
  ) {
    const { args = [], parameters = [], self, varies = [] } = given;
    this.#varies = varies;
    const ignored = self ? [...reading.ignored, self] : reading.ignored;
    this.#inner = { ...reading, ignored, unreadBlobs: this.#blobs };
    this.#roots = args.map((value, at) => {
      const names = nameArgument(parameters, at);
      return { names, ids: names.toReversed(), value, isExact: true, isNeeded: value !== undefined, digests: [] };
    });
    if (self && !reading.ignored.includes(self)) {
      const owner = { names: [THIS], ids: ["self"], value: self, isExact: false, isNeeded: false, digests: [] };
      this.#roots.push(...listFields(self, { isThis: true }).map((each) => this.#describe(owner, each, each[0])));
    }
    this.#readAll();
  }

  get hasBlobs(): boolean {
    return this.#blobs.size > 0;
  }

  /** Completes `digests`. The call itself will report a file that cannot be read. */
  async readBlobs(): Promise<void> {
    await Promise.allSettled([...this.#blobs].map(readBlob));
    this.#readAll();
  }

  get hasThis(): boolean {
    return this.given.self !== undefined;
  }

  /** Returns `digests` after a call that has changed parts of its inputs. Their other parts still count. */
  digestUnchanged(): string {
    const later = new Inputs(this.reading, this.given);
    const [before, after] = [new Recorded(this.digests), new Recorded(later.digests)];
    const marks = [...this.#all, ...later.#all].flatMap(({ ids: [id = ""], digests: [whole], fields }) => {
      if (!whole || (before.has(id, whole) && after.has(id, whole))) return [];
      return writeItem(fields && before.has(id) ? `${id}#` : id, CHANGED);
    });
    return this.digests + [...new Set(marks)].join("");
  }

  /** Digests the inputs, breadth first. */
  #readAll(): void {
    const inputs = [...this.#roots];
    // This loop also visits the fields that it appends.
    for (const input of inputs) {
      try {
        this.#read(input, INPUTS_MAX - inputs.length);
      } catch {} // Looking must never fail a run.
      inputs.push(...(input.fields ?? []));
    }
    this.#all = inputs;
    this.digests = inputs.flatMap(listItems).join("");
  }

  #read(input: Input, fieldsMax: number): void {
    const { value, ids, names, field } = input;
    if (field && names.some((each) => this.#isVarying(each))) return; // It may be large.
    const { data, hasClock, hasObject } = new Reduced(value, this.#inner, input);
    if (data === undefined) return;
    input.isPlain = !hasClock && !hasObject;
    input.digests = [digestData(data)];
    if (hasClock) input.digests.push(digestData(this.#reduceWithoutClocks(input).data));
    if (!hasFields(value, this.#inner)) return;
    // A replay gives an instance without methods back as a plain object, which thus matches any class.
    const className = !isPlainObject(value) && CLASS_NAME.exec(typeName(value))?.[0];
    if (className) input.classDigest = digestData(className);
    if (String(ids[0]).split(".").length > DEPTH_MAX || sizeOf(value) > fieldsMax) return;
    const fields = listFields(value, { isExact: input.isExact && isPlainObject(value) });
    input.fields = fields.map((each) => this.#describe(input, each));
  }

  #reduceWithoutClocks({ value, isExact }: Input): Reduced {
    return new Reduced(value, this.#inner, { isExact, hidesClocks: true });
  }

  #describe(owner: Input, [name, value]: Field, field = owner.field): Input {
    const isData = isPlainObject(owner.value) && owner.names[0] !== THIS;
    const inner = (outer: string) => `${outer}.${name}`;
    const isInFirst = owner.ids[0] === "0" && isData;
    const names = [...(isInFirst ? [name] : []), ...owner.names.map(inner)];
    const ids = [inner(String(owner.ids[0])), ...(isInFirst ? [name] : [])];
    return { names, ids, value, isExact: owner.isExact && isData, isNeeded: isData, field, digests: [] };
  }

  /** Returns the inputs that differ from the `recorded` digests, and may not. */
  listOther(recorded: string): string[] {
    if (!recorded || recorded === this.digests) return [];
    const old = new Recorded(recorded);
    const counts = ({ field }: Input) => field === undefined || this.#dependsOn(field);
    const other = this.#roots.flatMap((each) => (counts(each) ? this.#compare(each, old) : []));
    for (const input of this.#all) {
      const { classDigest, names, ids } = input;
      const isOther = classDigest && old.has(`${ids[0]}@`) && !old.has(`${ids[0]}@`, classDigest);
      if (isOther && counts(input) && !names.some((each) => this.#isVarying(each))) other.push(showName(names));
    }
    const { args, parameters = [] } = this.given;
    // These arguments are now left out.
    for (let at = args?.length ?? 0; args && old.has(String(at)); at++) {
      const names = nameArgument(parameters, at);
      if (!names.some((each) => this.#isVarying(each))) other.push(showName(names));
    }
    return [...new Set(other)];
  }

  /** Returns whether `varies` excuses all the arguments in which another call of this attempt differs. */
  differsOnlyAsAllowed(digests: string): boolean {
    return this.#varies.length > 0 && this.listOther(digests).every((each) => isWithin(each, THIS));
  }

  #compare(input: Input, old: Recorded): string[] {
    const { names, ids, fields } = input;
    const [whole, timeless] = input.digests;
    const id = ids.find((each) => old.has(each));
    if (!whole || names.some((each) => this.#isVarying(each))) return [];
    if (!id) {
      // In Python, the fields of the first argument are parameters.
      if (ids[0] === "0" && fields?.length) return fields.flatMap((each) => this.#compare(each, old));
      return input.isNeeded ? [showName(names)] : [];
    }
    if (old.has(id, whole) || (timeless && old.has(`${id}~`, timeless))) return [];
    if (!fields || !old.has(`${id}#`)) return [showName(names)];
    const other = fields.flatMap((each) => this.#compare(each, old));
    return !other.length && this.#lacksField(input, old) ? [showName(names)] : other;
  }

  /** Returns whether plain data had a field that is now left out and does not vary, or an instance had only such. */
  #lacksField({ names, ids: [id], value, fields = [] }: Input, old: Recorded): boolean {
    if (!isPlainObject(value)) return !fields.some((each) => old.has(String(each.ids[0])));
    const prefixes = [...names.map((each) => `${each}.`), ...(id === "0" ? [""] : [])];
    const varying = prefixes.flatMap((prefix) =>
      this.#varies.filter((each) => each.startsWith(prefix)).map((each) => each.slice(prefix.length)),
    );
    const excused = varying.filter((each) => !each.includes(".")).map((each) => `${id}.${each}`);
    const known = new Set([...fields.map((each) => String(each.ids[0])), ...excused]);
    return !old.has(`${id}#`, digestData([...known].filter((each) => old.has(each)).length));
  }

  /** Compares the plain arguments with `Placement.arguments`, for a record that has no digests by name. */
  listOtherArguments(recorded: string): string[] {
    const { args } = this.given;
    if (!recorded || !args) return [];
    // The last digest does not say which part of `this` has changed.
    const [old = [], present = []] = [recorded, digestArguments([...args], undefined)].map((each) =>
      each.split(".").slice(0, -1),
    );
    const isListedByFields = args.length === 1 && isPlainObject(args[0]);
    const inputs = isListedByFields ? (this.#roots[0]?.fields ?? []) : this.#roots;
    const other = inputs.slice(0, present.length).filter((each, at) => each.isPlain && old[at] !== present[at]);
    return other.filter(({ names }) => !names.some((each) => this.#hasVarying(each))).map((it) => showName(it.names));
  }

  /** Returns the fields of `this` that have instances, which an approver has to see besides the plain data. */
  describeInstances(): Record<string, unknown> {
    const fields = this.#roots.flatMap((each) => {
      const { field, isPlain, digests } = each;
      if (!field || isPlain || !digests.length) return [];
      const { data, hasOwnObject } = this.#reduceWithoutClocks(each);
      return hasOwnObject && this.#dependsOn(field) ? [[field, data]] : [];
    });
    return Object.fromEntries(fields);
  }

  /** Returns whether a replay may lack the call's change to a field of `this`. */
  mayLose(field: string): boolean {
    const { self, method, site } = this.given;
    return this.#hasVarying(`${THIS}.${field}`) || Boolean(self && method?.isTally(self, field, site));
  }

  /** Returns whether any part of an input varies. This is for a stored form that does not tell its parts apart. */
  #hasVarying(name: string): boolean {
    return this.#isVarying(name) || this.#varies.some((each) => isWithin(each, name));
  }

  #isVarying(name: string): boolean {
    return this.#varies.some((each) => isWithin(name, each));
  }

  #dependsOn(field: string): boolean {
    const { self, method } = this.given;
    return !self || !method || method.dependsOn(self, field);
  }
}

const isWithin = (name: string, outer: string): boolean => `${name}.`.startsWith(`${outer}.`);
const showName = ([name = ""]: string[]): string => name;
const nameArgument = (parameters: readonly string[], at: number) => [parameters[at] ?? "", `${at}`].filter(Boolean);

function listItems({ ids, digests: [whole, timeless], fields, classDigest }: Input): string[] {
  if (!whole) return [];
  const items = ids.map((each) => writeItem(each, whole));
  if (timeless) items.push(...ids.map((each) => writeItem(`${each}~`, timeless)));
  if (classDigest) items.push(writeItem(`${ids[0]}@`, classDigest));
  if (fields) items.push(writeItem(`${ids[0]}#`, digestData(fields.filter((each) => each.digests.length).length)));
  return items;
}

/** The stored digests of a call. */
class Recorded {
  readonly #known: Set<string>;

  constructor(digests: string) {
    this.#known = new Set([...(digests.match(ITEM) ?? [])].flatMap((each) => [each, each.slice(0, ID_DIGITS)]));
  }

  /** Returns whether it has an item with this id, and with this value if one is given. */
  has(id: string, digest = ""): boolean {
    return this.#known.has(writeItem(id, digest)) || this.#known.has(writeItem(id, CHANGED));
  }
}

const writeItem = (id: string, digest: string): string => digestId(id) + digest;
const digestData = (data: unknown): string => shortHash(escapeAscii(JSON.stringify(data))).slice(0, VALUE_DIGITS);

/** TypeScript's `orderId` is Python's `order_id`. */
function digestId(id: string): string {
  const inPython = id.replace(/(?<=[a-z\d])[A-Z]/g, (letter) => `_${letter.toLowerCase()}`);
  return callId(escapeAscii(JSON.stringify(inPython))).slice(0, ID_DIGITS);
}
