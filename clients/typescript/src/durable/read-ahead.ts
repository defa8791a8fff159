/**
 * Reads the results of earlier attempts in pages, so that a replay needs no round trip for each call.
 *
 * The steps of an occurrence form one list, oldest first, and its completed effects another. A *scan* goes through such
 * a list once. A call whose result is not buffered is a *miss*: it reads that result, and with it the scan's next page.
 *
 * Rules
 * - Only results that cannot change during the run are buffered. Every other answer comes from the cluster.
 * - A result leaves the buffer when its call takes it. A full buffer pauses the scan, until the handler has passed it.
 * - No page is read twice. So a replay in any order needs at most one read for each call, and twice its record's bytes.
 */

import { setImmediate as yieldToEventLoop } from "node:timers/promises";
import { NotFound } from "../base/errors.js";
import { type Record, RecordState } from "../base/generated/tenure/v1/dedup_pb.js";
import type { SavedStep } from "../base/generated/tenure/v1/job_pb.js";
import { persistInRun, type RunContext } from "../jobs/context.js";
import type { Connection } from "../session/connection/types.js";

const BUFFER_BYTES_MAX = 8 * 2 ** 20;
const RESULT_OVERHEAD_BYTES = 512;
export const PAGE_ITEMS_MAX = 256;

/** The cluster's answer about one key. Only a step has `savedMs` and `position`. */
export type Stored = Partial<Pick<SavedStep, "result" | "savedMs" | "position">>;

/** The response to a miss. */
interface Read {
  answer: Stored;
  /** The answer's place in the list, if it has one. */
  index: number | undefined;
  page: (Stored & { key: string })[];
  listLength: number;
}

abstract class Scan {
  readonly #buffer = new Map<string, Stored>();
  readonly #misses = new SerialQueue();
  #bufferedBytes = 0;
  #nextIndex = 0;
  #isFinished = false;

  constructor(protected readonly context: RunContext) {}

  /** Reads one answer from the cluster, and a page if `pageStart` is given. */
  protected abstract request(key: string, pageStart?: number): Promise<Read>;

