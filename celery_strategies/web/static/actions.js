// The confirmation dialog that every action button opens, and the request that it sends.
import { callApi } from "./api.js";
import { describeAuditEntry } from "./audit-log.js";
import { clearSelection } from "./dead-letters.js";
import { h } from "./dom.js";
import { formatJobCount, formatTarget } from "./format.js";

const DIALOGS = {
  pause: {
    verb: "Pause",
    description: "Running jobs continue. No new job starts during the pause.",
    fields: [{ name: "until_ms", type: "time", label: "Resume automatically at (optional)" }],
  },
  resume: { verb: "Resume", description: "Paused jobs can start again." },
  weight: {
    verb: "Change the weight of",
    description: "A tenant with weight 2 gets twice the share of a tenant with weight 1.",
    fields: [{ name: "weight", type: "number", label: "Weight (leave empty for the default)" }],
  },
  limit: {
    verb: "Limit",
    description: "This overrides the configured limit immediately. Leave both fields empty to restore the default.",
    fields: [
      { name: "to", type: "number", label: "Concurrency" },
      { name: "rate", type: "text", label: "Rate, such as 10/s or 100/m" },
    ],
  },
  purge: { verb: "Delete all queued jobs of", description: "This cannot be undone. Running jobs continue." },
  retry: { verb: "Retry", description: "The jobs return to their queue." },
  discard: { verb: "Delete", description: "This cannot be undone." },
};
const TOAST_DURATION_MS = 10000;

const getElement = (id) => document.getElementById(id);
let pendingRequest; // The action that the open dialog confirms.

/** Open the dialog of an action. `count` and `entryIds` apply only to dead letters. */
function openDialog(action, { queue, tenant, task, count, entryIds }) {
  const { verb, description, fields = [] } = DIALOGS[action];
  pendingRequest = { action, queue, tenant, params: { task, entry_ids: entryIds, all: Boolean(count && !entryIds) } };
  const target = formatTarget({ queue, tenant, task });
  getElement("dialog-title").textContent = count ? `${verb} ${formatJobCount(count)} of ${target}?` : `${verb} ${target}?`;
  getElement("dialog-description").textContent = description;
  getElement("fields").replaceChildren(...fields.map(({ name, type, label }) =>
    h("label", {}, label, h("input", { name, type, step: "any", min: 0 }))));
  getElement("confirm").textContent = verb.split(" ")[0];
  getElement("dialog-error").textContent = "";
  getElement("dialog").showModal();
}

/** Return the next occurrence of a local time of day ("HH:MM") as a Unix timestamp in milliseconds. */
function getNextOccurrence(timeOfDay) {
  const [hours, minutes] = timeOfDay.split(":");
  const date = new Date();
  date.setHours(hours, minutes, 0, 0);
  if (date < new Date()) date.setDate(date.getDate() + 1);
  return date.getTime();
}

async function submitDialog(event) {
  event.preventDefault();
  const params = { ...pendingRequest.params };
  for (const { name, type, value } of getElement("fields").querySelectorAll("input")) {
    if (value) params[name] = type === "number" ? Number(value) : type === "time" ? getNextOccurrence(value) : value;
  }
  getElement("confirm").disabled = true;
  try {
    const entry = await callApi("control", {}, { ...pendingRequest, params });
    getElement("toast").textContent = `Done: ${describeAuditEntry(entry)}.`;
    setTimeout(() => (getElement("toast").textContent = ""), TOAST_DURATION_MS);
    getElement("dialog").close();
    clearSelection();
    dispatchEvent(new Event("refresh"));
  } catch (error) {
    getElement("dialog-error").textContent = error.message;
  }
  getElement("confirm").disabled = false;
}

getElement("dialog").addEventListener("submit", submitDialog);
getElement("cancel").addEventListener("click", () => getElement("dialog").close());
addEventListener("click", ({ target }) => {
  if (target.dataset?.action) openDialog(target.dataset.action, JSON.parse(target.dataset.target));
});
