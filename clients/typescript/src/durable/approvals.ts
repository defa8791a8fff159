/**
 * The approval of one call of an effect. Requirement 18 of docs/reference/protocol.md has the rules.
 *
 * A handler can catch any error. So once the other calls of a waiting run have finished, the run is aborted, and the
 * handler can store nothing that is based on the missing result.
 */

import { isDate, isMap, isSet, isUint8Array } from "node:util/types";
import { invalid, wrongValue } from "../base/arguments.js";
import { isPlainObject, readJson, writeJson } from "../base/codec/json.js";
import { callId, digest, fingerprint } from "../base/codec/keys.js";
import { listParameters, maskForApprover } from "../base/codec/secrets.js";
import { quoted, shorten } from "../base/descriptions.js";
import { ApprovalRejected, RunEnded } from "../base/errors.js";
import type { ActionDecision } from "../base/generated/tenure/v1/job_pb.js";
import { identifyData } from "../base/inputs/inputs.js";
import { isResource } from "../base/inputs/marks.js";
import { publicData } from "../base/inputs/older-digests.js";
import { Part, Walk } from "../base/inputs/walk.js";
import { WAITING } from "../base/suspensions.js";
import type { RunContext } from "../jobs/context.js";
import type { Action } from "../jobs/extensions.js";
import { AWAITS_APPROVAL } from "../session/records/evidence.js";
import type { RequestLog } from "../session/records/observed-requests.js";
import type { CallInputs } from "./call-inputs.js";
import { decideApproval, decideBesideRequests, needsApproval } from "./decisions.js";
import type { Path } from "./path.js";

/** The limits of one report. A later attempt files the requests beyond them. */
const REQUESTS_MAX = 1_000;
const BYTES_MAX = 800_000;
/** How often a person is asked about one call whose object keeps changing. */
const CHANGES_MAX = 3;

export interface Approval {
  isNeeded: () => unknown;
  /** The arguments that a decision is about, and their form for the approver. */
  values: unknown[];
  shown: unknown;
  /** The object that the effect is called on. */
  self: unknown;
  inputs: CallInputs;
  /** The source of the effect's function, which has the names of its parameters. */
  source: string;
}

/** One call of an effect, and the ids of the calls that enclose it. */
interface Site {
  name: string;
  key: string;
  inside: readonly string[];
  hasJobScope: boolean;
}

export class Approvals {
  /** The requests that this attempt will file, by their keys. */
  readonly requests = new Map<string, Action>();
  /** The effects whose functions are running, by their ids. */
  readonly #begun = new Map<string, { name: string; log: RequestLog }>();
  /** The ids of the calls that wait, or enclose one that does. */
  readonly #waiting = new Set<string>();
  #bytes = 0;

  constructor(
    private readonly context: RunContext,
    private readonly path: Path,
  ) {}

