// The job view: the job's occurrences and their outcomes, its active runs, and its revisions with diffs.

import { backfill, interrupt, jobActions, rollBack, settle, trigger } from './actions.js'
import { call, canAct, listAll } from './api.js'
import { approvals } from './approvals.js'
import { runbookLink } from './attention.js'
import { button } from './dialog.js'
import { differences } from './differences.js'
import { author, condition, h, link, outcome, pluralize, recent, section, state } from './dom.js'
import { doubts, explainOccurrence, loadDoubts } from './doubts.js'
import { lossNote, renderProgress, totals } from './progress.js'
import { describeReason, isContinuable, withoutCommand } from './reasons.js'
import { retry } from './retry.js'
import { cost, duration, now, renderTime, renderTimes } from './units.js'

export async function load(tenant, name) {
  const of = { tenant, name }
  const [{ job }, { occurrences = [], nextPageToken: hasOlder }, { revisions = [] }, runs, upcoming, overview, pending, held] = await Promise.all([
    call('JobService.GetJob', of),
    call('JobService.ListOccurrences', { tenant, job: name, pageSize: 50 }),
    call('JobService.ListJobRevisions', of),
    listAll('JobService.ListRuns', { tenant, job: name }, 'runs'),
    call('JobService.PreviewJob', { ...of, count: 3 }),
    call('OverviewService.GetOverview', { tenant, search: `${tenant}/${name}`, pageSize: 500, omitTroubled: true }),
    call('ApprovalService.ListApprovals', { tenant, job: name }),
    listAll('JobService.ListOccurrences', { tenant, job: name, heldOnly: true }, 'occurrences'),
  ])
  const summary = overview.jobs?.find(each => each.name === name) ?? { ...of, condition: 'JOB_CONDITION_FINE' }
  return { job, occurrences, hasOlder, revisions, runs, next: upcoming.due ?? [], summary, waiting: pending.approvals ?? [], waitingTotal: Number(pending.total ?? 0), held, inDoubt: await loadDoubts([...occurrences, ...held]) }
}

export function show({ job, occurrences, hasOlder, revisions, runs, next, summary, waiting, waitingTotal, held, inDoubt }, reload) {
  document.title = `${job.name} · Tenure`
  const { spec } = job, total = name => Number(job[`${name}Total`] ?? 0)
  const wanted = total('succeeded') + total('failed') + total('missed') + total('unknown')
  const facts = {
    Owner: spec.owner, 'Last success': renderTime(summary.lastSuccessWallMs, 'never'), 'Next due': renderTime(job.nextDueWallMs, 'not scheduled'),
    Succeeded: wanted ? `${total('succeeded')} of ${wanted}` : 'none yet', Agents: `${job.workers ?? 0}, ${pluralize(job.freeSlots ?? 0, 'slot')} free`, Revision: `${job.revision} by ${author(job.changedIdentity, job.changedBy)}`,
  }
  if (spec.protected) facts.Protected = 'Only operators can change it'
  if (job.cost) Object.assign(facts, { 'Cost of last run': cost(job.cost.last), 'Total cost': cost(job.cost.total) })
  if (job.cost?.budgets) facts.Budget = h('a', { href: '#/budgets' }, job.cost.budgets.join(', '))
  const actions = jobActions(summary, reload).filter(each => each.textContent !== 'Backfill…')
  // Do not offer a trigger or a backfill while an occurrence is held, because either could repeat its effects.
  const mayRun = canAct() && !held.length && !inDoubt.total
  return [
    h('p', null, h('a', { href: '#/' }, 'All jobs'), ` / ${job.tenant}`),
    h('div', { class: 'head job-head' }, h('h1', { tabindex: -1 }, job.name), waiting.length > 0 && summary.condition === 'JOB_CONDITION_FINE' ? state('held', 'Needs approval') : condition(summary),
      h('div', { class: 'acts' }, actions, mayRun && [button('Backfill a period…', () => backfill(job, reload)), button('Run now…', () => trigger(job, reload))], runbookLink(summary), link(spec.runbookUrl, 'Job runbook'))),
    summary.explanation && h('p', { class: 'say' }, renderTimes(summary.explanation), '. If no one acts: ', renderTimes(summary.otherwise), '.'),
    h('dl', { class: 'facts' }, Object.entries(facts).map(([name, value]) => h('div', null, h('dt', null, name), h('dd', null, value)))),
    inDoubt.total > 0 && doubts(inDoubt, reload),
    waiting.length > 0 && approvals(waiting, waitingTotal, reload),
    h('div', { class: 'columns' },
      section('Occurrences', recent(summary.recent), h('ol', { class: 'due' }, occurrenceList(job, occurrences, held, revisions, next, reload)),
        hasOlder && h('p', { class: 'soft pages' }, 'Older occurrences are not shown. ', h('code', null, 'tenure job occurrences'), ' lists them.')),
      h('div', null, activeRuns(runs, reload),
        section('Definition', null, spec.description && h('p', null, spec.description), h('p', null, job.scheduleText)),
        revisionList(job, revisions, reload))),
  ]
}

