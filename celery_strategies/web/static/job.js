// The job view: the state of one job, and the fetch step that blocks it.
import { callApi } from "./api.js";
import { h, renderEmptyState, renderLink } from "./dom.js";
import { capitalize } from "./format.js";

/** How to unblock a job, for each FetchStep in admin/explain.py. */
const HINTS = {
  workers: "Start a worker that consumes the queue.",
  pause: "Resume the queue or tenant.",
  "single active consumer": "Wait for the running job, or terminate it.",
  "consumer priority": "Stop the higher-priority worker if it is stuck.",
  strategy: "Give the queue a lower rank number, or dedicated workers.",
  priority: "Wait, or publish the job with a higher priority.",
  "fair share": "Raise the tenant’s weight.",
  limits: "Wait for the running jobs, or raise the limit.",
  position: "Add slots.",
  slots: "Add slots.",
};

export async function renderJob({ job: taskId }) {
  const form = h("form", { id: "job-search" },
    h("label", {}, "Task id ",
      h("input", { id: `task-id ${taskId}`, name: "task", value: taskId, required: true, autocomplete: "off", spellcheck: "false" })),
    h("button", {}, "Find"));
  if (!taskId) {
    const hint = renderEmptyState("Paste a task id from your application or its log.");
    return { content: [h("h1", {}, "Why is a job not running?"), form, hint], refreshSeconds: 3600 };
  }
  let job;
  try {
    job = await callApi("job", { id: taskId });
  } catch (error) {
    if (error.status !== 404) throw error;
    return { content: [h("h1", {}, "Job not found"), form, renderEmptyState(`${capitalize(error.message)}.`)], refreshSeconds: 10 };
  }
  const { queue, tenant, steps } = job;
  const blockedIndex = steps.findIndex((step) => step.message);
  const content = [
    h("h1", {}, `${job.task} ${job.description}`),
    form,
    h("p", {}, "Queue: ", renderLink("tenants", { queue }, queue),
      tenant && [", tenant: ", renderLink("tenants", { queue, tenant }, tenant)]),
    job.arguments && h("p", {}, "Arguments: ", h("code", {}, job.arguments)),
    job.state === "failed" && h("p", {}, renderLink("dead-letters", {}, "Retry or discard this job")),
    blockedIndex >= 0 && h("ol", { class: "fetch-steps" }, steps.map((step, index) => renderFetchStep(step, index, blockedIndex))),
  ];
  return { content, refreshSeconds: job.refresh_seconds };
}

function renderFetchStep({ name, message }, index, blockedIndex) {
  const status = index < blockedIndex ? "passed" : index === blockedIndex ? "blocked" : "pending";
  const icon = status === "passed" ? "✓" : message ? "✕" : "·";
  return h("li", { class: status },
    h("span", { class: "icon", role: "img", "aria-label": status }, icon), h("b", {}, name),
    message && h("span", {}, message), status === "blocked" && h("em", {}, HINTS[name]));
}

addEventListener("submit", (event) => {
  if (event.target.id !== "job-search") return;
  event.preventDefault();
  location.hash = `job=${encodeURIComponent(new FormData(event.target).get("task").trim())}`;
});
