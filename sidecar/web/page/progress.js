// Lists the steps and effects of an occurrence, with their state and duration.

import { h, pluralize, state, table, word } from './dom.js'
import { withoutCommand } from './reasons.js'
import { duration } from './units.js'

// A list with more than LISTED_MAX entries is summarised by name. Only its latest entries and those in doubt are shown.
const LISTED_MAX = 20, LATEST_MAX = 5, GROUPS_MAX = 10
const SHAPES = { running: 'running', done: 'fine', 'not done': 'skipped', 'in doubt': 'held', failed: 'failing', 'not stored': 'late' }

const stateOf = entry => word(entry.state, 'PROGRESS_STATE_')
const kindOf = entry => word(entry.kind, 'PROGRESS_KIND_')
export const isInDoubt = entry => stateOf(entry) === 'in doubt'
export const doubtCount = occurrence => Number(occurrence.progress?.effectsInDoubt ?? 0)
export const describe = entry => `${entry.name || entry.key}${entry.detail ? ` (${entry.detail})` : ''}`

export function totals(progress) {
  const doubts = Number(progress.effectsInDoubt ?? 0)
  return `${pluralize(Number(progress.steps ?? 0), 'step')}, ${pluralize(Number(progress.effects ?? 0), 'effect')}${doubts ? `, ${doubts} in doubt` : ''}`
}

// Return a warning if any of these occurrences lacks step results.
export function lossNote(rows) {
  const lost = rows.map(row => row.lostSteps).filter(Boolean)
  const what = lost.length > 1 ? `results of ${lost.length} occurrences, such as ${lost[0]}` : lost[0]
  return what && `Evicted from the full step store, or never stored: ${what}. Those steps run again. If an effect changes as a result, it is held for review and not repeated.`
}

export function renderProgress({ progress }) {
  const entries = progress?.entries ?? []
  if (!entries.length) return null
  const unlisted = Number(progress.steps ?? 0) + Number(progress.effects ?? 0) - entries.length
  const note = unlisted > 0 && h('p', { class: 'soft' }, `${unlisted} earlier steps and effects are not listed.`)
  if (entries.length <= LISTED_MAX) return h('div', null, entryTable(entries), note)
  const latest = new Set([...entries.filter(entry => stateOf(entry) !== 'done').slice(-LATEST_MAX), ...entries.slice(-LATEST_MAX)])
  return h('div', null, entryTable(groups(entries), 'Summary'), entryTable(entries.filter(entry => latest.has(entry) || isInDoubt(entry)), 'Latest, and in doubt'),
    h('details', null, h('summary', null, `All ${entries.length}`), entryTable(entries)), note)
}

function groups(entries) {
  const found = new Map()
  for (const { kind, state, name = 'unnamed', durationMs = 0 } of entries) {
    const key = `${kind} ${state} ${name}`, group = found.get(key) ?? { kind, state, name, count: 0, durationMs: 0 }
    found.set(key, { ...group, count: group.count + 1, durationMs: group.durationMs + Number(durationMs) })
  }
  const largest = [...found.values()].sort((one, other) => other.count - one.count).slice(0, GROUPS_MAX)
  return largest.map(group => ({ ...group, name: `${group.count} × ${group.name}` }))
}

const entryTable = (entries, title = 'Steps and effects') => table([[title], ['State'], ['Duration']], entries.map(entry => [
  [h('span', { class: 'soft' }, kindOf(entry), ' '), describe(entry), entry.error && h('div', { class: 'soft' }, withoutCommand(entry.error))],
  state(SHAPES[stateOf(entry)] ?? 'skipped', stateOf(entry)), duration(Number(entry.durationMs ?? 0))]), 'progress')
