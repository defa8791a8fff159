/** The entry point of election, for api/wiring.ts. */

export { leaderName, toLeaderSettings } from "./leader-options.js";
export { currentTerm, Leader } from "./leaders.js";
