// The overview's sections on agents and on the health of the nodes.

import { transferLeadership } from './actions.js'
import { canAct } from './api.js'
import { button } from './dialog.js'
import { h, state, table } from './dom.js'
import { duration, now as clock, renderTime } from './units.js'

// Count the lost agents by which a tenant is below its peak. One that stopped gracefully, as in a deploy, is not lost.
export const countMissingAgents = ({ agents = 0, agentsMost = 0, agentsLost = 0 }) => Math.max(0, Math.min(agentsLost, agentsMost - agents))

export function teams({ teams: all = [], lost = [] }) {
  const most = `Peak in ${duration(clock() - Number(all[0]?.sinceWallMs ?? 0))}`
  const rows = all.map(team => {
    const agents = Number(team.agents ?? 0)
    return [h('b', null, team.tenant), countMissingAgents(team) ? h('b', { class: 'late' }, agents) : agents, team.agentsMost ?? 0, team.agentsLost ?? 0, team.freeSlots ?? 0, team.runs ?? 0]
  })
  return [
    table([['Tenant'], ['Agents'], [most], ['Lost'], ['Free slots'], ['Runs']], rows, 'numbers'),
    lost.length > 0 && h('p', { class: 'soft' }, 'Recently lost: ', lost.slice(0, 3).map(({ wallMs, tenant, agent, host, nodeId, silent }, index) =>
      [index > 0 && '; ', `${tenant}/${agent || 'unnamed agent'} on ${host || 'an unknown host'}${nodeId ? ` at ${nodeId}` : ''} `, renderTime(wallMs), silent ? ', it or its sidecar stopped responding' : ', connection lost']), '.'),
  ]
}

const formatBytes = bytes => bytes > 5e9 ? `${Math.round(bytes / 1e9)} GB` : `${Math.round(bytes / 1e6)} MB`
const highlightIf = (text, unhealthy) => unhealthy ? h('b', { class: 'failing' }, text) : text
const ratio = (part, whole) => Number(whole) ? part / whole : 0

// The rows of the node table. Each function formats one value that a node reports, and highlights it if it is unhealthy.
const NODE_ROWS = {
  Role: node => !node.connected ? state('failing', 'Unreachable') : node.leader ? 'Leader' : 'Follower',
  Ready: node => node.notReadyReason ? highlightIf(node.notReadyReason, true) : 'yes',
  Version: node => node.release,
  Started: node => renderTime(node.startedWallMs),
  'Clock offset': node => node.clockOffsetMs == null ? '–' : highlightIf(`${node.clockOffsetMs > 0 ? '+' : ''}${Math.abs(node.clockOffsetMs) < 1000 ? `${node.clockOffsetMs} ms` : `${Math.round(node.clockOffsetMs / 1000)} s`}`, Math.abs(node.clockOffsetMs) >= 1000),
  'Write latency': node => highlightIf(duration(Number(node.writeMs ?? 0)), node.writeMs > 100),
  'Disk free': node => highlightIf(formatBytes(node.diskFreeBytes), ratio(node.diskFreeBytes, node.diskTotalBytes) < 0.1),
  Memory: node => highlightIf(formatBytes(node.memoryBytes), ratio(node.memoryBytes, node.memoryMaxBytes) > 0.8),
  'Certificate expires': node => node.certificateEndsWallMs ? renderTime(node.certificateEndsWallMs) : 'none',
}

export function cluster({ nodes = [], limits = [], status }, reload) {
  const rows = Object.entries(NODE_ROWS).map(([name, format]) => [name, ...nodes.map(node => name === 'Role' || (node.connected && node.heardWallMs) ? format(node) : '–')])
  const full = limits[0] && `Fullest limit: ${limits[0].limit.replaceAll('_', ' ')}, ${Math.round(100 * ratio(limits[0].used ?? 0, limits[0].of))} %${limits[0].tenant ? `, largest user: ${limits[0].tenant}` : ''}.`
  return [
    table([[''], ...nodes.map(node => [node.nodeId])], rows, 'nodes'),
    h('p', { class: ratio(limits[0]?.used ?? 0, limits[0]?.of) > 0.8 ? 'warning' : 'soft' }, full),
    canAct() && nodes.length > 1 && h('p', { class: 'pages' }, button('Transfer leadership…', () => transferLeadership(status.leaderId, reload))),
  ]
}
