// The colour and letter that identify a tenant in all views.
import { h } from "./dom.js";

export const COLOR_LETTERS = [..."ABCDEFG"];
const colorByName = new Map();

/** Return a map from the first few names to palette indexes. A name keeps its colour while it stays among them. */
export function assignColors(names) {
  const top = names.slice(0, COLOR_LETTERS.length);
  for (const name of colorByName.keys()) if (!top.includes(name)) colorByName.delete(name);
  const unused = [...COLOR_LETTERS.keys()].filter((color) => ![...colorByName.values()].includes(color));
  for (const name of top) if (!colorByName.has(name)) colorByName.set(name, unused.shift());
  return colorByName;
}

/** Render a coloured square with its letter, or a grey one if `color` is undefined. */
export const renderBadge = (color) =>
  h("span", { class: `cell color${color ?? ""}`, "aria-hidden": "true" }, COLOR_LETTERS[color] ?? "·");
