/** Scenarios that need a session to meet a real deadline, which a starved machine can miss. */

import { LeaseLost, SessionLost } from "../../src/errors.js";

const SCALE_MAX = 8;

/**
 * Runs `scenario` with a scale of 1, 2, 4 and 8 for its times and names, until it keeps its sessions and leases.
 * Every other error fails at once, and so does a loss at the largest scale.
 */
export async function withGrowingSlack(scenario: (scale: number) => Promise<void>): Promise<void> {
  for (let scale = 1; ; scale *= 2) {
    try {
      return await scenario(scale);
    } catch (error) {
      if (scale === SCALE_MAX || !(error instanceof SessionLost || error instanceof LeaseLost)) throw error;
      console.warn(`repeating the scenario after ${error}`);
    }
  }
}
