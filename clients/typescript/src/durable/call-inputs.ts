/** The inputs of one call of a step or an effect: their stored forms, and what the call has changed in them. */

import { digestArguments } from "../base/codec/instances.js";
import { isPlainObject } from "../base/codec/json.js";
import { readPart } from "../base/containers.js";
import { CAPTURED, type Callable, THIS } from "../base/inputs/callables.js";
import { type Inputs, isCurrent, overlaps } from "../base/inputs/inputs.js";
import { digestValue, OlderInputs, type OlderMethod, type OlderReading } from "../base/inputs/older-digests.js";
import type { Part } from "../base/inputs/walk.js";
import { followPath } from "./changes/fields.js";
import type { Changes, Omission } from "./changes/patches.js";
import { Snapshot } from "./changes/snapshots.js";

/** The most that an effect's record takes. */
const PLACED_BYTES_MAX = 2_048;

interface Given {
  callable: Callable;
  method: OlderMethod;
  self: unknown;
  args: readonly unknown[];
  hasKey: boolean;
}

export class CallInputs {
  /** The objects whose indexes start the paths of omissions: any `this`, and then the arguments. */
  readonly objects: readonly unknown[];
  readonly subject: object | undefined;
  /** The stored form, followed by that of older releases. It is "" if the call's key says all. */
  digests = "";
  #inputs: Inputs;
  #older: OlderInputs | undefined;

  /** Throws if an input is unsupported. */
  constructor(
    readonly reading: OlderReading,
    private readonly given: Given,
  ) {
    const { callable, self, args } = given;
    this.subject = callable.findSubject(self);
    this.objects = this.subject ? [this.subject, ...args] : args;
    this.#inputs = callable.read(self, args, { isIgnored: reading.isIgnored });
    this.#write();
  }

  get varies(): readonly string[] {
    return this.#inputs.options.varies;
  }

  get hasBlobs(): boolean {
    return this.#inputs.hasBlobs;
  }

  hasFields(name: string): boolean {
    return this.#inputs.hasFields(name);
  }

  async readBlobs(): Promise<void> {
    this.#inputs = await this.#inputs.withBlobs();
    this.#write();
  }

  /** The digests for an effect's record. All of them are stored beside its result if they differ. */
  get placed(): string {
    return this.digests.length <= PLACED_BYTES_MAX ? this.digests : this.#inputs.write().slice(0, PLACED_BYTES_MAX);
  }

  get older(): OlderInputs {
    const { callable, method, self, args, hasKey } = this.given;
    const given = { args: hasKey ? args : undefined, parameters: callable.parameters, method, varies: this.varies };
    this.#older ??= new OlderInputs(this.reading, { ...given, self: this.subject === self ? this.subject : undefined });
    return this.#older;
  }

