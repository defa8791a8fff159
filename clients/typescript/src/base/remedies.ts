/** Advice that the messages of several parts share. */

export const STORE_ELSEWHERE =
  "The limit is fixed. Store the data elsewhere, and keep only a reference: docs/guide/typescript.md#large-results";
