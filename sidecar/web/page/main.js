// The dashboard's entry point. It routes to a view, and refreshes the view every five seconds while the tab is visible.

import { stop } from './actions.js'
import { ApiError, canAct } from './api.js'
import * as budgets from './budgets.js'
import { $ } from './dom.js'
import * as job from './job.js'
import * as leases from './leases.js'
import * as overview from './overview.js'
import * as runbook from './runbook.js'
import { checkStaleness, isStale } from './stale.js'
import { setClock, tick, toggleTimeFormat } from './units.js'

const EVERY_MS = 5_000
let currentAddress = '', lastResponseAt = 0, latestRequest = 0, redraw = () => {}

function route() {
  const [, page, ...rest] = location.hash.split('/')
  const of = rest.map(part => /%(?![0-9a-f]{2})/i.test(part) ? part : decodeURIComponent(part))
  if (page === 'runbook' || page === 'cluster') return [runbook, page, ...of]
  if (page === 'budgets') return [budgets]
  if (page === 'leases') return [leases]
  return page === 'job' && of[1] ? [job, ...of] : [overview]
}

// Reload the view's data and redraw if it has changed. Unless `force` is set, skip the redraw while the user has
// expanded details or is typing.
async function refresh(force = false) {
  const number = ++latestRequest, [page, ...of] = route(), address = location.hash
  if (await checkStaleness()) {
    redraw()
    updateActions()
    updateLiveStatus()
  }
  try {
    const data = await page.load(...of)
    if (number !== latestRequest) return
    lastResponseAt = Date.now()
    if (page === overview || page === budgets) {
      setClock(Number(data.wallMs))
      $('#cluster').textContent = data.status.clusterId
    }
    const fingerprint = JSON.stringify({ ...data, wallMs: 0, status: { ...data.status, wallMs: 0, clusterMs: 0, uptimeMs: 0, commitIndex: 0, appliedIndex: 0, lastIndex: 0, revision: 0, peers: data.status?.peers?.map(peer => peer.connected) } })
    const busy = $('main details[open]') || document.activeElement?.closest('main input')
    redraw = () => draw(page.show(data, refreshAfterAction, of[0]), address)
    if (force || currentAddress !== address || (fingerprint !== refresh.fingerprint && !busy)) redraw()
    refresh.fingerprint = fingerprint
  } catch (error) {
    if (number !== latestRequest) return
    if (error instanceof ApiError && currentAddress !== address) $('main').replaceChildren(Object.assign(document.createElement('p'), { className: 'wrong', textContent: error.message }))
    $('#live').dataset.wrong = error.message
  }
  updateLiveStatus()
}

// Refresh twice after an action. The sidecar caches the overview for a second, so the first response may miss the change.
function refreshAfterAction() {
  setTimeout(refresh, 1_500)
  return refresh(true)
}

function draw(elements, address) {
  const nameOf = element => element.ariaLabel ?? element.textContent
  const place = nameOf(document.activeElement ?? document.body), top = scrollY
  $('main').replaceChildren(...elements.flat(Infinity).filter(Boolean))
  if (currentAddress !== address) {
    const here = $('main [data-here]')
    scrollTo(0, 0)
    if (currentAddress || here) (here ?? $('h1'))?.focus({ preventScroll: true })
    here?.scrollIntoView()
  } else {
    scrollTo(0, top)
    if (place) [...document.querySelectorAll('main a, main button')].find(each => nameOf(each) === place)?.focus({ preventScroll: true })
  }
  currentAddress = address
  for (const view of document.querySelectorAll('header nav a')) view.ariaCurrent = view.hash === (address || '#/') ? 'page' : null
}

function updateLiveStatus() {
  const late = Date.now() - lastResponseAt > 3 * EVERY_MS
  $('#live').classList.toggle('lost', late || isStale())
  $('#live').textContent = late ? `Not updating: ${$('#live').dataset.wrong ?? 'the sidecar is not responding'}` : isStale() ? 'Not live' : 'Live'
}

function updateActions() {
  $('#stop').hidden = !canAct()
  $('#who').textContent = canAct() ? 'actions enabled' : 'read only'
}

const find = () => $('#search')?.focus()
function step(by) {
  const links = [...document.querySelectorAll('main a.job')], at = links.indexOf(document.activeElement)
  links[Math.max(0, Math.min(links.length - 1, at + by))]?.focus()
}
const KEYS = { '/': find, j: () => step(1), k: () => step(-1), t: toggleTimeFormat, s: () => canAct() && stop(null, refreshAfterAction) }

addEventListener('keydown', event => {
  if (!$('#keys').checked || event.ctrlKey || event.metaKey || event.altKey || event.target.closest('input, select, dialog')) return
  const action = KEYS[event.key]
  if (action) {
    event.preventDefault()
    action()
  }
})
addEventListener('hashchange', () => refresh(true))
document.addEventListener('visibilitychange', () => document.hidden || refresh())
updateActions()
$('#stop').addEventListener('click', () => stop(null, refreshAfterAction))
setInterval(() => document.hidden || refresh(), EVERY_MS)
setInterval(() => { $('#clock').textContent = tick(); updateLiveStatus() }, 1_000)
refresh()
