/** Limits the bytes of unanswered requests on one stream, and notices when its messages pile up. */

/**
 * A renewal waits behind every request that was sent before it, here and between the voters. So only this much is sent
 * ahead of the answers, or a single larger request. That takes a few seconds at 10 Mbit/s.
 */
const UNANSWERED_BYTES_MAX = 1024 * 1024;
/**
 * A message costs a sidecar more than an operation, and a keepalive waits behind those that it has not read. Beyond this
 * many, operations pause after each message for half the age of the oldest, so that the next one carries more.
 */
const UNREAD_MAX = 16;
const PAUSE_MAX_MS = 250;

export class FlowControl {
  private readonly sizes = new Map<bigint, number>();
  private total = 0;
  /** The messages that the sidecar may not have read. */
  private readonly unread: { firstId: bigint; sentAt: number }[] = [];
  private sentAt = 0;

  /** The earliest time for the next message with operations. */
  get opensAt(): number {
    const [oldest] = this.unread;
    if (!oldest || this.unread.length <= UNREAD_MAX) return 0;
    return this.sentAt + Math.min((this.sentAt - oldest.sentAt) / 2, PAUSE_MAX_MS);
  }

  noteMessage(firstId: bigint, sentAt: number): void {
    this.unread.push({ firstId, sentAt });
    this.sentAt = sentAt;
  }

  /** Notes that the sidecar has read the keepalive that was sent at `sentAt`, and so all earlier messages. */
  noteAcknowledgement(sentAt: number): void {
    while (this.unread[0] && this.unread[0].sentAt < sentAt) this.unread.shift();
  }

  noteAnswer(operationId: bigint): void {
    this.release(operationId);
    while (this.unread[0] && this.unread[0].firstId <= operationId) this.unread.shift();
  }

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
