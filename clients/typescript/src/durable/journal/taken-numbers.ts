/** The numbers of the identical calls of a step that are running or have returned. */

export class TakenNumbers {
  readonly #numbers = new Set<number>();
  /** The search for a number starts here. From 0, it would take quadratic time over many calls. */
  lowestFree = 0;

  has(number: number): boolean {
    return this.#numbers.has(number);
  }

  add(number: number): void {
    this.#numbers.add(number);
    while (this.#numbers.has(this.lowestFree)) this.lowestFree++;
  }

  delete(number: number): void {
    this.#numbers.delete(number);
    this.lowestFree = Math.min(this.lowestFree, number);
  }
}