  /**
   * Returns whether an effect must wait for its own approval or for that of another call. `isAfterRequest` is false if
   * the effect was admitted before any call requested an approval.
   */
  async mustWait(site: Site, approval: Approval | undefined, isAfterRequest: boolean): Promise<boolean> {
    if (approval && (await this.#ask(site, approval))) return true;
    if (!isAfterRequest) return false;
    const isInEffect = site.inside.some((id) => this.#isActing(id));
    return decideBesideRequests({ hasRequests: this.requests.size > 0, isInEffect }).action === "wait";
  }

  /** Throws if exactly this call was rejected, even if other arguments were approved later. */
  throwIfRejected(site: Site, approval: Approval): void {
    if (this.context.message.decisions.every((each) => each.approved)) return;
    let verdict: ActionDecision | undefined;
    try {
      verdict = this.#findVerdict(describe(site, approval));
    } catch {} // Arguments that cannot be shown to an approver have no verdict.
    const { action } = decideApproval(verdict, { isNeeded: false });
    if (verdict && action === "replay") throw rejection(site.name, verdict);
  }

  #findVerdict({ action, argumentsKey, olderKeys }: Described): ActionDecision | undefined {
    // A decision without its effect is from release 0.4.0, which bound only the arguments.
    const isOlder = (each: ActionDecision) => !each.effect && each.key === argumentsKey;
    const { decisions } = this.context.message;
    const exact = decisions.find((each) => each.key === action.key || isOlder(each));
    return exact ?? olderKeys.flatMap((key) => decisions.filter((each) => each.key === key))[0];
  }

  /** Ends the attempt, once its other calls have finished or wait too. */
  async wait({ name, key, inside }: Site): Promise<never> {
    const ids = [...inside, callId(key)];
    for (const id of ids) this.#waiting.add(id);
    await this.path.windDown(ids, () => [...this.#begun.keys()].some((id) => this.#isActing(id)));
    this.context.abort(WAITING);
    throw new RunEnded(`${quoted(name)} is not done, ${AWAITS_APPROVAL}`, {
      reason: "AWAITING_APPROVAL",
    });
  }

  /**
   * Calls an effect's function.
   * If a nested call waits for approval, so does the effect, even if it catches the error.
   */
  async enclose<T>(site: Site, log: RequestLog, work: () => T | PromiseLike<T>): Promise<T> {
    const id = callId(site.key);
    this.#begun.set(id, { name: site.name, log });
    try {
      return await work();
    } finally {
      this.#begun.delete(id);
      if (this.#waiting.has(id)) await this.wait(site);
    }
  }

  /** Returns whether the function of an effect with one of these ids is running. */
  hasBegun(ids: readonly string[]): boolean {
    return ids.some((id) => this.#begun.has(id));
  }

  /** Returns whether the effect's function is running, and no call inside it waits for an approval. */
  #isActing(id: string): boolean {
    return this.#begun.has(id) && !this.#waiting.has(id);
  }

  /** Returns true if the call needs a decision, and notes its request. Throws if it was rejected. */
  async #ask(site: Site, approval: Approval): Promise<boolean> {
    const { decisions } = this.context.message;
    const answer = await approval.isNeeded();
    if (typeof answer !== "boolean") throw wrongValue("the result of the approval function", "true or false", answer);
    const isNeeded = needsApproval(site.key, decisions, { isRequired: answer });

    let described: Described;
    try {
      described = describe(site, approval);
    } catch (error) {
      // Arguments that cannot be shown matter only if an approver has to see them.
      if (isNeeded) throw error;
      return false;
    }

    const verdict = this.#findVerdict(described);
    const { action } = decideApproval(verdict, { isNeeded });
    if (verdict && action === "replay") throw rejection(site.name, verdict);
    if (action === "run") return false;
    this.#checkMayAsk(site, described);
    this.#addRequest(site, described.action);
    return true;
  }

  /** Throws if waiting for an approval would never end, or would repeat an action. */
  #checkMayAsk({ name, inside }: Site, { prefix }: Described): void {
    const earlierVerdicts = this.context.message.decisions.filter((each) => each.key.startsWith(prefix));
    if (earlierVerdicts.length >= CHANGES_MAX) {
      const problem = `${quoted(name)} needs a new approval in every attempt, because the fields of its object change`;
      throw invalid("approval", `${problem}. Compute them in a step, or name them in { varies }`);
    }
    const acted = inside.map((id) => this.#begun.get(id)).find((each) => each?.log.hasWritten);
    if (acted) {
      const problem = `${quoted(name)} needs an approval, but ${quoted(acted.name)} has already acted, and would repeat that`;
      throw invalid("approval", `${problem}. Put its request or command into an effect or a step of its own`);
    }
  }

  /** Adds a request to this attempt's report. If the report is full, a later attempt files it. */
  #addRequest({ name, key, hasJobScope }: Site, action: Action): void {
    action.effect = key;
    action.jobScope = hasJobScope;
    const bytes = Buffer.byteLength(Object.values(action).join("")) + 24; // with the framing of the fields
    if (bytes > BYTES_MAX) {
      const problem = `the arguments of ${quoted(name)} have ${bytes} bytes, and an approver can be shown ${BYTES_MAX} (a fixed limit)`;
      throw invalid("approval", `${problem}. Pass a reference to the data`);
    }
    const fits = this.requests.size < REQUESTS_MAX && this.#bytes + bytes <= BYTES_MAX;
    if (fits && !this.requests.has(action.key)) {
      this.requests.set(action.key, action);
      this.#bytes += bytes;
    }
  }
}

interface Described {
  action: Action;
  /** Identifies the call by its arguments alone. */
  argumentsKey: string;
  /** Starts the keys of all the requests with these arguments. */
  prefix: string;
  /** The keys under which releases 0.10.0 and 0.9.0 have asked. */
  olderKeys: string[];
}

/** Returns the request that an approver sees, and the keys by which verdicts are matched to it. */
function describe({ name, key }: Site, approval: Approval): Described {
  const { values, self, inputs } = approval;
  const further = inputs.readForApprover();
  const argumentsKey = digest([key, fingerprint(identifyData(values, inputs.reading))]);
  const prefix = digest([argumentsKey, "inputs"]);
  const texts = Object.entries(further).map(([id, part]) => [id, part.text]);
  const shown = maskArguments(approval);
  // The object's data is shown as "this" beside the arguments, which must be named and not use that name.
  const named = isPlainObject(shown) && !("this" in shown) ? shown : { arguments: shown };
  const all = further.this?.content.fields?.size ? { this: mask(further.this), ...named } : shown;
  const action = {
    key: texts.length ? prefix + digest(texts) : argumentsKey,
    function: shorten(name, 128),
    arguments: writeJson(all, "arguments", {}),
  };

  const plain = publicData(self);
  const instances = inputs.older.describeInstances();
  const olderKeys = [Object.keys(instances).length ? { ...plain, ...instances } : plain, plain].map((fields) =>
    fields ? digest([argumentsKey, Object.keys(fields).sort()]) + digest(fields) : argumentsKey,
  );
  return { action, argumentsKey, prefix, olderKeys };
}

/** Masks the credentials among the arguments, which may be known only by the names of their parameters. */
function maskArguments({ values, shown, source }: Approval): unknown {
  const names = listParameters(source);
  const maskArgument = (each: unknown) => mask(each, names[values.indexOf(each)]?.trim());
  const isList = Array.isArray(shown) && !values.includes(shown);
  return isList ? shown.map(maskArgument) : maskArgument(shown);
}

function mask(value: unknown, name?: string): unknown {
  return maskForApprover(readJson(writeJson(value, "arguments", { replace: asJson })), name);
}

/** Converts the data that JSON lacks, without shortening or masking any part of it. */
function asJson(value: unknown): unknown {
  if (isResource(value)) return null;
  if (value instanceof Part) {
    const { fields, items, tag } = value.content;
    if (!fields) return items ?? asJson(value.value);
    return Object.fromEntries([...fields].map(([name, part]) => [name, tag && name[0] === "_" ? hide(part) : part]));
  }
  if (isDate(value)) return value.toJSON();
  if (isUint8Array(value)) return { $base64: Buffer.from(value).toString("base64") };
  if (isSet(value) || isMap(value)) return [...value];
  if (Object(value) === value && !Array.isArray(value) && !isPlainObject(value)) return asJson(new Walk().read(value));
  return typeof value === "number" && !Number.isFinite(value) ? String(value) : value;
}

/** Masks the texts in a private field, which may be any secret. */
function hide(part: Part): unknown {
  const { fields, items } = part.content;
  if (fields) return Object.fromEntries([...fields].map(([name, each]) => [name, hide(each)]));
  return items?.map(hide) ?? (typeof part.value === "string" ? "***" : part);
}

function rejection(name: string, { actor, reason }: ActionDecision): ApprovalRejected {
  const facts = { actor, explanation: reason };
  if (!actor) {
    const message = `${name} was not performed, because nobody approved it in time`;
    return new ApprovalRejected(message, { reason: "APPROVAL_EXPIRED", facts });
  }
  const message = `${name} was not performed, because ${actor} rejected it`;
  return new ApprovalRejected(reason ? `${message}: ${reason}` : message, { reason: "APPROVAL_REJECTED", facts });
}