// List upcoming and past occurrences, newest first, interleaved with the changes to the job's definition.
function occurrenceList(job, occurrences, held, revisions, next, reload) {
  const oldest = Number(occurrences.at(-1)?.dueWallMs ?? Infinity)
  const changed = revisions.filter(each => Number(each.wallMs) >= oldest)
  const rows = [
    ...next.map(each => [each.dueWallMs, h('li', null, renderTime(each.dueWallMs), h('span', { class: 'soft' }, 'Due'), '')]),
    [now(), h('li', { class: 'between' }, h('b', null, 'Now'))],
    ...occurrences.map(row => [row.dueWallMs, due(job, row, held, reload)]),
    ...changed.map(each => [each.wallMs, h('li', { class: 'between' }, renderTime(each.wallMs), h('span', { class: 'across' }, `${author(each.identity, each.actor)} applied revision ${each.revision}`, each.reason && [': ', h('q', null, each.reason)]))]),
  ]
  return rows.sort(([one], [other]) => Number(other) - Number(one)).map(([, row]) => row)
}

const BACKFILLABLE = ['MISSED', 'SKIPPED', 'FAILED', 'CANCELLED']

function due(job, row, held, reload) {
  const many = Number(row.count ?? 0) > 1
  const details = h('details', { ontoggle: async event => {
    if (!event.target.open || event.target.dataset.loaded) return
    event.target.dataset.loaded = 'yes'
    event.target.append(await loadDetails(row))
  } }, h('summary', null, withoutCommand(row.error) || describeReason(row.reason) || 'Details'))
  const subject = `the occurrence due ${new Date(Number(row.dueWallMs)).toISOString()}${Number(row.sequence) ? `, sequence ${row.sequence}` : ''}`
  const canBackfill = !row.canRetry && BACKFILLABLE.includes(row.state.replace('OCCURRENCE_STATE_', '')) && !Number(row.sequence) && !held.some(each => each.dueWallMs === row.dueWallMs)
  const actions = [
    row.canRetry && button('Retry…', () => retry(job, row, reload), subject),
    (row.held || isContinuable(row)) && button('Settle…', () => settle(job, reload, row), subject),
    canBackfill && button('Backfill…', () => backfill(job, reload, row), subject),
  ].filter(Boolean)
  return h('li', null, h('div', null, renderTime(row.dueWallMs), many && h('div', { class: 'soft' }, `and ${row.count - 1} earlier`)), outcome(row), h('div', { class: 'story' }, details, row.progress && h('div', { class: 'soft' }, totals(row.progress)), cost(row.cost, '') && h('div', { class: 'soft' }, cost(row.cost)), canAct() && actions.length > 0 && h('div', { class: 'acts' }, actions)))
}

async function loadDetails(row) {
  try {
    const { explanation, occurrence = {} } = await explainOccurrence(row), steps = occurrence.steps ?? []
    return h('div', null, h('p', null, renderTimes(explanation)), h('ol', null, steps.map(step =>
      h('li', null, renderTime(step.wallMs), ' ', [step.what.replaceAll('_', ' '), step.cause, step.agent, step.host, step.actor && `by ${author(step.identity, step.actor)}`, withoutCommand(step.reason)].filter(Boolean).join(', ')))), renderProgress(occurrence), occurrence.lostSteps && h('p', { class: 'soft' }, lossNote([occurrence])))
  } catch (error) {
    return h('p', { class: 'wrong' }, error.message)
  }
}

function activeRuns(runs, reload) {
  const rows = runs.map(run => h('li', null, h('b', null, run.agent || run.sessionId), ` on ${run.host || 'an unknown host'}, attempt ${run.attempt}, due `, renderTime(run.dueWallMs),
    `, ${duration(Number(run.remainingMs ?? 0))} left `, canAct() && button('Interrupt…', () => interrupt(run, reload), run.runId)))
  return section('Active runs', null, rows.length ? h('ul', null, rows) : h('p', { class: 'soft' }, 'None.'))
}

function revisionList(job, revisions, reload) {
  const rows = revisions.map((revision, index) => h('li', null, h('b', null, revision.revision), ' ', renderTime(revision.wallMs), ` by ${author(revision.identity, revision.actor)} `,
    revision.reason && h('q', null, revision.reason), revisions[index + 1] && h('div', { class: 'diff' }, differences(revisions[index + 1].spec, revision.spec)),
    index === 0 ? state('fine', 'Current') : canAct() && button(`Roll back to ${revision.revision}…`, () => rollBack(job, revision.revision, reload))))
  return section('Revisions', null, h('ol', { class: 'revisions' }, rows))
}
