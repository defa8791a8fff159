/** Limits the bytes of unanswered requests on one stream. */

/**
 * A renewal waits behind every request that was sent before it, here and between the voters. So only this much is sent
 * ahead of the answers, or a single larger request. That takes a few seconds at 10 Mbit/s.
 */
const UNANSWERED_BYTES_MAX = 1024 * 1024;

export class Window {
  private readonly sizes = new Map<bigint, number>();
  private total = 0;

  /** Counts a request until its answer, or returns false if it must wait. */
  admit(operationId: bigint, size: number): boolean {
    this.release(operationId); // Two copies of a running operation get one answer.
    if (this.total && this.total + size > UNANSWERED_BYTES_MAX) return false;
    this.sizes.set(operationId, size);
    this.total += size;
    return true;
  }

  release(operationId: bigint): void {
    this.total -= this.sizes.get(operationId) ?? 0;
    this.sizes.delete(operationId);
  }
}
