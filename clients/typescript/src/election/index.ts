/** The entry point of election, for api/wiring.ts. */

export { leaderName, toLeaderSettings } from "./leader-options.js";
export { Leader, leadingIn } from "./leaders.js";
