// The dialog that settles many effects in doubt. It reads its calls once, and sends each answer with the key and the
// attempt that it has shown. So a call that came into doubt later, or again, is never settled unseen.

import { call, listAll } from '../api.js'
import { choice, confirmAction, field, showNotice } from '../dialog.js'
import { describe, h, occurrenceUrl, pluralize } from '../dom.js'
import { describeAction } from './doubts.js'
import { describeRejections, listLaterEffects, sendAll } from '../retry.js'
import { renderTime } from '../units.js'

const NAMED_MAX = 5
const wordsOf = (text = '') => new Set(text.match(/[\p{L}\p{N}_]+(?:[-.@+][\p{L}\p{N}_]+)*/gu))
const nameSome = words => `${words.slice(0, NAMED_MAX).join(', ')}${words.length > NAMED_MAX ? ` and ${words.length - NAMED_MAX} more` : ''}`

export async function settleGroup({ example: { tenant }, doubt, question }, reload) {
  const rows = await listAll('JobService.ListOccurrences', { tenant, doubt }, 'occurrences')
  const calls = rows.flatMap(row => (row.progress?.entries ?? []).map(entry => ({ row, entry, box: h('input', { type: 'checkbox' }) })))
  if (!calls.length) return showNotice('These calls have been settled in the meantime.')
  calls.sort((one, other) => one.row.dueWallMs - other.row.dueWallMs)
  const actions = question.actions.filter(action => action.resolveRecord)
  const labels = Object.fromEntries(actions.map(action => [action.name, action.label]))
  const forSelected = Object.assign(choice('selected', { '': 'Choose…', ...labels }), { required: true })
  const forOthers = choice('others', { '': 'Leave them held', ...labels })
  const answerFor = ({ box }) => actions.find(action => action.name === (box.checked ? forSelected : forOthers).value)
  let laterEffects = null
  let previewed = []
  confirmAction({
    question: `Settle ${pluralize(calls.length, 'call')}${doubt.function ? ` of ${doubt.function}` : ''}`, submitLabel: 'Settle', reload,
    fields: [h('p', null, [question.text, ...question.notes ?? []].join(' ')), ...checklist(calls),
      h('div', { class: 'filters' }, field('Answer for the selected calls', forSelected), field('Answer for the others', forOthers))],
    preview: async () => {
      const warnings = await (laterEffects ??= listLaterEffects(rows))
      previewed = calls.map(each => ({ ...each, action: answerFor(each) })).filter(each => each.action)
      if (!forSelected.value) return actions.map(action => [h('b', null, `${action.label}: `), action.text])
      if (!previewed.length) throw new Error('Select at least one call.')
      const left = calls.length - previewed.length
      return [...[...Map.groupBy(previewed, each => each.action)].flatMap(([action, own]) => describeAction(action, `${action.label}, for ${pluralize(own.length, 'call')}. `)),
        previewed.some(each => each.action.takesResult) && 'If a handler needs the result, leave that call held, and settle it on the page of its occurrence.',
        left > 0 && `${pluralize(left, 'call')} will stay held.`, ...warnings, 'Only the calls that are listed here are settled. This cannot be undone.']
    },
    perform: async (by, _, progress) => {
      const rejections = await sendAll(previewed, ({ entry, action }, index) => call('DedupService.ResolveRecord', {
        ...action.resolveRecord, ...by, requestId: `${by.requestId}-${index}`, tenant, key: entry.key, attempt: entry.recordAttempt,
      }), progress)
      return `${previewed.length - rejections.length} of ${pluralize(calls.length, 'call')} settled.${describeRejections(rejections)}`
    },
  })
}

// Return the list of calls, and the controls that select from it.
function checklist(calls) {
  const all = h('input', { type: 'checkbox', 'aria-label': 'Select all', onchange: () => select(() => all.checked) })
  const total = h('span')
  const ignored = h('p', { class: 'warning', role: 'status' })
  const byWord = Map.groupBy(calls.flatMap(each => Array.from(wordsOf(each.entry.detail || each.entry.key), word => [word, each])), ([word]) => word)
  function count() {
    const selected = calls.filter(each => each.box.checked).length
    all.checked = selected === calls.length
    all.indeterminate = selected > 0 && !all.checked
    total.textContent = `${selected} of ${calls.length} selected`
  }
  function select(isWanted) {
    for (const each of calls) each.box.checked = isWanted(each)
    count()
  }
  // A word that several calls share, such as the name of an argument, identifies none of them.
  function selectByIds({ target }) {
    const { one = [], several, none } = Object.groupBy(wordsOf(target.value), word => ['none', 'one'][byWord.get(word)?.length ?? 0] ?? 'several')
    const named = new Set(one.map(word => byWord.get(word)[0][1]))
    select(each => named.has(each))
    ignored.textContent = ['Check the selection: only the text shown above is searched.', several && `Ignored, because several calls have it: ${nameSome(several)}.`, none && `Not in this list: ${nameSome(none)}.`].filter(Boolean).join(' ')
    // The preview must follow at once, and not when the click on Settle takes the focus away.
    target.dispatchEvent(new Event('change', { bubbles: true }))
  }
  count()
  return [h('label', { class: 'check' }, all, total), h('div', { class: 'calls', role: 'group', 'aria-label': 'Calls', onchange: count }, calls.map(callLine)),
    field('Or select by ids, pasted from the receiver’s records', h('textarea', { rows: 2, spellcheck: 'false', oninput: selectByIds })), ignored]
}

const callLine = ({ row, entry, box }) => h('div', null,
  h('label', { class: 'check' }, box, entry.detail || entry.key),
  h('span', { class: 'soft' }, h('a', { href: occurrenceUrl(row), target: '_blank', rel: 'opener' }, row.job), ' ', renderTime(entry.startedWallMs, '')),
  entry.standsFor && h('p', null, `Earlier call: ${describe(entry.standsFor)}`),
  entry.error && h('p', { class: 'soft brief', title: entry.error }, entry.error))
