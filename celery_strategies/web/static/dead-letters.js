// The dead letter view: failed jobs per queue, with buttons to retry or delete them.
import { callApi } from "./api.js";
import { h, renderActionButton, renderEmptyState, renderJobLink, renderTable } from "./dom.js";
import { formatNumber, formatTime } from "./format.js";

const selection = new Set();
const getSelectionKey = (letter) => `${letter.queue} ${letter.entry_id}`;

export const clearSelection = () => selection.clear();

export async function renderDeadLetters() {
  const { rows, totals } = await callApi("dead-letters");
  const sections = Object.entries(totals).map(([queue, total]) =>
    renderQueueSection(queue, total, rows.filter((letter) => letter.queue === queue)));
  const body = sections.length ? sections
    : renderEmptyState("No dead letters. A job appears here if no worker can run it, or if it repeatedly crashes its process.");
  return { content: [h("h1", {}, "Dead letters"), body], refreshSeconds: 5 };
}

function renderQueueSection(queue, total, letters) {
  const entryIds = letters.filter((letter) => selection.has(getSelectionKey(letter))).map((letter) => letter.entry_id);
  const target = entryIds.length ? { queue, count: entryIds.length, entryIds } : { queue, count: total };
  const label = entryIds.length ? `${formatNumber(entryIds.length)} selected` : `all ${formatNumber(total)}`;
  return [
    h("h2", {}, queue),
    h("p", {}, renderActionButton(`Retry ${label}`, "retry", target), renderActionButton(`Delete ${label}`, "discard", target)),
    renderTable(["", "Failed at", "Task", "Id", "Reason"], letters.map(buildDeadLetterRow)),
    total > letters.length && h("p", {}, `and ${formatNumber(total - letters.length)} more.`),
  ];
}

function buildDeadLetterRow(letter) {
  const key = getSelectionKey(letter);
  const label = `Select ${letter.task_id ?? letter.entry_id}`;
  return [
    `dead-letter ${key}`,
    h("input", { type: "checkbox", "data-entry": key, checked: selection.has(key), "aria-label": label }),
    formatTime(letter.failed_at_ms),
    letter.task,
    [renderJobLink(letter.task_id), letter.arguments && h("code", {}, ` ${letter.arguments}`)],
    letter.reason,
  ];
}

addEventListener("change", ({ target }) => {
  if (!target.dataset?.entry) return;
  selection[target.checked ? "add" : "delete"](target.dataset.entry);
  dispatchEvent(new Event("refresh"));
});
