// The overview: slot usage, job counts per queue, and active limits and pauses.
import { callApi } from "./api.js";
import { COLOR_LETTERS, assignColors, renderBadge } from "./colors.js";
import { h, renderActionButton, renderEmptyState, renderLink, renderPauseToggle, renderTable } from "./dom.js";
import {
  capitalize, formatBacklog, formatDuration, formatJobCount, formatNumber, formatPauseEnd, formatTarget, formatTenant, formatTime,
} from "./format.js";

/** As JobState in admin/snapshot.py. */
const JOB_STATES = ["waiting", "scheduled", "throttled", "paused", "running", "failed"];
/** With more slots than this across all workers, each cell represents several slots. */
const MAX_CELLS = 800;

const sumBy = (items, field) => items.reduce((sum, item) => sum + item[field], 0);

/** Running jobs are coloured by tenant, or by queue if they have no tenant. */
const getOwner = (group) => group.tenant ?? group.queue;

export async function renderOverview() {
  const { workers, queues, limits, warning, now_ms: nowMs } = await callApi("overview");
  const slots = sumBy(workers.filter((worker) => worker.is_alive), "slots");
  const byOwner = new Map();
  for (const group of workers.flatMap((worker) => worker.running_jobs)) {
    const owner = getOwner(group);
    byOwner.set(owner, { ...group, owner, count: group.count + (byOwner.get(owner)?.count ?? 0) });
  }
  const groups = [...byOwner.values()].sort((a, b) => b.count - a.count);
  const colors = assignColors(groups.map(getOwner));
  const totals = Object.fromEntries(JOB_STATES.map((state) => [state, sumBy(queues, state)]));
  const slotsPerCell = Math.max(1, Math.ceil(slots / MAX_CELLS));
  const content = [
    h("h1", {}, `${formatNumber(sumBy(groups, "count"))} of ${formatNumber(slots)} slots busy. ${formatBacklog(totals)}.`),
    h("h2", {}, "Running jobs"),
    // One container, so that the tables below keep their position, and their focus, when workers come and go.
    h("div", {},
      groups.length > 0 && h("ul", { class: "legend" }, groups.slice(0, COLOR_LETTERS.length).map(({ owner, queue, tenant, count }) =>
        h("li", {}, renderBadge(colors.get(owner)), " ", renderLink("tenants", { queue, tenant }, owner), ` ${formatNumber(count)}`))),
      workers.length === 0 && renderEmptyState("No worker is running. Start one: ", h("code", {}, "celery -A proj worker -P strategies")),
      workers.map((worker) => renderWorkerSlots(worker, colors, slotsPerCell, nowMs)),
      slotsPerCell > 1 && h("p", {}, `Each cell represents ${slotsPerCell} slots.`)),
    h("h2", {}, "Queues"),
    renderTable(["Queue", ...JOB_STATES.map(capitalize), "", ""], queues.map(buildQueueRow)),
    h("h2", {}, "Limits and pauses"),
    limits.length > 0
      ? renderTable(["Applies to", "Running", "Rate", "Backlog", "", ""], limits.map(buildLimitRow))
      : renderEmptyState("No active limits or pauses. Use the buttons above to set one."),
  ];
  return { content, warning: warning && `${warning} Last updated at ${formatTime(nowMs)}.` };
}

function renderWorkerSlots(worker, colors, slotsPerCell, nowMs) {
  const busyCells = worker.running_jobs.flatMap((group) => {
    const longest = formatDuration((nowMs - group.oldest_start_ms) / 1000);
    const title = `${formatTenant(group.tenant)} in ${group.queue}: ${formatJobCount(group.count)}, running for up to ${longest}`;
    return Array.from({ length: Math.ceil(group.count / slotsPerCell) }, () =>
      Object.assign(renderBadge(colors.get(getOwner(group))), { title }));
  });
  const idleCount = Math.max(0, Math.ceil(worker.slots / slotsPerCell) - busyCells.length);
  const status = worker.is_alive ? `${formatNumber(sumBy(worker.running_jobs, "count"))} of ${formatNumber(worker.slots)}`
    : `dead, last heartbeat ${formatDuration((nowMs - worker.last_heartbeat_ms) / 1000)} ago`;
  return h("div", { class: "worker" }, h("span", {}, worker.name, " ", h("small", {}, status)),
    h("div", { class: "cells", role: "img", "aria-label": `${worker.name}: ${status}` },
      busyCells, Array.from({ length: idleCount }, () => h("span", { class: "cell idle" }))));
}

const renderPauseNote = (limit) => limit.paused_until_ms && h("strong", {}, `‖ paused ${formatPauseEnd(limit.paused_until_ms)}`);

function buildQueueRow(queue) {
  const target = { queue: queue.name };
  const priorities = Object.entries(queue.backlog_by_priority).map(([priority, count]) => `${priority}: ${formatNumber(count)}`);
  const notes = [
    renderPauseNote(queue.limit),
    queue.consumers === 0 && queue.backlog > 0 && h("strong", {}, "⚠ no consumer with -P strategies"),
    queue.lock_holder && `locked by ${queue.lock_holder}`,
    queue.standby.length > 0 && `${queue.standby.length} on standby`,
    priorities.length > 1 && h("small", {}, `backlog by priority ${priorities.join(", ")}`),
  ];
  const counts = JOB_STATES.map((state) =>
    state === "failed" && queue.failed > 0 ? renderLink("dead-letters", {}, formatNumber(queue.failed)) : formatNumber(queue[state]));
  return [
    `queue ${queue.name}`,
    renderLink("tenants", target, queue.name),
    ...counts,
    notes.filter(Boolean).map((note) => h("div", {}, note)),
    [renderPauseToggle(queue.limit, target), renderActionButton("Limit", "limit", target)],
  ];
}

function buildLimitRow(limit) {
  const { queue, tenant, task, running, concurrency } = limit;
  const target = { queue, tenant, task };
  return [
    `limit ${formatTarget(target)}`,
    formatTarget(target),
    concurrency === null ? formatNumber(running) : `${formatNumber(running)} of ${formatNumber(concurrency)}`,
    limit.rate,
    formatNumber(limit.backlog),
    renderPauseNote(limit),
    [limit.paused_until_ms && renderPauseToggle(limit, target), renderActionButton("Limit", "limit", target)],
  ];
}
