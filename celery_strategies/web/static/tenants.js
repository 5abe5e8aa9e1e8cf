// The tenant view: backlog, running jobs and queue latency over time, for a queue or for one tenant.
import { callApi } from "./api.js";
import { describeAuditEntry } from "./audit-log.js";
import { drawChart } from "./charts.js";
import { COLOR_LETTERS, assignColors, renderBadge } from "./colors.js";
import { h, renderActionButton, renderEmptyState, renderJobLink, renderLink, renderPauseToggle, renderTable } from "./dom.js";
import { formatBacklog, formatDuration, formatNumber, formatTenant, formatTime } from "./format.js";

/** Resolution in seconds -> the time range it covers, as RETENTION_SECONDS in history.py. */
const TIME_RANGES = { 1: "10 minutes", 60: "1 day", 3600: "100 days" };
const CHART_TITLES = { backlog: "Backlog", running: "Running jobs", latency: "Queue latency" };
const MAX_QUEUE_LINKS = 12;

export async function renderTenants({ queue: queueFilter, tenant, search = "", resolution = "1" }) {
  const [tenants, overview] = await Promise.all([
    callApi("tenants", { queue: queueFilter, search: tenant || search }),
    callApi("overview"),
  ]);
  const busiestQueues = [...overview.queues].sort((a, b) => b.backlog + b.running - a.backlog - a.running);
  const queue = queueFilter || tenants.rows[0]?.queue || busiestQueues[0]?.name;
  if (!queue) return { content: [h("h1", {}, "No queues yet"), renderEmptyState("Publish a task, and its queue appears here.")] };
  const target = { queue, tenant };
  const [chart, jobs] = await Promise.all([callApi("history", { ...target, resolution }), callApi("jobs", target)]);
  const rangeLinks = Object.entries(TIME_RANGES).map(([value, label]) =>
    value === resolution ? h("b", {}, label) : renderLink("tenants", { ...target, search, resolution: value }, label));
  const queueLinks = busiestQueues.slice(0, MAX_QUEUE_LINKS).map(({ name }) =>
    name === queue && !tenant ? h("b", {}, name) : renderLink("tenants", { queue: name, resolution }, name));
  const colors = assignColors(chart.series.filter((series) => !series.is_total).map((series) => series.tenant));
  const content = [
    h("h1", {}, tenant ? `${tenant} in ${queue}` : `Tenants of ${queue}`),
    tenant && renderTenantSummary(tenants.rows.find((row) => row.name === tenant && row.queue === queue), target),
    h("p", { class: "selector" }, "Time range", rangeLinks),
    h("p", { class: "selector" }, "Queue", queueLinks),
    h("div", { class: "charts" }, Object.entries(CHART_TITLES).map(([metric, title]) =>
      h("section", {}, h("h2", {}, title), h("div", { id: `chart-${metric}`, class: "chart", "data-keep": true })))),
    h("p", {}, formatLatencyPercentiles(chart.series[0].latency)),
    chart.audit_log.length > 0 && h("ol", { class: "audit-entries", reversed: true, start: chart.audit_log.length },
      chart.audit_log.map((entry) =>
        h("li", {}, h("time", {}, formatTime(entry.time * 1000)), ` ${entry.user} ${describeAuditEntry(entry)}`))),
    !tenant && renderTenantTable(tenants, search, colors),
    jobs.rows.length > 0 && [h("h2", {}, "Running and upcoming jobs"), renderTable(["Task", "Id", "State"], jobs.rows.map(buildJobRow))],
  ];
  return {
    content,
    refreshSeconds: resolution === "1" ? 1 : 20,
    warning: overview.warning,
    afterRender: () => drawCharts(chart, target, colors),
  };
}

const buildJobRow = (job) => [
  `job ${job.task_id}`,
  job.task,
  renderJobLink(job.task_id),
  job.state === "running" ? `running for ${formatDuration(job.runtime_ms / 1000)}` : job.state,
];

/** Render the job counts and action buttons of one tenant. `row` is undefined if the tenant has no jobs. */
function renderTenantSummary(row, target) {
  const share = row?.waiting ? ` Fair share ${formatNumber(row.fair_share)}.` : "";
  return [
    h("p", { class: "summary" }, row
      ? `${formatBacklog(row)}, ${formatNumber(row.running)} running.${share} Weight ${row.weight}.`
      : "This tenant has no queued or running jobs in this queue."),
    h("p", {}, renderPauseToggle(row?.limit, target), renderActionButton("Weight", "weight", target),
      renderActionButton("Limit", "limit", target), renderActionButton("Purge", "purge", target)),
  ];
}

function renderTenantTable(tenants, search, colors) {
  const rows = tenants.rows.map((row) => {
    const target = { queue: row.queue, tenant: row.name };
    return [
      `tenant ${JSON.stringify(target)}`,
      [renderBadge(colors.get(row.name)), " ", renderLink("tenants", target, formatTenant(row.name))],
      row.queue,
      ...[row.waiting, row.throttled, row.paused, row.running, row.fair_share].map(formatNumber),
      String(row.weight),
      renderPauseToggle(row.limit, target),
    ];
  });
  return [
    h("h2", {}, "Tenants"),
    h("p", {}, h("label", {}, "Search ", h("input", { type: "search", "data-param": "search", value: search }))),
    rows.length > 0 && renderTable(["Tenant", "Queue", "Waiting", "Throttled", "Paused", "Running", "Fair share", "Weight", ""], rows),
    rows.length < tenants.total && h("p", {}, `and ${formatNumber(tenants.total - rows.length)} more, with fewer jobs.`),
    rows.length === 0 && renderEmptyState("No tenants found. The setting strategies_fair_share assigns jobs to tenants."),
  ];
}

/** Draw one line per tenant, or the queue total if it has no tenants. A single tenant is compared with its fair share. */
function drawCharts(chart, { queue, tenant }, colors) {
  const visible = chart.series.length > 1 ? chart.series.filter((series) => !series.is_total) : chart.series;
  for (const metric of Object.keys(CHART_TITLES)) {
    const lines = visible.map((series) => ({
      label: series.is_total ? queue : `${COLOR_LETTERS[colors.get(series.tenant)]} ${formatTenant(series.tenant)}`,
      color: colors.get(series.tenant),
      values: series[metric],
    }));
    if (tenant && metric === "running") {
      lines[0].label = "running";
      lines.push({ label: "fair share", values: visible[0].fair_share });
    }
    const format = metric === "latency" ? formatDuration : formatNumber;
    drawChart(document.querySelector(`#chart-${metric}`), chart.times, lines, chart.audit_log, format);
  }
}

function formatLatencyPercentiles(latencies) {
  const sorted = latencies.filter((latency) => latency !== null).sort((a, b) => a - b);
  if (!sorted.length) return "No queue latency recorded. It is measured for jobs published with strategies_fair_share.";
  const formatQuantile = (quantile) => formatDuration(sorted[Math.floor((sorted.length - 1) * quantile)]);
  return `Queue latency: p50 ${formatQuantile(0.5)}, p95 ${formatQuantile(0.95)}.`;
}
