// The strategy simulator: fetch jobs one at a time and see why each queue is chosen. simulator.html shows it standalone.

const STRATEGIES = {
  priority: "The first non-empty queue in the list.",
  round_robin: "Each queue in turn.",
  max_len: "The longest queue.",
  min_len: "The shortest non-empty queue.",
};

/** Return the fetches that drain the backlog. This mirrors admin/simulate.py, and a test compares the two. */
function simulate(strategy, backlog) {
  const names = Object.keys(backlog);
  const lengths = { ...backlog };
  const fetches = [];
  let turn = 0;
  for (;;) {
    const order = strategy === "round_robin" ? [...names.slice(turn), ...names.slice(0, turn)] : names;
    const candidates = order.filter((name) => lengths[name]);
    if (!candidates.length) return fetches;
    const candidateLengths = candidates.map((name) => lengths[name]);
    const best = { max_len: Math.max(...candidateLengths), min_len: Math.min(...candidateLengths) }[strategy] ?? candidateLengths[0];
    const queue = candidates[candidateLengths.indexOf(best)];
    fetches.push({ queue, lengths: { ...lengths }, reason: describeChoice(strategy, order, candidates, queue, lengths) });
    lengths[queue] -= 1;
    turn = (names.indexOf(queue) + 1) % names.length;
  }
}

function describeChoice(strategy, order, candidates, queue, lengths) {
  if (candidates.length === 1) return "only non-empty queue";
  if (strategy === "max_len" || strategy === "min_len") {
    const equal = candidates.filter((name) => lengths[name] === lengths[queue] && name !== queue);
    if (equal.length) return `tied with ${equal.join(", ")}; first in the list`;
    return strategy === "max_len" ? "longest" : "shortest";
  }
  const skipped = order.slice(0, order.indexOf(queue));
  if (skipped.length) return `${skipped.join(", ")} ${skipped.length === 1 ? "is" : "are"} empty`;
  return strategy === "round_robin" ? "next in turn" : "first in the list";
}

/** Show the simulator in an element. */
function startSimulator(root) {
  const createElement = (tag, properties, ...children) => {
    const element = Object.assign(document.createElement(tag), properties);
    element.append(...children);
    return element;
  };
  let strategy = "priority";
  let backlog = { alerts: 2, reports: 6, exports: 4 };
  let fetched = 0;

  const explanation = createElement("p", {});
  const queues = createElement("div", { className: "queue-rows" });
  const log = createElement("ol", { className: "fetches" });
  const fetchButton = createElement("button", { type: "button", textContent: "Fetch a job", onclick: () => update(1) });
  const resetButton = createElement("button", { type: "button", textContent: "Reset", onclick: () => update(-fetched) });
  const choice = createElement("fieldset", {}, createElement("legend", { textContent: "Strategy" }), ...Object.keys(STRATEGIES).map((name) => {
    const radio = createElement("input", { type: "radio", name: "strategy", value: name, checked: name === strategy });
    radio.onchange = () => { strategy = name; update(-fetched); };
    return createElement("label", {}, radio, ` ${name}`);
  }));

  const resizeQueue = (name, delta) => {
    backlog = { ...backlog, [name]: Math.min(12, Math.max(0, backlog[name] + delta)) };
    update(-fetched);
  };
  const queueRows = Object.keys(backlog).map((name, color) => {
    const cells = createElement("span", { className: "cells" });
    const removeButton = createElement("button", { type: "button", textContent: "−", ariaLabel: `Remove a job from ${name}`, onclick: () => resizeQueue(name, -1) });
    const addButton = createElement("button", { type: "button", textContent: "+", ariaLabel: `Add a job to ${name}`, onclick: () => resizeQueue(name, 1) });
    queues.append(createElement("div", {}, createElement("b", { textContent: name }), removeButton, addButton, cells));
    return { name, color, cells };
  });

  /** Move `step` fetches forwards or backwards, and redraw. */
  function update(step) {
    fetched += step;
    const fetches = simulate(strategy, backlog);
    const remaining = fetches[fetched]?.lengths ?? {};
    explanation.textContent = STRATEGIES[strategy];
    for (const { name, color, cells } of queueRows) {
      cells.replaceChildren(...Array.from({ length: backlog[name] }, (_, job) => {
        const isWaiting = job < (remaining[name] ?? 0);
        return createElement("span", { className: `cell ${isWaiting ? `color${color}` : "idle"}`, textContent: isWaiting ? name[0].toUpperCase() : "" });
      }));
      cells.ariaLabel = `${remaining[name] ?? 0} jobs waiting`;
      cells.role = "img";
    }
    log.replaceChildren(...fetches.slice(0, fetched).map(({ queue, reason }) => createElement("li", {}, createElement("b", { textContent: queue }), `: ${reason}`)));
    fetchButton.disabled = fetched >= fetches.length;
  }
  root.replaceChildren(choice, explanation, queues, createElement("p", {}, fetchButton, resetButton), log);
  update(0);
}

document.querySelectorAll(".simulator").forEach(startSimulator);
