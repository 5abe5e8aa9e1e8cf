// The entry point: renders the view that the URL fragment selects, and refreshes it periodically.
import "./actions.js";
import { callApi } from "./api.js";
import { renderAuditLog } from "./audit-log.js";
import { renderDeadLetters } from "./dead-letters.js";
import { h, patch } from "./dom.js";
import { renderJob } from "./job.js";
import { renderOverview } from "./overview.js";
import { renderTenants } from "./tenants.js";

// A view takes the fragment's parameters and returns {content, refreshSeconds?, warning?, afterRender?}.
const VIEWS = {
  overview: renderOverview,
  tenants: renderTenants,
  job: renderJob,
  "dead-letters": renderDeadLetters,
  "audit-log": renderAuditLog,
  simulator: () => ({
    content: [h("h1", {}, "Strategy simulator"), h("div", { id: "simulation", "data-keep": true })],
    refreshSeconds: 3600,
    afterRender: () => document.querySelector("#simulation > *") ?? startSimulator(document.querySelector("#simulation")),
  }),
};
const INPUT_DEBOUNCE_MS = 200;

let timer;
let latestRenderId = 0;

/** Render the current view and schedule the next refresh. */
async function refresh() {
  clearTimeout(timer);
  const renderId = ++latestRenderId; // A response that arrives after the user has navigated away is dropped.
  const params = Object.fromEntries(new URLSearchParams(location.hash.slice(1)));
  const view = Object.keys(VIEWS).find((name) => name in params) ?? "overview";
  for (const link of document.querySelectorAll("nav a")) {
    if (link.hash === `#${view}`) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
  const main = document.querySelector("main");
  let refreshSeconds = 1;
  try {
    const result = await VIEWS[view](params);
    if (renderId !== latestRenderId) return;
    patch(main, h("main", { id: "view", class: view }, result.content));
    result.afterRender?.();
    refreshSeconds = result.refreshSeconds ?? refreshSeconds;
    setWarning(result.warning ?? "");
  } catch (error) {
    if (renderId !== latestRenderId) return;
    if (main.className !== view) patch(main, h("main", { id: "view", class: view })); // Clear the previous view.
    setWarning(error.message);
    if (error.status === undefined) console.error(error); // Not an API error, so a bug in this code.
  }
  timer = setTimeout(refresh, refreshSeconds * 1000);
}

/** Show a message in the warning banner, or hide the banner if the message is empty. */
function setWarning(message) {
  const banner = document.querySelector("#warning");
  banner.hidden = !message;
  if (banner.textContent !== message) banner.textContent = message;
}

addEventListener("hashchange", refresh);
// An input with data-param mirrors its value into the URL fragment.
addEventListener("input", ({ target }) => {
  if (!target.dataset?.param) return;
  const params = new URLSearchParams(location.hash.slice(1));
  params.set(target.dataset.param, target.value);
  history.replaceState(null, "", `#${params}`);
  latestRenderId++;
  clearTimeout(timer);
  timer = setTimeout(refresh, INPUT_DEBOUNCE_MS);
});
addEventListener("refresh", refresh);
// Do not poll from a background tab.
document.addEventListener("visibilitychange", () => (document.hidden ? clearTimeout(timer) : refresh()));
refresh();
callApi("overview").then((overview) => document.body.classList.toggle("read-only", overview.read_only), () => {});
