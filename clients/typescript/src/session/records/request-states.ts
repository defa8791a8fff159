/** What is known about one observed HTTP request. */

import { asksToResend, isErrorStatus } from "./error-outcomes.js";
import type { Kind } from "./request-kinds.js";

export const NO_ANSWER = 0;

export interface Request {
  readonly kind: Kind;
  readonly method: string;
  readonly origin: string;
  readonly identity: string;
  readonly isIdempotent: boolean;
  readonly isIncidental: boolean;
  /** An HTTP status, or `NO_ANSWER`. */
  status: number;
  /** True after a clear rejection or a failure to connect. */
  rejected: boolean;
  /** Set until the request has ended. `node:http` reports the end of a destroyed request only later. */
  open: { readonly ended: Promise<void>; isDestroyed(): boolean } | undefined;
  /** True if it has outlived the call in whose context it started, or has started after it. It may be another's. */
  isStray: boolean;
  /** The equal requests that started after this one had failed. */
  readonly repeats: Request[];
}

export function isUnclear({ status, rejected }: Request): boolean {
  return !rejected && (status === NO_ANSWER || status >= 300);
}

export const isOpen = ({ open }: Request): boolean => open !== undefined && !open.isDestroyed();
export const isWrite = ({ kind }: Request): boolean => kind === "write";
export const isClearlyRejected = (each: Request): boolean => each.rejected && !each.isStray;
export const hasSucceeded = ({ status }: Request): boolean => status > 0 && !isErrorStatus(status);
export const mustBeResent = (each: Request): boolean => each.rejected || asksToResend(each.status);
export const isUnknownWrite = (each: Request): boolean => isWrite(each) && !mustBeResent(each) && !hasSucceeded(each);
/** A function that returns after a 404, a 409 or a 410 has usually found that its work was done already. */
export const allowsReturn = (each: Request): boolean => hasSucceeded(each) || [404, 409, 410].includes(each.status);

/** Leaves out each incidental write that allows a return, together with its other tries. */
export function withoutIncidental(requests: Request[]): Request[] {
  const settled = requests.filter((each) => each.isIncidental && allowsReturn(each));
  const isTryOf = (one: Request, other: Request) => one === other || (one.identity && one.identity === other.identity);
  return requests.filter((each) => !settled.some((other) => isTryOf(each, other)));
}
