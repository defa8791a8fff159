// The list of what needs a person: nodes, budgets, elections, replicas, and one row for each cause among the jobs.

import { jobActions, retireElection, releaseLease } from './actions.js'
import { call, canAct } from './api.js'
import { describeUsage, raise } from './budgets.js'
import { button, confirmAction } from './dialog.js'
import { condition, h, jobLink, leaseLink, link, occurrenceUrl, pluralize, problemOf, problemState, replica, section, state } from './dom.js'
import { settleGroup } from './occurrence/selection.js'
import { withoutHidden } from './reasons.js'
import { describeRejections, listMembers, retryGroup, sendAll } from './retry.js'
import { number, renderTime, renderTimes } from './units.js'

// The section of the on-call page for each cause. Every other cause keeps a job from running on time.
const SECTIONS = {
  HELD: '#/oncall/occurrences-are-held',
  FAILED: '#/oncall/occurrences-failed',
  AUTOMATIC_PAUSE: '#/oncall/occurrences-failed',
  BUDGET_EXHAUSTED: '#/oncall/a-budget-is-exhausted',
}
const whatToDo = href => h('a', { href }, 'What to do')
export const runbookLink = ({ cause }) => cause && whatToDo(SECTIONS[cause.replace('JOB_CAUSE_', '')] ?? '#/oncall/a-job-is-late-or-did-not-run')

const budgetName = (tenant, name) => tenant ? `${tenant}/${name}` : name
// Return the full name of the budget that blocks the group, if there is one.
const budgetOf = group => group.budget && budgetName(group.fleetBudget ? '' : group.example.tenant, group.budget)

// `showJobs(group)` restricts the table of all jobs to one group.
export function attentionList({ attention = [], groups = [], groupsTotal, nodes = [], budgets = [], troubledElections = [], sickReplicas = [] }, showJobs, reload) {
  const totalOf = kind => attention.find(each => each.kind === `ATTENTION_KIND_${kind}`)
  const named = kind => totalOf(kind)?.names ?? []
  function unlisted(kind, listed, noun) {
    const more = number(totalOf(kind)?.count) - listed.length
    return more > 0 ? [h('li', { class: 'soft pages', 'data-key': kind }, `and ${pluralize(more, noun)}`)] : []
  }
  const findBudget = name => budgets.find(each => budgetName(each.tenant, each.name) === name)
  // A budget that blocks a group of jobs is shown in that group's row.
  const hasGroup = name => groups.some(group => budgetOf(group) === name)
  const rows = [
    ...nodes.filter(node => named('NODES').includes(node.nodeId)).map(node => nodeRow(node, nodes)),
    ...named('BUDGETS').filter(name => !hasGroup(name)).map(name => budgetRow(name, findBudget(name), reload)),
    ...troubledElections.map(lease => electionRow(lease, reload)),
    ...unlisted('ELECTIONS', troubledElections, 'other election'),
    ...sickReplicas.map(replicaRow),
    ...unlisted('REPLICAS', sickReplicas, 'other replica'),
    ...groups.map((group, index) => groupRow(group, index, findBudget(budgetOf(group)), showJobs, reload)),
  ]
  const hidden = Number(groupsTotal) > groups.length && h('span', { class: 'soft' }, `${groups.length} of ${pluralize(Number(groupsTotal), 'cause')}. The table of all jobs has the rest.`)
  return rows.length > 0 && section('Needs attention', hidden, h('ul', { class: 'attention' }, rows))
}

const soft = (...text) => h('div', { class: 'soft' }, text)
const row = ({ key, kind = '', status, subject, diagnosis, actions }) => h('li', { class: `need ${kind}`, 'data-key': key },
  h('div', null, status), h('div', null, subject), h('div', null, diagnosis), h('div', { class: 'acts' }, actions))

const nodeRow = (node, nodes) => row({
  key: `node ${node.nodeId}`,
  status: state('failing', node.connected ? 'Not ready' : 'Unreachable'),
  subject: [h('b', null, `Node ${node.nodeId}`), !node.connected && node.heardWallMs && soft('last report ', renderTime(node.heardWallMs))],
  diagnosis: [h('p', null, node.connected ? node.notReadyReason : 'Check its machine and its network, and start its sidecar if it has stopped.'),
    soft(`${nodes.filter(each => each.connected).length} of ${pluralize(nodes.length, 'node')} reachable. Jobs run as long as a majority is.`)],
  actions: whatToDo('#/oncall/a-node-is-down'),
})

const raiseButton = (budget, subject, reload) => canAct() && budget && button('Raise the budget…', () => raise(budget, reload), subject)
const budgetsLink = () => h('a', { href: '#/budgets' }, 'Budgets')

const budgetRow = (name, budget, reload) => row({
  key: `budget ${name}`,
  status: state('late', 'Exhausted'),
  subject: h('b', null, `Budget ${name}`),
  diagnosis: budget && describeUsage(budget),
  actions: [raiseButton(budget, name, reload), budgetsLink(), whatToDo(SECTIONS.BUDGET_EXHAUSTED)],
})

const withCommand = text => text.split(/`(tenure .*)`$/).map((part, index) => index === 1 ? h('code', null, part) : part)
const evidence = text => text && h('div', { class: 'wrong' }, text)

