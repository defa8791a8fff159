/** A generated handler and its faults. chaos/handlers/trees.py explains the fields. */

export interface Call {
  label: number;
  faults: string[];
  victim: string;
  takes_value: boolean;
}

export type Shape = "" | "private" | "list" | "float" | "credential" | "nested";

interface Decorated extends Call {
  /** Only a refund captures its customer. For a step or an effect, that customer is `this` too. */
  carrier: "" | "argument" | "self" | "closure";
  flips: number[];
  tallies: boolean;
  shape: Shape;
}

export type Refund = Pick<Decorated, "label" | "carrier" | "flips" | "shape">;

export interface Step extends Decorated {
  kind: "step";
  identical: boolean;
  client: "" | "data" | "opaque" | "self";
}

export interface Effect extends Decorated {
  kind: "effect";
  verb: string;
  keyed: boolean;
  has_lookup: boolean;
  gives_value: boolean;
  reworded: boolean;
  amounts: number[];
  is_method: boolean;
}

export interface Each {
  kind: "each";
  body: Node[];
  other: Node[];
  mode: "loop" | "gather" | "as_completed" | "pool" | "workers";
  count: number;
  collects: boolean;
  defers: boolean;
  catches_all: boolean;
  raises_early: boolean;
  shrinks: boolean;
}

export interface Nested {
  kind: "nested";
  label: number;
  body: Node[];
  is_effect: boolean;
}

export interface Tool {
  call: Step | Effect | Agent;
  is_decorated: boolean;
  writes_before: boolean;
  writes_after: boolean;
}

export interface Turn extends Call {
  kind: "turn";
  tools: Tool[];
  reads: boolean;
  ends_loop: boolean;
}

export interface Agent {
  kind: "agent";
  label: number;
  turns: Turn[];
  named_by: "message" | "key" | "prompt" | "state";
  shares_state: boolean;
  keeps_order: boolean;
}

export interface Race {
  kind: "race";
  label: number;
  calls: (Step | Effect)[];
  body: Node[];
  other: Node[];
  pauses: boolean;
  cancels: boolean;
}

export interface Condition {
  kind: "condition";
  label: number;
  body: Node[];
  other: Node[];
  flips: number[];
  gives_value: boolean;
}

export interface Return {
  kind: "return";
  label: number;
  flips: number[];
}

export interface Fallback {
  kind: "fallback";
  body: Node[];
  other: Node[];
  catches_all: boolean;
  raises_again: boolean;
  is_flagged: boolean;
}

export type Node =
  | Step
  | Effect
  | Each
  | Nested
  | Agent
  | Race
  | Condition
  | Return
  | { kind: "branch"; body: Node[]; other: Node[]; on_item: boolean }
  | Fallback
  | { kind: "poll" }
  | { kind: "retry"; body: Node[]; catches_all: boolean };

export interface Case {
  body: Node[];
  endings: string[];
  kills: number[];
  stops?: number[];
  timing: number;
  attempts_max: number;
  shares_lines: boolean;
  refunds: Refund[];
  has_waits: boolean;
}

export const ITEMS = ["a", "b", "c"];
export const POOL_SIZE = 2;
export const TRIES = 2;
export const SLOW_ATTEMPTS = 4;
export const APPROVAL_ABOVE = 100;
export const REFUND_PREFIX = "refund-";
const VALUE_MAX = 24;
const ADLER_MODULUS = 65_521;

export function functionOf(node: Step | Effect | Nested | Turn | Agent): string {
  if (node.kind === "turn") return "model";
  if (node.kind === "agent") return "outer_step";
  if (node.kind === "nested") return node.is_effect ? "outer_effect" : "outer_step";
  if (node.kind === "step" && node.client) return node.client === "self" ? "fetch_method" : "fetch";
  if (node.kind === "step") return node.identical ? "sample" : "ask";
  const options = [
    node.keyed && "keyed",
    node.has_lookup && "lookup",
    node.amounts.length && "asks",
    node.is_method && "method",
  ];
  return [node.verb, ...options.filter(Boolean)].join("_");
}

export function isTrue(node: Condition | Return | Refund, attempt: number): boolean {
  return node.flips.filter((each) => each <= attempt).length % 2 === 1;
}

/** Returns the steps and effects in any part of a case. */
export function listCalls(part: unknown): (Step | Effect)[] {
  if (typeof part !== "object" || !part) return [];
  return "carrier" in part ? [part as Step | Effect] : Object.values(part).flatMap(listCalls);
}

export function checksum(text: string): number {
  let low = 1;
  let high = 0;
  for (const byte of Buffer.from(text)) {
    low = (low + byte) % ADLER_MODULUS;
    high = (high + low) % ADLER_MODULUS;
  }
  return ((high * 65_536 + low) * 40_503) % ADLER_MODULUS;
}

export function join(values: (string | undefined)[]): string {
  const text = values.join("+");
  return text.length <= VALUE_MAX ? text : `sum${checksum(text)}`;
}
