// The audit log view: changes that users made through the dashboard.
import { callApi } from "./api.js";
import { h, renderEmptyState, renderTable } from "./dom.js";
import { formatJobCount, formatPauseEnd, formatTarget, formatTime } from "./format.js";

const DESCRIPTIONS = {
  pause: (target, details) => `paused ${target} ${formatPauseEnd(details.until_ms)}`,
  resume: (target) => `resumed ${target}`,
  weight: (target, { weight }) => (weight ? `set the weight of ${target} to ${weight}` : `reset the weight of ${target}`),
  limit: (target, { to, rate }) => {
    const values = [to && `concurrency ${to}`, rate && `rate ${rate}`].filter(Boolean);
    return values.length ? `limited ${target} to ${values.join(" and ")}` : `reset the limit of ${target}`;
  },
  purge: (target, { count }) => `deleted ${formatJobCount(count)} of ${target}`,
  retry: (target, { count }) => `retried ${formatJobCount(count)} of ${target}`,
  discard: (target, { count }) => `deleted ${formatJobCount(count)} of ${target}`,
};

/** Describe an entry without its user and time, such as "resumed acme in reports". */
export const describeAuditEntry = ({ action, queue, tenant, details }) =>
  DESCRIPTIONS[action](formatTarget({ queue, tenant, task: details.task }), details);

export async function renderAuditLog() {
  const { rows: entries } = await callApi("audit-log");
  const rows = entries.map((entry) => [`entry ${entry.time}`, formatTime(entry.time * 1000), entry.user, describeAuditEntry(entry)]);
  const body = rows.length ? renderTable(["Time", "User", "Action"], rows)
    : renderEmptyState("No entries yet. Changes made through this dashboard appear here.");
  return { content: [h("h1", {}, "Audit log"), body], refreshSeconds: 5 };
}
