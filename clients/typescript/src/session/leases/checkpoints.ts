/** An election's checkpoint, as the holder of one grant reads and writes it. */

import { decodeValue, encodeValue } from "../../base/codec/values.js";
import { InvalidArgument, TenureError } from "../../base/errors.js";
import type { LeaseCheckpoint } from "../../base/generated/tenure/v1/lease_pb.js";
import type { Session } from "../connection/types.js";

const STATE_BYTES_MAX = 16_384;

/** Orders the writes, so that the cluster can reject one that arrives after a later one. */
let lastSequence = 0n;

/** Returns a copy, because the caller may reuse its buffer. */
export function encodeState(state: unknown): Uint8Array {
  const data = encodeValue(state, "state");
  if (data.length <= STATE_BYTES_MAX) return Buffer.from(data);
  const problem = `the state has ${data.length} bytes, and a lease's fixed limit is ${STATE_BYTES_MAX}`;
  const message = `${problem}. Store large data elsewhere, and only its position here`;
  throw new InvalidArgument(message, { reason: "TOO_LARGE", facts: { field: "state" } });
}

export class Checkpoints {
  /** Unset while the checkpoint is unknown. Without a `state`, none is stored. */
  #known: { state: Uint8Array | undefined; sequence: bigint } | undefined;
  readonly #writes = new Set<Promise<unknown>>();

  constructor(
    private readonly session: Session,
    private readonly name: string,
    private readonly token: bigint,
  ) {}

  /** Takes the checkpoint from the answer to an acquire, unless it is known already. */
  receive(delivered: LeaseCheckpoint | undefined): void {
    if (delivered) this.#known ??= { state: delivered.state, sequence: 0n };
  }

  read(): unknown {
    if (!this.#known) {
      const problem = `the checkpoint of lease ${JSON.stringify(this.name)} did not come with its grant, so it is unknown`;
      const remedy =
        "Only the elections of agent.leader have one, and a tenant's number of them is limited. Retire unused elections";
      throw new TenureError(`${problem}. ${remedy}`, { reason: "ELECTION_NOT_FOUND" });
    }
    return decodeValue(Buffer.from(this.#known.state ?? []));
  }

  async write(state: Uint8Array): Promise<void> {
    const { session, name, token } = this;
    const sequence = ++lastSequence;
    const write = session.call("checkpointLease", { name, token, sequence, state });
    this.#writes.add(write);
    try {
      await write;
    } catch (error) {
      const isLaterOneStored = error instanceof TenureError && error.reason === "CHECKPOINT_SUPERSEDED";
      if (!isLaterOneStored) throw error;
    } finally {
      this.#writes.delete(write);
    }
    if (sequence > (this.#known?.sequence ?? 0n)) this.#known = { state, sequence };
  }

  get isWriting(): boolean {
    return this.#writes.size > 0;
  }

  /** Waits for the writes that have started so far. */
  settled(): Promise<unknown> {
    return Promise.allSettled(this.#writes);
  }
}
