/**
 * Relates the loops that have one agent and the same messages, but other identities because their contexts differ.
 *
 * Each such *variant* is noted with the digests of the values in its identity. A later attempt can then name the field
 * that has given its loop a new identity, and continue the recorded loop once `varies` names that field.
 */

import type { Inputs } from "../../base/inputs/inputs.js";
import type { RunState } from "../../durable/state.js";
import { readNote, saveNote } from "./notes.js";

interface Variant {
  identity: string;
  digests: string;
}

export class Variants {
  /** The variants of earlier attempts that no loop of this one has had. */
  #unclaimed: Variant[] = [];
  readonly #known = new Set<string>();
  #count = 0;
  #loaded: Promise<void> | undefined;

  constructor(
    private readonly state: RunState,
    private readonly agent: string,
    private readonly group: string,
  ) {}

  /**
   * Returns the identity that a loop uses. If that is new, also returns the fields in which the most similar recorded
   * one differs. `own` omits the varying fields, and `whole` has them, as a loop from before that option did.
   */
  async choose(own: string, whole: string, values: Inputs): Promise<{ identity: string; other: string[] }> {
    this.#loaded ??= this.#load();
    await this.#loaded;
    const identity = values.options.varies.length ? await this.#findRecorded(own, whole, values) : own;
    this.#unclaimed = this.#unclaimed.filter((each) => each.identity !== identity);
    if (this.#known.has(identity)) return { identity, other: [] };

    this.#known.add(identity);
    const variant: Variant = { identity, digests: values.write() };
    // A loop without values is found by its identity, so it needs no note.
    if (!values.isEmpty) await saveNote(this.state, this.agent, `loops-${this.group}-${this.#count++}`, variant);
    const differences = this.#unclaimed.map((each) => values.listOther(each.digests));
    return { identity, other: differences.sort((a, b) => a.length - b.length)[0] ?? [] };
  }

  async #findRecorded(own: string, whole: string, values: Inputs): Promise<string> {
    const isRecorded = async (identity: string) => (await readNote(this.state, `loop-${identity}-0`)).savedMs > 0n;
    if (await isRecorded(own)) return own;
    const equal = this.#unclaimed.find((each) => !values.listOther(each.digests).length);
    return equal?.identity ?? (whole !== own && (await isRecorded(whole)) ? whole : own);
  }

  async #load(): Promise<void> {
    for (; ; this.#count++) {
      const { value } = await readNote<Variant>(this.state, `loops-${this.group}-${this.#count}`);
      if (!value) return;
      this.#unclaimed.push(value);
      this.#known.add(value.identity);
    }
  }
}
