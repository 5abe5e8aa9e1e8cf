// Formatting of numbers, times and names.

/** The end time of a pause that lasts until it is resumed, as in admin/snapshot.py. */
const INDEFINITELY = 9999999999999;

export const formatNumber = (value) => value.toLocaleString(undefined, { maximumFractionDigits: value < 10 ? 1 : 0 });

export const formatJobCount = (count) => `${formatNumber(count)} ${count === 1 ? "job" : "jobs"}`;

export const capitalize = (text) => text[0].toUpperCase() + text.slice(1);

export function formatDuration(seconds) {
  for (const [unit, length] of [["days", 86400], ["h", 3600], ["min", 60]]) {
    if (seconds >= 2 * length) return `${Math.round(seconds / length)} ${unit}`;
  }
  return `${formatNumber(Math.max(0, seconds))} s`;
}

/** Format a Unix timestamp in local time, omitting the date if it is today. */
export function formatTime(timeMs) {
  const date = new Date(timeMs);
  const isToday = date.toDateString() === new Date().toDateString();
  return isToday ? date.toLocaleTimeString() : date.toLocaleString(undefined, { dateStyle: "medium", timeStyle: "short" });
}

export const formatPauseEnd = (timeMs) => (timeMs >= INDEFINITELY ? "indefinitely" : `until ${formatTime(timeMs)}`);

export const formatTenant = (name) => name ?? "(no tenant)";

/** Name what an action or limit applies to: a task limit, "acme in reports" or "queue reports". */
export const formatTarget = ({ queue, tenant, task }) => task ?? (tenant ? `${tenant} in ${queue}` : `queue ${queue}`);

/** Summarize a backlog, such as "2 jobs waiting, 1 paused". */
export const formatBacklog = ({ waiting, throttled, paused }) => [
  `${formatJobCount(waiting)} waiting`,
  throttled && `${formatNumber(throttled)} throttled`,
  paused && `${formatNumber(paused)} paused`,
].filter(Boolean).join(", ");