  /** Returns the answer for a key. With `peek`, a buffered result stays for the call that is about to take it. */
  async get(key: string, { peek = false } = {}): Promise<Stored> {
    const fromBuffer = () => (peek ? this.#buffer.get(key) : this.#take(key));
    const buffered = fromBuffer();
    if (buffered) {
      await yieldToEventLoop(); // Concurrent calls must overlap in order to be sorted.
      return buffered;
    }
    // Concurrent misses go one by one, because the page of the first usually answers the others.
    const scanned = await this.#misses.run(async () => fromBuffer() ?? this.#continueScan(key));
    if (scanned) return scanned;
    const { answer } = await persistInRun(this.context, () => this.request(key));
    return answer;
  }

  /** Frees the buffer. A timer or a socket that the handler has opened can keep its run in memory for long. */
  close(): void {
    this.#isFinished = true;
    this.#shrinkTo(0);
  }

  /** Reads the answer for a key, with the next page if that fits. Returns undefined once the scan is finished. */
  async #continueScan(key: string): Promise<Stored | undefined> {
    if (this.#isFinished) return undefined;
    const { context } = this;
    context.throwIfEnded();
    const isFull = this.#bufferedBytes >= BUFFER_BYTES_MAX;
    const request = () => this.request(key, isFull ? undefined : this.#nextIndex);
    const read = await readPage(context, request);
    if (!isFull) {
      this.#addPage(read);
      return read.answer;
    }
    const hasPassedBuffer = read.index !== undefined && read.index >= this.#nextIndex;
    // The oldest results are then probably of calls that were skipped, or made inside a replayed call.
    if (hasPassedBuffer) this.#shrinkTo(BUFFER_BYTES_MAX / 2);
    return read.answer;
  }

  #addPage({ page, index, listLength }: Read): void {
    if (this.#isFinished) return; // The run has ended in the meantime.
    for (const { key, result, savedMs, position } of page) {
      if (!result || this.#buffer.has(key)) continue;
      // The bytes are copied, because they are a view that would keep the whole response in memory.
      const stored = { result: new Uint8Array(result), savedMs, position };
      this.#buffer.set(key, stored);
      this.#bufferedBytes += sizeOf(stored);
    }
    this.#nextIndex += page.length;
    // A large answer leaves no space for a page. No later page should bring it again.
    if (index === this.#nextIndex) this.#nextIndex += 1;
    this.#isFinished = this.#nextIndex >= listLength;
  }

  #take(key: string): Stored | undefined {
    const stored = this.#buffer.get(key);
    if (!stored) return undefined;
    this.#buffer.delete(key);
    this.#bufferedBytes -= sizeOf(stored);
    return stored;
  }

  #shrinkTo(bytes: number): void {
    for (const oldest of this.#buffer.keys()) {
      if (this.#bufferedBytes <= bytes) return;
      this.#take(oldest);
    }
  }
}

/** A stored result is final, and the steps of a running occurrence are neither evicted nor dropped. */
export class StepScan extends Scan {
  readonly #seenKeys = new Set<string>();
  #hasSeenAll = false;

  /** Returns true once the scan has shown that no earlier attempt has saved this step. */
  isAbsent(key: string): boolean {
    return this.#hasSeenAll && !this.#seenKeys.has(key);
  }

  protected async request(key: string, pageStart?: number): Promise<Read> {
    const { session, message } = this.context;
    const response = await session.call("getStep", { runId: message.runId, key, pageStart });
    const { result, savedMs, position, page, stepCount } = response;
    if (savedMs) this.#seenKeys.add(key);
    for (const step of page) this.#seenKeys.add(step.key);
    if (pageStart !== undefined) this.#hasSeenAll = pageStart + page.length >= stepCount;
    const index = savedMs ? Number(position) : undefined;
    return { answer: { result, savedMs, position }, index, page, listLength: stepCount };
  }
}

/** Gives the result of an effect that it `covers`. An answer without a result means that the record has to be begun. */
export class EffectScan extends Scan {
  #keys: string[] = [];
  #indexes = new Map<string, number>();

  /** Sets the list from the effects of the earlier attempts. */
  expect(records: Record[]): void {
    const final = records.filter((each) => this.#isFinal(each));
    final.sort((one, other) => Number(one.endedRevision - other.endedRevision));
    this.#keys = final.map((each) => each.key);
    this.#indexes = new Map(this.#keys.map((key, index) => [key, index]));
  }

  covers(key: string): boolean {
    return this.#indexes.has(key);
  }

  protected async request(key: string, pageStart?: number): Promise<Read> {
    const pageKeys = pageStart === undefined ? [] : this.#keys.slice(pageStart, pageStart + PAGE_ITEMS_MAX);
    const read: Read = { answer: {}, index: this.#indexes.get(key), page: [], listLength: this.#keys.length };
    try {
      const { record, page } = await this.context.session.call("getRecord", { key, pageKeys });
      if (record) read.answer = this.#toItem(record);
      read.page = page.map((each) => this.#toItem(each));
    } catch (error) {
      // The record can be gone if the run has ended without knowing it yet.
      if (!(error instanceof NotFound)) throw error;
    }
    return read;
  }

  #toItem(record: Record): Stored & { key: string } {
    return { key: record.key, result: this.#isFinal(record) ? record.result : undefined };
  }

  /** Returns whether beginning the record would only return its result, at any time during this run. */
  #isFinal(record: Record): boolean {
    const hasResult = record.state === RecordState.COMPLETED && !record.error;
    const canBeForgotten = !record.placement?.decorated || record.runToken >= this.context.message.token;
    // An effect's call has no fingerprint, so the cluster rejects it if the record has one.
    return hasResult && !canBeForgotten && !record.fingerprint.length;
  }
}

function sizeOf({ result }: Stored): number {
  return (result?.length ?? 0) + RESULT_OVERHEAD_BYTES;
}

/** Runs functions one at a time, in the order of their arrival. */
class SerialQueue {
  length = 0;
  #lastEnd = Promise.resolve();

  run<T>(work: () => Promise<T>): Promise<T> {
    const leave = (): void => {
      this.length -= 1;
    };
    this.length += 1;
    const result = this.#lastEnd.then(work);
    this.#lastEnd = result.then(leave, leave);
    return result;
  }
}

/** All runs of an agent read at most two pages at a time. A sidecar closes a stream whose responses pile up. */
const pageQueues = new WeakMap<Connection, [SerialQueue, SerialQueue]>();

/** Makes a request whose response may contain a page. */
export function readPage<T>(context: RunContext, request: () => Promise<T>): Promise<T> {
  return persistInRun(context, () => choosePageQueue(context.connection).run(request));
}

function choosePageQueue(connection: Connection): SerialQueue {
  const [one, other] = pageQueues.get(connection) ?? [new SerialQueue(), new SerialQueue()];
  pageQueues.set(connection, [one, other]);
  return one.length <= other.length ? one : other;
}
