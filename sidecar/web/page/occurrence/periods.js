// The timeline of one occurrence: its attempts with a bar for each call, and the waits and events between them.
// `view` holds what the user has opened, and the parts of a call's details that need the API (view.js).

import { describe, h, icon, pluralize, state, word } from '../dom.js'
import { clockTime, count, dollars, elapsed, number, renderTimes, unconfirmed } from '../units.js'

// A story with more than UNFOLDED_MAX calls folds the finished ones, except for the last few of its last attempt.
const UNFOLDED_MAX = 30
const LATEST = 6
const FOLD_MIN = 3
const FOLD_MAX = 100
const SHAPES = { running: 'running', done: 'fine', reused: 'reused', failed: 'failing', unfinished: 'failing', 'in doubt': 'held', held: 'held', settled: 'fine' }

const NOTICES = {
  CALL_NOTICE_MERGED: 'merged', CALL_NOTICE_OTHER_ARGUMENTS: 'changed', CALL_NOTICE_SKIPPED: 'skipped',
  CALL_NOTICE_OTHER_PROMPT: 'changed', CALL_NOTICE_STATE_NOT_RESTORED: 'not restored',
}

const kindOf = call => word(call.kind, 'CALL_KIND_')
export const stateOf = call => word(call.state, 'CALL_STATE_')
export const shapeOf = call => call.notice ? 'late' : SHAPES[stateOf(call)] ?? 'late'
const sum = (items, of) => items.reduce((total, each) => total + number(of(each)), 0)
export const sumCosts = items => ({ usdMicros: sum(items, each => each.cost?.usdMicros), tokens: sum(items, each => each.cost?.tokens) })
const endOf = call => number(call.offsetMs) + number(call.durationMs)
const figures = (ms, cost) => [h('span', { class: 'figure' }, elapsed(ms)),
  h('span', { class: 'figure' }, number(cost?.tokens) > 0 && [count(cost.tokens), h('i', null, ' tokens')]), h('span', { class: 'figure' }, number(cost?.usdMicros) > 0 && dollars(cost.usdMicros, 4))]

export function periods(all, view) {
  const last = all.findLast(each => each.attempt)
  const isLong = sum(all, each => each.calls?.length) > UNFOLDED_MAX
  return h('ol', { class: 'periods' }, all.map(period => {
    const { attempt, calls = [], open } = period
    const isWait = period.kind === 'PERIOD_KIND_WAIT'
    const shape = isWait ? 'late' : open ? 'running' : period.failed ? 'failing' : period === last && view.succeeded ? 'fine' : 'skipped'
    const span = calls.reduce((most, call) => Math.max(most, endOf(call)), number(period.durationMs) || 1)
    const groups = isLong ? fold(period, period === last, view) : calls.map(call => [call])
    return h('li', { class: attempt && 'attempt', 'data-key': period.runId ?? attempt }, clockTime(period.startedWallMs), icon(shape),
      h('div', null,
        h('div', { class: 'line' }, h('div', { class: 'what' }, attempt && [h('h3', null, `Attempt ${attempt}`), h('span', { class: 'soft' }, ` ${period.replica ?? ''} · `)],
          h('span', { class: period.failed && 'wrong' }, renderTimes(period.text)), [period.detail, unconfirmed(period.inDoubt)].map(line => line && h('p', { class: 'soft' }, line))), (attempt || isWait) && figures(number(period.durationMs), period.cost)),
        period.callsOmitted && h('p', { class: 'line' }, h('span', { class: 'what soft' }, `${pluralize(period.callsOmitted, 'call')} no longer kept.`)),
        calls.length > 0 && [h('div', { class: 'line scale', 'aria-hidden': 'true' }, h('span', { class: 'track' }, [0, span / 2, span].map(ms => h('span', null, ms ? elapsed(ms) : '0')))),
          h('ol', null, groups.map(group => h('li', { 'data-key': group[0].number }, callRow(group, period, span, view))))]))
  }))
}

// Group consecutive calls that have finished normally, and that the user has not opened or focused.
function fold({ attempt, calls = [] }, isLast, { pinned }) {
  const noticed = new Set(calls.filter(call => call.notice).slice(0, UNFOLDED_MAX))
  const isQuiet = (call, at) => !noticed.has(call) && /_(DONE|REUSED)$/.test(call.state) && !pinned.has(`${attempt}/${call.number}`) && !(isLast && at >= calls.length - LATEST)
  const size = isLast || pinned.has(attempt) ? FOLD_MAX : Infinity
  const groups = []
  let previous = null
  calls.forEach((call, at) => {
    const key = isQuiet(call, at) ? Math.floor(at / size) : null
    if (key !== null && key === previous) groups.at(-1).push(call)
    else groups.push([call])
    previous = key
  })
  return groups.flatMap(group => group.length < FOLD_MIN ? group.map(call => [call]) : [group])
}

// Render one call, or a folded group. Both have the same elements, so the focus stays in place when a group unfolds.
function callRow(calls, { attempt }, span, view) {
  const [first] = calls
  const isGroup = calls.length > 1
  const key = call => `${attempt}/${call.number}`
  const start = number(first.offsetMs)
  const ms = calls.reduce((most, call) => Math.max(most, endOf(call)), 0) - start
  const reused = calls.filter(call => stateOf(call) === 'reused').length
  const mixed = reused > 0 && reused < calls.length
  const shape = mixed ? 'fine' : shapeOf(first)
  const names = [...new Set(calls.map(call => call.name))]
  function unfold(event) {
    event.preventDefault()
    for (const each of calls.length > FOLD_MAX ? [attempt] : calls.map(key)) view.pinned.add(each)
    view.redraw()
  }
  const line = h('summary', { class: `line ${shape}-call`, onclick: isGroup && unfold, onfocus: !isGroup && (() => view.pinned.add(key(first))) },
    h('span', { class: 'name', title: describe(first) }, isGroup ? [h('b', null, pluralize(calls.length, 'call')), h('span', { class: 'soft' }, ` ${names.slice(0, 3).join(', ')}${names.length > 3 ? ', …' : ''}`)] : callName(first)),
    state(shape, mixed ? `${count(reused)} reused` : (!isGroup && NOTICES[first.notice]) || stateOf(first)),
    h('span', { class: 'track' }, h('span', { class: `span ${kindOf(first)} ${shape}` })), figures(ms, sumCosts(calls)))
  line.style.cssText = `--depth: ${Math.min(first.depth ?? 0, 5)}; --start: ${100 * start / span}%; --width: ${100 * ms / span}%`
  return view.disclose(key(first), line, () => view.callDetails(first, key(first)))
}

export const callName = call => [h('span', { class: `kind ${kindOf(call)}` }, kindOf(call)), ' ', h('b', null, call.name), call.detail && h('span', { class: 'soft' }, ` ${call.detail}`)]
