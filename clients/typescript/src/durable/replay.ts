/** What the calls of one attempt share in order to follow the journal, and the loading and saving of that journal. */

import { InvalidArgument, LimitReached } from "../base/errors.js";
import type { RunContext } from "../jobs/context.js";
import { listBypassed } from "./decisions.js";
import type { Seen } from "./fallbacks.js";
import { type Entry, hasFailed } from "./journal/entries.js";
import { Journal } from "./journal/journal.js";
import { JournalPages } from "./journal/journal-pages.js";
import { Order } from "./order.js";
import type { Path } from "./path.js";

export class Replay {
  readonly journal: Journal;
  readonly order: Order;
  /** When each open call started, oldest first. */
  readonly open = new Map<Entry, number>();
  /** What the journal said when it was loaded. */
  expected: Entry[] = [];
  recovered = new Map<Entry, Entry>();
  /** This and the remaining facts decide what the end of the attempt means for its errors (endings.ts). */
  readonly thrown = new Map<unknown, Entry[]>();
  /** The errors that were thrown again, and those that were settled or retried since. */
  readonly replayedErrors = new Set<Entry>();
  readonly outdatedErrors = new Set<Entry>();
  /** The count of events when the handler threw. Its other tasks continue after that. */
  handlerEnded = Number.POSITIVE_INFINITY;
  /** The ended calls, if the attempt has errors to replay. */
  seen: Map<Entry, Seen> | undefined;
  hasNewStep = false;
  hasNewEffect = false;
  hasTriedEffect = false;
  hasRetried = false;
  whyUnreplayable = "";
  readonly #pages: JournalPages;
  #loading: Promise<void> | undefined;
  #saving = Promise.resolve();
  #isFull = false;

  constructor(
    private readonly context: RunContext,
    private readonly path: Path,
  ) {
    this.journal = new Journal(Number(context.message.token));
    this.order = new Order(context, path, this.journal);
    this.#pages = new JournalPages(context);
  }

  get hasPages(): boolean {
    return this.#pages.count > 0;
  }

  /** Records that another attempt may not come to the same point. `why` names the call. */
  noteUnreplayable(why: string): void {
    this.whyUnreplayable ||= why;
  }

  load(): Promise<void> {
    this.#loading ??= this.#load();
    return this.#loading;
  }

  /** Commits what a replay would need to come to this point. Returns false if the cluster has no space for it. */
  async save(): Promise<boolean> {
    if (this.journal.needsSaving || this.#pages.unsent.length) {
      const save = () => this.#save();
      // Saves run one at a time, whether or not the one before has failed.
      this.#saving = this.#saving.then(save, save);
      await this.#saving;
    }
    return !this.#isFull;
  }

  /**
   * Records the unreached effects that a result or the checkpoint would hide from a replay, before it is stored.
   * `cover` is the id of the call that encloses them, or `CHECKPOINT`.
   */
  async saveBypassed(cover: string): Promise<void> {
    const { journal, path } = this;
    if (!this.context.message.hasPath) return;
    await this.load();
    const ids = listBypassed(path.facts, cover);
    if (ids.join() === (journal.bypassed[cover] ?? []).join()) return;
    journal.bypassed[cover] = ids;
    journal.needsSaving = true;
    await this.save();
  }

  /** Restores the journal, and copies into the facts what this attempt will overwrite in its entries. */
  async #load(): Promise<void> {
    const { journal, path } = this;
    const { facts } = path;
    const { mayHaveSteps, hasPath } = this.context.message;
    const pages = mayHaveSteps ? await this.#pages.load() : [];
    const needsEffects = pages.length > 0 || hasPath;
    const happened = needsEffects ? await path.listHappened() : new Map();
    journal.restore(pages, happened);

    facts.loadCalls([...journal.recorded.keys()], journal);
    facts.loadAnswers(journal.lastPage?.answers ?? []);
    journal.bypassed = { ...journal.lastPage?.bypassed };
    facts.loadCovers(journal.bypassed);
    journal.answers = facts.answers;
    journal.needsSaving ||= facts.answers.length > 0;
    for (const { call } of journal.leftOut) facts.leftOut.add(call);
    facts.unreachedRequests.expect(journal.recorded.values(), journal.lastPage?.token);
    this.expected = journal.listExpected();
    if ([...journal.recorded.keys()].some(hasFailed)) this.seen = new Map();
    this.recovered = journal.findRecovered();
    if (journal.isConcurrent) this.order.expect(this.expected);
  }

  /** Sends the unsaved changes. Once the cluster rejects a page, the attempt continues without saving any more. */
  async #save(): Promise<void> {
    if (this.#isFull) return;
    if (this.journal.needsSaving) this.#pages.add(this.journal.takePage());
    try {
      await this.#pages.send();
    } catch (error) {
      if (!(error instanceof LimitReached || error instanceof InvalidArgument)) throw error;
      this.context.log.warn(`caught errors and the order of calls are not stored, so a replay may be held: ${error}`);
      this.#isFull = true;
      this.noteUnreplayable("caught errors and the order of calls are not stored");
      // As after a step that is not stored, later attempts must reach all the effects that follow.
      this.path.stepNotStored = true;
    }
  }
}
