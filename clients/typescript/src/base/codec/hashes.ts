/** Hashes canonical texts. BLAKE2b is slow in JavaScript, so of a growing conversation only the new end is hashed. */

import { BLAKE2b } from "@noble/hashes/blake2";

const CHUNK = 4_096;
/** A remembered text stays in memory, so a run has only a few, and no huge one. */
const REMEMBERED_MAX = 8;
const CHARACTERS_MAX = 4_000_000;

interface Hashed {
  readonly text: string;
  /** The unfinished hash after each whole chunk. These are never changed. */
  readonly states: readonly BLAKE2b[];
}

export function hashText(text: string): Buffer {
  return Buffer.from(startHash().update(text).digest());
}

function startHash(): BLAKE2b {
  return new BLAKE2b({ dkLen: 32, personalization: "tenure-payload-1" });
}

/** The long texts that one run has hashed last. */
export class RecentHashes {
  /** Newest first. */
  #recent: Hashed[] = [];

  /** Returns `hashText(text)`. The text must be ASCII, so that no chunk ends inside a character. */
  hash(text: string): Buffer {
    if (text.length < CHUNK || text.length > CHARACTERS_MAX) return hashText(text);
    let states: BLAKE2b[] = [];
    const others: Hashed[] = [];
    for (const earlier of this.#recent) {
      const shared = countSharedChunks(earlier, text);
      if (shared > states.length) states = earlier.states.slice(0, shared);
      if (shared < earlier.states.length) others.push(earlier);
    }
    const state = states.at(-1)?.clone() ?? startHash();
    while ((states.length + 1) * CHUNK <= text.length) states.push(state.update(chunkOf(text, states.length)).clone());
    this.#recent = [{ text, states }, ...others].slice(0, REMEMBERED_MAX);
    return Buffer.from(state.update(chunkOf(text, states.length)).digest());
  }
}

function countSharedChunks(earlier: Hashed, text: string): number {
  let count = 0;
  while (count < earlier.states.length && chunkOf(earlier.text, count) === chunkOf(text, count)) count += 1;
  return count;
}

function chunkOf(text: string, index: number): string {
  return text.slice(index * CHUNK, (index + 1) * CHUNK);
}
