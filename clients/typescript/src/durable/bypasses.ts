/**
 * Keeps a strict run's stored result or checkpoint from hiding an earlier effect that the run has not reached.
 *
 * A *cover* is a call that encloses effects, or the checkpoint. Its replay reaches those effects. If a later attempt
 * stores it after taking another path, the journal first records which of them it has bypassed.
 */

import { listBypassed } from "./decisions.js";
import type { RunState } from "./state.js";

/** Call this before a cover is stored. `cover` is a call's id, or `CHECKPOINT`. */
export async function saveBypassed({ context, facts, replay }: RunState, cover: string): Promise<void> {
  if (!facts.isStrict || !context.message.hasPath) return;
  await replay.load();
  const ids = listBypassed(facts, cover);
  if (ids.join() === (replay.journal.bypassed[cover] ?? []).join()) return;
  replay.journal.bypassed[cover] = ids;
  replay.journal.needsSaving = true;
  await replay.save();
}
