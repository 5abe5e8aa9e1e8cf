// Helpers that build and update DOM elements.
import { buildQuery } from "./api.js";

/** Create an element (hyperscript style). Strings become text nodes, so untrusted names cannot inject HTML. */
export function h(tag, attributes, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes ?? {})) {
    if (value !== false && value !== undefined) element.setAttribute(name, value === true ? "" : value);
  }
  element.append(...children.flat(Infinity).filter((child) => child !== "" && child != null && child !== false));
  return element;
}

/** Update `old` in place to match `next`, preserving focus and form input. */
export function patch(old, next) {
  if (old.nodeName !== next.nodeName || old.id !== next.id) return old.replaceWith(next);
  if (old.nodeType === Node.TEXT_NODE) {
    if (old.data !== next.data) old.data = next.data;
    return;
  }
  for (const { name } of [...old.attributes]) if (!next.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of next.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  if (old.hasAttribute("data-keep")) return; // A chart or the simulator owns the children.
  const children = [...next.childNodes];
  const ids = new Set(children.map((child) => child.id));
  for (const child of [...old.childNodes]) if (child.id && !ids.has(child.id)) child.remove();
  children.forEach((child, index) => {
    const existing = old.childNodes[index];
    if (!existing) old.append(child);
    else if (existing.id && existing.id !== child.id) existing.before(child); // Keep the existing row, which moves down.
    else patch(existing, child);
  });
  while (old.childNodes.length > children.length) old.lastChild.remove();
}

/** Render a table, shown as cards on narrow screens. Each row is an element id followed by its cells. */
export function renderTable(titles, rows) {
  const cell = (content, index) => h("td", { "data-title": titles[index] }, content);
  const head = h("tr", {}, titles.map((title) => h("th", { scope: "col" }, title)));
  const body = rows.map(([id, ...cells]) => h("tr", { id }, cells.map(cell)));
  return h("table", {}, h("thead", {}, head), h("tbody", {}, body));
}

/** Render a link to another view of the dashboard. */
export const renderLink = (view, params, ...text) => h("a", { href: `#${[view, buildQuery(params)].filter(Boolean).join("&")}` }, text);

export const renderJobLink = (taskId) => taskId && h("a", { href: `#job=${encodeURIComponent(taskId)}` }, taskId);

/** Render a button that opens the confirmation dialog of an action (see actions.js). */
export const renderActionButton = (text, action, target) =>
  h("button", { type: "button", "data-action": action, "data-target": JSON.stringify(target) }, text);

export const renderPauseToggle = (limit, target) =>
  limit?.paused_until_ms ? renderActionButton("Resume", "resume", target) : renderActionButton("Pause", "pause", target);

export const renderEmptyState = (...text) => h("p", { class: "empty" }, text);
