// The buttons and the dialog that settle an effect in doubt, or add its missing result.

import { call } from '../api.js'
import { button, confirmAction, field } from '../dialog.js'
import { describe, h, pluralize } from '../dom.js'
import { warnOfLaterEffects } from './effects.js'

// The API counts a hold of the whole path as an effect in doubt, although it is no effect.
export const pathHolds = occurrence => Number(occurrence.progress?.pathHolds ?? 0)
export const doubtCount = occurrence => Number(occurrence.progress?.effectsInDoubt ?? 0) - pathHolds(occurrence)

export async function explainOccurrence(row) {
  const { occurrences = [], job } = await call('JobService.ExplainOccurrence', { tenant: row.tenant, job: row.job, dueWallMs: row.dueWallMs })
  return { job, occurrence: occurrences.find(each => (each.sequence ?? '0') === (row.sequence ?? '0')) }
}

// The key of an effect ends with a digest instead.
const isTurn = entry => entry.standsFor && /-turn-[0-9a-f]+-lost$/.test(entry.key)

export const describeDoubt = entry => !entry.wholePath && h('p', null, isTurn(entry) ? ['Ask the model again for ', h('b', null, describe(entry)), `? It may choose ${describe(entry.standsFor)} in another form.`] : entry.standsFor ? ['Is ', h('b', null, describe(entry)), ` the same work as the earlier call ${describe(entry.standsFor)}?`] : ['Did ', h('b', null, describe(entry)), ' happen?'])

export function answers(row, entry, reload) {
  const answer = (text, happened, newPath) => button(text, () => settleEffect(row, entry, happened, newPath, reload), describe(entry))
  if (entry.wholePath) return answer('Accept the new path…', false, true)
  if (entry.lacksResult) return answer('Add the result…', true)
  if (isTurn(entry)) return [answer('Ask the model…', false), answer('New path…', false, true)]
  return entry.standsFor ? [answer('Same work…', true), answer('New work…', false), answer('New path…', false, true)] : [answer('It happened…', true), answer('It did not happen…', false)]
}

const base64 = text => btoa(Array.from(new TextEncoder().encode(text), byte => String.fromCharCode(byte)).join(''))

// Return what an answer states, and its consequence.
function describeAnswer(entry, happened, newPath) {
  const { standsFor, lacksResult } = entry
  if (lacksResult) return ['had this result', 'The effect is not repeated. The next attempt gets this result from it.']
  if (entry.wholePath) return ['and the other earlier calls are still right', 'The effects that have happened stay as they are. All new calls run, even one that is an earlier effect in another form.']
  if (newPath) return ['starts a new path', 'This and all later calls run, although the earlier effects were not reached. Any that is an earlier one in another form would be repeated.']
  if (isTurn(entry)) return ['is asked again', 'The next new effect that the model chooses is held for review.']
  if (standsFor && happened) return [`is the same work as ${describe(standsFor)}`, 'The new call is skipped, and returns the result of the earlier call.']
  if (standsFor) return ['is new work', 'The next attempt performs only this call. The next new call is held again, unless the earlier ones are reached.']
  if (happened) return ['happened', 'The effect is recorded as done, and is not repeated.']
  return ['did not happen', 'The next attempt performs the effect. If it did happen after all, it will happen twice. If a fallback has replaced it, settle it as failed with the CLI instead.']
}

function settleEffect(row, entry, happened, newPath, reload) {
  const [statement, consequence] = describeAnswer(entry, happened, newPath), asksResult = happened && !entry.standsFor
  // Leaving a field refreshes the preview. A request at that moment would swallow the click on Settle.
  const laterEffects = row.held && warnOfLaterEffects(row)
  confirmAction({
    question: `Confirm that ${describe(entry)} ${statement}`, submitLabel: 'Settle', reload,
    fields: asksResult ? [field(`Result that the handler receives, as JSON${entry.lacksResult ? '' : ' (optional)'}`, h('input', { name: 'result', required: entry.lacksResult, placeholder: '{"id": "…"}', autocomplete: 'off' }))] : [],
    preview: async ({ result }) => {
      try {
        if (result) JSON.parse(result)
      } catch (error) {
        throw new Error('The result is not valid JSON. Put a text in double quotes.', { cause: error })
      }
      return [await laterEffects, consequence,
        entry.standsFor && !newPath && !isTurn(entry) && 'This answer covers only these arguments. If they change in every attempt, compute them in a step first.',
        asksResult && !result && 'Without a result, the handler gets None (null in TypeScript), and fails if it needs one. You can add it later.',
        entry.standsFor && row.restored && 'The new call may have run after the backup that this cluster was restored from.', 'This cannot be undone.']
    },
    perform: async (by, { result = '' }) => {
      const answer = happened ? { resolution: 'RESOLUTION_COMPLETED', result: base64(result) } : { resolution: 'RESOLUTION_RETRY', newPath }
      await call('DedupService.ResolveRecord', { ...by, ...answer, tenant: row.tenant, key: entry.key, attempt: entry.recordAttempt })
      return explainOccurrence(row).then(describeContinuation, () => '')
    },
  })
}

export function giveUp({ tenant, job, dueWallMs, sequence, attempt }, reload) {
  confirmAction({
    question: `Give up this occurrence of ${tenant}/${job}?`, submitLabel: 'Give up', reload,
    preview: () => ['It ends as failed, and its remaining work is not done. The effects that have happened stay as they are.'],
    perform: async by => { await call('JobService.ResolveOccurrence', { ...by, tenant, job, dueWallMs, sequence, attempt, resolution: 'OCCURRENCE_RESOLUTION_FAILED' }) },
  })
}

function describeContinuation({ occurrence, job }) {
  if (!occurrence) return ''
  if (doubtCount(occurrence)) return `The occurrence still has ${pluralize(doubtCount(occurrence), 'effect')} in doubt.`
  if (pathHolds(occurrence)) return 'The occurrence needs review, because it cannot follow its recorded path.'
  if (occurrence.held) return 'The occurrence stays held. Use its Retry button to continue it.'
  if (Number(occurrence.endedWallMs)) return 'The occurrence has ended.'
  return `The occurrence continues${job?.switchId ? ` once switch ${job.switchId} allows it` : ''}.`
}