// Return what to do about an election's problem, and the button for that if there is one.
function adviseOnElection(lease, reload) {
  const subject = `the election ${lease.tenant}/${lease.name}`
  if (problemOf(lease) === 'FAILING' && lease.holders) return ['See whether the current term lasts. If it fails too, fix the cause or roll back the agents.']
  if (problemOf(lease) === 'FAILING') return ['Fix the cause, or roll back the agents. They keep trying.']
  if (problemOf(lease) === 'STALLED') {
    const restart = `Restart that process${lease.holders?.[0].pid ? ` (pid ${lease.holders[0].pid})` : ''}, which may need SIGKILL`
    if (!lease.holders || !lease.waiterCount || lease.switchId) return [`${restart}. No standby can take over now.`]
    return [`${restart}. Or release its lease so that a standby leads.`, button('Release…', () => releaseLease(lease, lease.holders[0], reload), subject)]
  }
  if (!lease.election.forgottenWallMs) return ['Restart the replicas that hold the lease or wait for it.']
  return ['Start a replica, or retire the election.', button('Retire…', () => retireElection(lease, reload), subject)]
}

export function electionRow(lease, reload) {
  const { spec = {}, stall, terms = [], failedTerms, explanation, problemSinceWallMs } = lease.election
  const [advice, action] = adviseOnElection(lease, reload)
  const failed = failedTerms && !stall && withoutHidden(terms.find(term => /FAILED|STALLED|NOT_STARTED/.test(term.end)))
  return row({
    key: `election ${lease.tenant}/${lease.name}`,
    status: [problemState(lease), soft(renderTime(problemSinceWallMs, ''))],
    subject: ['Election ', leaseLink(lease), soft(spec.owner ? `owner ${spec.owner}` : 'no owner')],
    diagnosis: [h('p', null, withCommand(explanation)), failed && h('div', null, 'Last failure: ', replica(failed.replica)),
      evidence(stall ? withoutHidden(stall).detail : failed?.error), soft(advice)],
    actions: [canAct() && action, h('p', { class: 'links' }, whatToDo('#/oncall/a-leader-or-a-replica-is-sick'), link(spec.runbookUrl, 'Election runbook'))],
  })
}

function replicaRow(sick) {
  const { tenant, stall, error } = withoutHidden(sick)
  const job = sick.job ?? stall?.job
  const work = stall?.lease ? leaseLink({ tenant, name: stall.lease }) : job && jobLink({ tenant, name: job })
  return row({
    key: `replica ${sick.replica.sessionId} ${sick.handler ?? stall?.lease ?? job}`,
    status: [stall ? state('late', 'Stuck') : state('failing', 'Failing'), soft(renderTime(sick.sinceWallMs, ''))],
    subject: ['Replica ', replica(sick.replica), h('div', null, work ?? `of ${tenant}`)],
    diagnosis: [h('p', { class: 'verbatim' }, sick.explanation), evidence(error ?? withoutHidden(stall)?.detail),
      soft(stall ? 'Restart that process, which may need SIGKILL.' : "Fix the error's cause, or stop that process.")],
    actions: whatToDo('#/oncall/a-leader-or-a-replica-is-sick'),
  })
}

// Render the row for the jobs that share one cause. A group of one job gets that job's own buttons.
function groupRow(group, index, budget, showJobs, reload) {
  const job = group.example
  const count = Number(group.count)
  const jobs = count > 1 ? `${pluralize(count, 'job')} of ${job.tenant}` : `${job.tenant}/${job.name}`
  const more = count - group.names.length
  const subject = `${jobs}, cause ${index + 1}`
  const action = (text, onclick) => button(text, onclick, subject)
  const isMany = count > 1 || group.occurrences > 1 || job.failedTriggers > 0
  const repairAll = group.doubt
    ? action('Review and settle…', () => settleGroup(group, reload))
    : group.retryState && action('Retry all…', () => retryGroup(group, reload))
  const forAll = canAct() && isMany && repairAll
  const resumeAll = canAct() && job.cause === 'JOB_CAUSE_AUTOMATIC_PAUSE' && action('Resume all…', () => resumeGroup(group, reload))
  const { exampleError } = withoutHidden(group)
  // The job's explanation is about one occurrence, so omit it where it would bury an error that many have in common.
  const hasSharedError = exampleError && group.occurrences > 1
  const explains = !group.doubt && !hasSharedError
  const jobNames = h('span', { class: 'soft' }, ': ', group.names.join(', '), more > 0 && ` and ${more.toLocaleString('en')} more`)
  const owners = group.owners > 1 ? `${group.owners} owners` : job.owner && `owner ${job.owner}`
  const buttons = count > 1 ? [forAll, resumeAll, action('Show jobs', () => showJobs(group))] : jobActions(job, reload, subject, forAll)
  return row({
    key: group.groupId,
    kind: count > 1 ? 'group' : '',
    status: [condition(job), soft(renderTime(group.sinceWallMs, ''))],
    subject: [group.occurrences > 1 && h('div', null, h('b', null, pluralize(number(group.occurrences), 'occurrence'))),
      count > 1 ? [jobs, jobNames] : jobLink(job),
      soft(owners)],
    diagnosis: [(count > 1 || group.doubt || group.budget) && h('p', null, h('b', null, group.summary)),
      exampleError && h('div', { class: 'wrong' }, group.occurrences > 1 && h('span', { class: 'soft' }, 'Such as '), exampleError),
      h('p', null, count > 1 && ['For example, ', jobLink(job), ': '], explains && [renderTimes(job.explanation), '. '], storyLink(job)),
      budget && describeUsage(budget), soft('If no one acts: ', renderTimes(job.otherwise), '.')],
    actions: [raiseButton(budget, subject, reload), buttons,
      h('p', { class: 'links' }, group.budget && budgetsLink(), runbookLink(job), link(job.runbookUrl, 'Job runbook'))],
  })
}

const storyLink = job => job.dueWallMs && h('a', { href: occurrenceUrl({ ...job, job: job.name }) }, 'What happened', h('span', { class: 'hidden' }, ` to ${job.name}`))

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
