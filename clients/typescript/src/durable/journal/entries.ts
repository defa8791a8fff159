/** The entries and pages of a journal. The names of their fields are the stored format, as in the Python client. */

export enum Owed {
  NO,
  /** The call ran beside an uncaught error, in another task. The retried task does not wait for it. */
  BESIDE,
  /** The call followed a caught error. No new effect waits for it, but a success does. */
  CALL = 3,
}

/** "retry" is an error that is not thrown again. Only Python can cancel a call. */
export type Outcome = "open" | "result" | "error" | "cancelled" | "retry";

/** One call. */
export type Entry = ReturnType<typeof newEntry>;

/** Changes to the journal. An entry replaces an earlier one with its label. */
export interface Page {
  /** The run that wrote the page. */
  token: number;
  concurrent: boolean;
  /** True if that run asked for another attempt at no cost. */
  uncounted: boolean;
  /** For each effect that the run came to after an error: the run's count of events at that time. */
  effects: Record<string, number>;
  entries: Entry[];
  /** The ids of the requests for approval that the run has withheld (durable/endings.ts). */
  withheld?: string[];
  /** The calls of hand-overs that no attempt has reached since, by their groups. Only the last page counts. */
  stopped_before?: Record<string, Stop>;
  /** Only the last page counts. */
  answers?: Answer[];
  bypassed?: Record<string, string[]>;
}

/** A person's answer about a held effect. The effect's record forgets these facts when it starts. */
export interface Answer {
  /** The ids of the held effect and of the earlier one. */
  call: string;
  stands_for: string;
  /** The run that was held. */
  token: number;
  /** True if the person has accepted the new path. */
  cleared: boolean;
}

/** A call before which the run with `token` was handed over. `call` describes it for people. */
export interface Stop {
  token: number;
  call: string;
}

/** A `label` is unique in the occurrence, and replays keep it. The `group` is equal for identical calls. */
export function newEntry(label: string, group: string) {
  return {
    label,
    group,
    /** The `callId` of its key. */
    call: "",
    /** Among the identical calls of a step. */
    number: 0,
    /** As in `Placement`. */
    inside: "",
    /** The label of its predecessor: the call whose outcome it followed (locations.ts). */
    after: "",
    /** The label of its prerequisite: the call that its task had started last, or else the enclosing call. */
    task: "",
    /** A digest of the line of code that made the call. */
    site: "",
    /** Set if the call followed a plain `await`: how long another call had been running by then, and at least 1. */
    late_ms: 0,
    /** Set if a timer may have started the call: the attempt's age by then, which that timer cannot have exceeded. */
    elapsed_ms: 0,
    /** True for a step without arguments. */
    bare: false,
    /** These five are for a step with a key, after a failure (keyed-tries.ts). */
    keyed: false,
    behind: "",
    series: "",
    stamp: "",
    displaced: false,
    /** True for a model request that a metered `fetch` records, and once the handler has got the start of its response. */
    request: false,
    answered: false,
    /** The last run that reached the call, and that run's count of events when the call started and ended. */
    token: 0,
    started: 0,
    ended: 0,
    outcome: "open" as Outcome,
    error: "",
    /** What a call that failed had changed in its loop's state. Only this client reads it. */
    patches: "",
    /** The run in which it failed. */
    failed_token: 0,
    /** True if the failure left the effect in doubt. */
    doubt: false,
    /** True if replays throw its error again (`Journal.bind`). */
    bound: false,
    owed: Owed.NO,
    /** True if its error has ended an attempt. */
    uncaught: false,
    /** If so: the groups or labels of the calls that had failed just before it, separated by "/". */
    after_errors: "",
    /** The last run in which it has asked for an approval, and whether that effect has job scope. */
    asked_token: 0,
    job_scope: false,
  };
}

/** Returns the digest of the source line that has made the call. See `digestSite`. */
export const lineOf = (each: Entry): string | undefined => each.site.split(".")[0];
export const hasFailed = ({ outcome }: Entry): boolean => outcome === "error" || outcome === "cancelled";
export const isNewWork = ({ outcome }: Entry): boolean => outcome === "open" || outcome === "retry";
/** Returns whether a result may be stored under the entry's number. A call that fails frees its number. */
export const holdsNumber = ({ outcome }: Entry): boolean => outcome === "open" || outcome === "result";
