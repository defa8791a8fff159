// Lists a job's effects in doubt, each with the buttons that settle it.

import { call, canAct } from './api.js'
import { button, confirmAction, field } from './dialog.js'
import { h, pluralize, section, state } from './dom.js'
import { describe, doubtCount, isInDoubt } from './progress.js'
import { withoutCommand } from './reasons.js'
import { renderTime } from './units.js'

// Each listed occurrence costs one API call per refresh, so the list is capped.
const OCCURRENCES_MAX = 10

export async function explainOccurrence(row) {
  const { explanation, occurrences = [], job } = await call('JobService.ExplainOccurrence', { tenant: row.tenant, job: row.job, dueWallMs: row.dueWallMs })
  return { explanation, job, occurrence: occurrences.find(each => (each.sequence ?? '0') === (row.sequence ?? '0')) }
}

// Load the effects in doubt of the oldest occurrences. A backfill shares its effects with the scheduled occurrence,
// so rows are deduplicated by idempotency key.
export async function loadDoubts(rows) {
  const doubtful = [...new Map(rows.filter(doubtCount).map(row => [row.idempotencyKey, row])).values()].sort((one, other) => one.dueWallMs - other.dueWallMs)
  const found = await Promise.all(doubtful.slice(0, OCCURRENCES_MAX).map(async row =>
    ((await explainOccurrence(row)).occurrence?.progress?.entries ?? []).filter(isInDoubt).map(entry => ({ row, entry }))))
  return { listed: found.flat(), total: doubtful.reduce((sum, row) => sum + doubtCount(row), 0) }
}

export function doubts({ listed, total }, reload) {
  const rows = listed.map(({ row, entry }, index) => {
    const earlier = entry.standsFor
    const answer = (text, happened, newPath) => Object.assign(button(text, () => settleEffect(row, entry, happened, newPath, reload)), { ariaLabel: `${text} ${describe(entry)}, number ${index + 1}` })
    return h('li', { class: 'need' },
      h('div', null, state('held', earlier ? 'Not started' : 'In doubt'), h('div', { class: 'soft' }, renderTime(entry.startedWallMs))),
      h('div', null, h('b', null, describe(entry)), h('div', { class: 'soft' }, 'due ', renderTime(row.dueWallMs))),
      h('div', null, h('div', null, earlier ? `Its attempt did not reach the earlier call ${describe(earlier)}, so it may be the same work.` : withoutCommand(entry.error) || 'The agent was lost while this effect was running.'), h('code', { class: 'soft' }, entry.key)),
      h('div', { class: 'acts' }, canAct() && [answer(earlier ? 'Same work…' : 'It happened…', true), answer(earlier ? 'New work…' : 'It did not happen…', false), earlier && answer('New path…', false, true)]))
  })
  const more = total > listed.length ? ` ${total - listed.length} more are listed once these are settled.` : ''
  const advice = listed.some(({ entry }) => entry.standsFor) ? 'Check whether the work of each one is already done.' : 'Check in the other system whether each one happened.'
  return section('Effects in doubt', h('span', { class: 'soft' }, `${advice}${more}`), h('ul', { class: 'doubts' }, rows))
}

const base64 = text => btoa(Array.from(new TextEncoder().encode(text), byte => String.fromCharCode(byte)).join(''))

// Return what an answer states, and its consequence.
function describeAnswer({ standsFor }, happened, newPath) {
  if (newPath) return ['starts a new path', 'This and all later calls run, although the earlier effects were not reached. Any that is an earlier one in another form would be repeated.']
  if (standsFor && happened) return [`is the same work as ${describe(standsFor)}`, 'The new call is skipped, and returns the result of the earlier call.']
  if (standsFor) return ['is new work', 'The next attempt performs only this call. The next new call is held again, unless the earlier ones are reached.']
  if (happened) return ['happened', 'The effect is recorded as done, and is not repeated.']
  return ['did not happen', 'The next attempt performs the effect. If it did happen after all, it will happen twice.']
}

function settleEffect(row, entry, happened, newPath, reload) {
  const [statement, consequence] = describeAnswer(entry, happened, newPath)
  confirmAction({
    question: `Confirm that ${describe(entry)} ${statement}`, submitLabel: 'Settle', reload,
    fields: happened && !entry.standsFor ? [field('Result that the handler receives, as JSON (optional)', h('input', { name: 'result', placeholder: 'None', autocomplete: 'off' }))] : [],
    preview: async ({ result }) => {
      try {
        if (result) JSON.parse(result)
      } catch (error) {
        throw new Error('The result is not valid JSON. Leave it empty if the handler does not use it.', { cause: error })
      }
      return [consequence, entry.standsFor && row.restored && 'The new call may have run after the backup that this cluster was restored from.', 'This cannot be undone.']
    },
    perform: async (by, { result = '' }) => {
      const answer = happened ? { resolution: 'RESOLUTION_COMPLETED', result: base64(result) } : { resolution: 'RESOLUTION_RETRY', newPath }
      await call('DedupService.ResolveRecord', { ...by, ...answer, tenant: row.tenant, key: entry.key, attempt: entry.recordAttempt })
      return explainOccurrence(row).then(describeContinuation, () => '')
    },
  })
}

function describeContinuation({ occurrence, job }) {
  if (!occurrence) return ''
  if (doubtCount(occurrence)) return `The occurrence still has ${pluralize(doubtCount(occurrence), 'effect')} in doubt.`
  if (occurrence.held) return 'The occurrence stays held. Use its Retry button to continue it.'
  if (Number(occurrence.endedWallMs)) return 'The occurrence has ended.'
  return `The occurrence continues${job?.switchId ? ` once switch ${job.switchId} allows it` : ''}.`
}
