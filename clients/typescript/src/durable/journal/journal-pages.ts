/** Stores the journal beside the steps of its occurrence. A page is JSON without default values, compressed by zlib. */

import { deflateSync, inflateSync } from "node:zlib";
import { VALUE_BYTES_MAX } from "../../base/codec/values.js";
import type { GetStepResponse } from "../../base/generated/tenure/v1/job_pb.js";
import type { RunContext } from "../../jobs/context.js";
import { persistInRun } from "../../jobs/context.js";
import { readPage } from "../read-ahead.js";
import { type Entry, newEntry, Owed, type Page } from "./entries.js";

const DEFAULTS = newEntry("", "");

/** The stored pages of one attempt's occurrence. One caller uses it at a time. */
export class JournalPages {
  count = 0;
  /** A page stays here until the cluster has confirmed it, so a failed save is repeated with the same content. */
  readonly unsent: { key: string; journalPage: number; result: Uint8Array }[] = [];
  #hasAdded = false;

  constructor(private readonly context: RunContext) {}

  async load(): Promise<Page[]> {
    const pages: Page[] = [];
    for (;;) {
      const { result, page: following } = await this.#read(pages.length + 1);
      if (!result) return pages; // Pages are numbered from 1, without gaps.
      pages.push(decode(result));
      for (const each of following) {
        if (each.result && each.key === this.#key(pages.length + 1)) pages.push(decode(each.result));
      }
      this.count = pages.length;
    }
  }

  /** Reads a page, and the following ones. The first is read alone, because most occurrences have none. */
  #read(number: number): Promise<GetStepResponse> {
    const { session, message } = this.context;
    const request = { runId: message.runId, key: this.#key(number) };
    if (number === 1) return persistInRun(this.context, () => session.call("getStep", request));
    return readPage(this.context, () => session.call("getStep", { ...request, pageStart: number }));
  }

  /** Queues a page for `send`. */
  add(page: Page): void {
    const parts = encode(page);
    // An attempt's first page has the whole journal. It can overwrite the stored pages if that takes only one commit.
    const replacesStoredPages = !this.#hasAdded && parts.length === 1;
    if (replacesStoredPages) this.count = 0;
    this.#hasAdded = true;
    for (const result of parts) {
      this.count++;
      this.unsent.push({ key: this.#key(this.count), journalPage: this.count, result });
    }
  }

  async send(): Promise<void> {
    const { session, message } = this.context;
    while (this.unsent.length) {
      const request = { runId: message.runId, token: message.token, ...this.unsent[0] };
      await persistInRun(this.context, () => session.call("saveStep", request));
      this.unsent.shift();
    }
  }

  #key(number: number): string {
    return `${this.context.message.idempotencyKey}-journal-${number}`;
  }
}

/** Compresses a page, and splits it in halves until each part fits into a stored value. */
function encode(page: Page): Uint8Array[] {
  const { entries } = page;
  const data = deflateSync(JSON.stringify({ ...page, entries: entries.map(withoutDefaults) }));
  if (data.length <= VALUE_BYTES_MAX || entries.length <= 1) return [data];
  const middle = Math.floor(entries.length / 2);
  const first = { ...page, entries: entries.slice(0, middle), effects: {} };
  return [...encode(first), ...encode({ ...page, entries: entries.slice(middle) })];
}

function withoutDefaults(entry: Entry): object {
  return Object.fromEntries(Object.entries(entry).filter(([name, value]) => value !== DEFAULTS[name as keyof Entry]));
}

function decode(data: Uint8Array): Page {
  const page: Page = JSON.parse(inflateSync(data).toString());
  const entries = page.entries.map((entry) => ({ ...DEFAULTS, ...entry }));
  for (const each of entries) if (each.owed > Owed.BESIDE) each.owed = Owed.CALL; // Older clients also wrote 2.
  return { ...page, entries };
}
