/** The calls that the session's thread makes itself. Their numbers are negative, unlike those of the main thread. */

import type { MessageInitShape } from "@bufbuild/protobuf";
import { now } from "../../base/clock.js";
import { OperationSchema } from "../../base/generated/tenure/v1/session_pb.js";
import { toError } from "./failures.js";
import type { Answer, ToThread } from "./messages.js";
import { encodeRequest } from "./requests.js";
import type { Session } from "./types.js";

const TIMEOUT_MS = 10_000;

export class OwnCalls {
  readonly #waiting = new Map<number, (answer: Answer) => void>();
  #lastCall = 0;

  constructor(private readonly submit: (call: ToThread & { type: "call" }) => void) {}

  readonly call: Session["call"] = async (name, request) => {
    const init = { body: { case: name, value: request } } as MessageInitShape<typeof OperationSchema>;
    const operation = encodeRequest(name, OperationSchema, init);
    const call = --this.#lastCall;
    this.submit({ type: "call", call, operation, timeoutMs: TIMEOUT_MS, expiresAt: now() + TIMEOUT_MS });
    const answer = await new Promise<Answer>((resolve) => this.#waiting.set(call, resolve));
    if (answer.type === "failure") throw toError(answer.failure);
    return answer.outcome.value as never;
  };

  /** Delivers an answer. Returns false if it belongs to the main thread. */
  deliver(answer: Answer): boolean {
    this.#waiting.get(answer.call)?.(answer);
    this.#waiting.delete(answer.call);
    return answer.call < 0;
  }
}
