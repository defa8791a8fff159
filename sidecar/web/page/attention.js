// The jobs that need attention, with one row for each cause.

import { jobActions } from './actions.js'
import { call, canAct } from './api.js'
import { button, confirmAction } from './dialog.js'
import { condition, h, jobLink, link, occurrenceUrl, pluralize, section } from './dom.js'
import { describeRejections, listMembers, retryGroup, sendAll } from './retry.js'
import { renderTime, renderTimes } from './units.js'

// For each cause: its section of the runbook, and its phrase for one job and for many.
const CAUSES = {
  HELD: ['TenureJobHeld', 'needs review', 'need review'],
  FAILED: ['TenureJobFailed', 'is failing', 'are failing'],
  MISSED: ['TenureJobMissed', 'did not run', 'did not run'],
  AUTOMATIC_PAUSE: ['TenureJobFailed', 'has work queued behind an automatic pause', 'have work queued behind an automatic pause'],
  BUDGET_MISSING: ['why-did-it-not-run', 'names a missing budget', 'name a missing budget'],
  BUDGET_EXHAUSTED: ['TenureBudgetSpent', 'has an exhausted budget', 'have an exhausted budget'],
  NO_WORKER: ['TenureJobWithoutWorker', 'has no agent', 'have no agent'],
  NO_FREE_SLOT: ['TenureJobLate', 'has no free slot', 'have no free slot'],
  WAITING: ['TenureJobLate', 'is late', 'are late'],
  OVERDUE: ['TenureJobNotDoneInTime', 'is overdue', 'are overdue'],
}
const lookUp = ({ cause = '' }) => CAUSES[cause.replace('JOB_CAUSE_', '')]

export const runbookLink = job => lookUp(job) && h('a', { href: `#/runbook/${lookUp(job)[0]}` }, 'What to do')
export const describeCauses = (causes = []) => causes.map(each => `${pluralize(Number(each.jobs), 'job')} ${lookUp(each)[Number(each.jobs) === 1 ? 1 : 2]}`)

// `showJobs(group)` restricts the table of all jobs to one group.
export function attentionList({ groups, groupsTotal }, showJobs, reload) {
  const rows = groups.map((group, index) => Number(group.count) === 1 ? jobRow(group, reload) : groupRow(group, index, showJobs, reload))
  const hidden = Number(groupsTotal) > groups.length && h('span', { class: 'soft' }, `${groups.length} of ${pluralize(Number(groupsTotal), 'cause')}. The table of all jobs has the rest.`)
  return section('Needs attention', hidden, h('ul', { class: 'attention' }, rows))
}

const links = ({ example, budget }) => [budget && h('a', { href: '#/budgets' }, 'Budgets'), runbookLink(example), link(example.runbookUrl, 'Job runbook')]
const explanation = job => [renderTimes(job.explanation), job.dueWallMs && ['. ', h('a', { href: occurrenceUrl({ ...job, job: job.name }) }, 'What happened', h('span', { class: 'hidden' }, ` to ${job.name}`))]]
const otherwise = job => h('p', { class: 'soft' }, 'If no one acts: ', renderTimes(job.otherwise), '.')

function jobRow(group, reload) {
  const job = group.example
  return h('li', { class: 'need', 'data-job': `${job.tenant}/${job.name}` },
    h('div', null, condition(job), h('div', { class: 'soft' }, renderTime(job.sinceWallMs, ''))),
    h('div', null, jobLink(job), h('div', { class: 'soft' }, 'owner ', job.owner)),
    h('div', null, h('p', null, explanation(job)), otherwise(job)),
    h('div', { class: 'acts' }, jobActions(job, reload, Number(job.failedTriggers) > 0 && (() => retryGroup(group, reload))), links(group)))
}

function groupRow(group, index, showJobs, reload) {
  const job = group.example, count = Number(group.count), more = count - group.names.length
  const jobs = `${pluralize(count, 'job')} of ${job.tenant}`
  const action = (text, onclick) => button(text, onclick, `${jobs}, cause ${index + 1}`)
  return h('li', { class: 'need group' },
    h('div', null, condition(job), h('div', { class: 'soft' }, renderTime(group.sinceWallMs, ''))),
    h('div', null, h('b', null, jobs), h('div', { class: 'soft' }, group.names.join(', '), more > 0 && ` and ${more.toLocaleString('en')} more`),
      h('div', { class: 'soft' }, group.owners > 1 ? `${group.owners} owners` : `owner ${job.owner}`)),
    h('div', null, h('p', null, h('b', null, group.summary)), h('p', null, 'For example, ', jobLink(job), ': ', explanation(job)), otherwise(job)),
    h('div', { class: 'acts' },
      canAct() && group.retryState && action('Retry all…', () => retryGroup(group, reload)),
      canAct() && job.cause === 'JOB_CAUSE_AUTOMATIC_PAUSE' && action('Resume all…', () => resumeGroup(group, reload)),
      action('Show jobs', () => showJobs(group)), links(group)))
}

function resumeGroup(group, reload) {
  let jobs = []
  confirmAction({
    question: `Resume ${pluralize(Number(group.count), 'job')} of ${group.example.tenant}?`, submitLabel: 'Resume all', reload,
    preview: async () => {
      jobs = await listMembers(group)
      if (!jobs.length) throw new Error('Nothing can be resumed: the group has changed in the meantime.')
      return [`The automatic pause of ${pluralize(jobs.length, 'job')} will end, and the queued work will start.`, 'The occurrences that failed are not retried. A job that keeps failing is paused again.']
    },
    perform: async (by, _, progress) => {
      const rejections = await sendAll(jobs, (job, index) => call('SwitchService.ClearSwitch', { ...by, requestId: `${by.requestId}-${index}`, tenant: job.tenant, switchId: job.switchId }), progress)
      return `${pluralize(jobs.length - rejections.length, 'job')} resumed.${describeRejections(rejections)}`
    },
  })
}