  #write(): void {
    this.#older = undefined;
    const isNeeded = this.given.hasKey || this.#inputs.find(THIS) || this.#inputs.find(CAPTURED);
    if (isNeeded) this.digests = this.#inputs.write() + this.older.digests;
  }

  /** Returns the present copies of `this` and of the captured variables, which an approval covers. */
  readForApprover(): Record<string, Part> {
    const inputs = this.#inputs.readAgain();
    return Object.fromEntries([THIS, CAPTURED].map((id) => [id, inputs.find(id)]).filter(([, part]) => part));
  }

  /** Returns whether another object has the same data as `this`. */
  isCopyOfThis(other: unknown): boolean {
    const own = this.#inputs.find(THIS);
    const options = { isIgnored: this.reading.isIgnored, isLenient: true };
    return own !== undefined && own.text === this.given.callable.read(other, [], options).find(THIS)?.text;
  }

  /** Returns the inputs that differ from those of a stored outcome, or else from those of an effect's record. */
  listOther({ inputs, after }: Partial<Changes>, placement?: { inputs: string; arguments: string }): string[] {
    const stored = inputs || placement?.inputs;
    if (!stored) return this.given.hasKey ? this.older.listOtherArguments(placement?.arguments ?? "") : [];
    return isCurrent(stored) ? this.#inputs.listOther(stored, after) : this.older.listOther(stored);
  }

  /** Returns the arguments in which this call without a key differs from the one that has these digests. */
  listOtherArguments(recorded: string): string[] {
    const { args, callable } = this.given;
    const [first] = args;
    const given = args.length === 1 && isPlainObject(first) ? Object.entries(first) : undefined;
    const fields = given?.flatMap(([name, each]) => (each === undefined ? [] : name)).sort();
    const old = recorded.split(".");
    const own = digestArguments([...args], undefined)
      .split(".")
      .slice(0, -1);
    return own.flatMap((each, at) =>
      each === old[at] ? [] : (fields ?? callable.parameters)[at] || `argument ${at + 1}`,
    );
  }

  /** Returns whether `varies` excuses all the arguments in which another call of this attempt differs. */
  differsOnlyAsAllowed(digests: string): boolean {
    return this.varies.length > 0 && this.#inputs.compare(digests).every(({ root }) => root.id === THIS);
  }

  /**
   * Reads the inputs again after the call. If they differ, returns the changes to store. Returning a changed argument
   * excuses nothing: a replay returns a copy. It does restore what the call has changed in the `roots` of a loop.
   */
  findChanges(roots: readonly object[]): { omitted: Omission[]; inputs: string; after: string } | undefined {
    const before = this.#inputs;
    const later = before.readAgain({ isLenient: true });
    if (later.digest === before.digest) return undefined;
    const after = later.write();
    // Each direction names a field that only the other has by its object.
    const paths = [...before.compare(after), ...later.compare(before.write())].map((each) => each.path);
    const inner = paths.filter((path) => !paths.some((each) => each.length > path.length && overlaps(each, path)));
    const { visits } = new Snapshot(roots);
    const lost = inner.filter((path) => !followPath(this.objects, this.#locate(path)).some((it) => visits.has(it)));
    // The keys inside a field may be data, so they all count as that field.
    const omitted = lost.map((path): Omission => {
      const input = path.slice(0, 2);
      return { cause: "argument", path: this.#locate(input), input };
    });
    const excuses = this.digests ? [...new Set(lost.map((path) => this.older.excuse(path)))] : [];
    return { omitted, inputs: this.digests + excuses.join(""), after };
  }

  /** Returns the omissions that an older release has stored in a form of their own. */
  listOlderOmissions({ switched = {}, inputs = "" }: Partial<Changes>): Omission[] {
    const fields = Object.keys(switched).length ? this.older.listLacking(switched, inputs) : [];
    return fields.map((field) => ({ cause: "argument", path: [0, field] }));
  }

  /** Returns whether this call's inputs lack a stored change. `after` has the digests from after the stored call. */
  lacks({ path, input, digest, wasEmpty }: Omission, after = ""): boolean {
    if (input && isCurrent(after)) return this.#inputs.compare(after).some((each) => overlaps(each.path, input));
    if (this.subject && path[0] === 0 && this.older.mayLose(String(path[1]))) return false;
    const holder = [this.objects, ...followPath(this.objects, path)][path.length - 1];
    const value = holder && readPart(holder, path.at(-1));
    return wasEmpty ? value == null : !holder || !digest || digest !== digestValue(value);
  }

  /** Returns the name by which `varies` can excuse a change, or undefined if the input identifies the call. */
  nameVarying({ input: [root, field] = [] }: Omission): string | undefined {
    if (root === undefined || (root !== THIS && !this.given.hasKey)) return undefined;
    return [this.given.callable.parameters[Number(root)] || root, field].filter(Boolean).join(".");
  }

  /** Turns the path of an input into one that starts with an index of `objects`. */
  #locate([root, ...fields]: readonly string[]): (string | number)[] {
    return [root === THIS ? 0 : Number(root) + Number(this.subject !== undefined), ...fields];
  }
}
