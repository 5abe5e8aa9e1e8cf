// Draw each element with a data-chart attribute (see charts.py) with uPlot. A null value is a gap in the line.

const HEIGHT = 150;
const COLORS = { throughput: "#2f81f7", failed: "#e5534b", latency: "#a371f7", waiting: "#2f81f7", running: "#2da44e" };
const plots = new Map();

const formatNumber = (value) => value.toLocaleString("en", { notation: "compact", maximumSignificantDigits: 3 });

function formatSeconds(seconds) {
  const [unit, length] = [["days", 86400], ["h", 3600], ["min", 60]].find(([, size]) => seconds >= 2 * size) ?? ["s", 1];
  return `${formatNumber(seconds / length)} ${unit}`;
}

function formatTime(time, step) {
  const date = new Date(time * 1000);
  if (step >= 86400) return date.toLocaleDateString(undefined, { day: "numeric", month: "short" });
  return date.toLocaleTimeString(undefined, { hourCycle: "h23", timeStyle: step < 60 ? "medium" : "short" });
}

/** The legend shows the values under the pointer, or else the latest ones. */
const buildLegendFormatter = (format) => (plot, value, series, index) => {
  const shown = index == null ? plot.data[series].at(-1) : value;
  return shown == null ? "-" : format(shown);
};

/** Return the indexes of the values between two gaps, which a line would not show. */
function findIsolatedPoints(plot, series) {
  const values = plot.data[series];
  return [...values.keys()].filter((index) => values[index] != null && values[index - 1] == null && values[index + 1] == null);
}

function createPlot(element, names) {
  const readColor = (name) => () => getComputedStyle(element).getPropertyValue(name);
  const format = names[0] === "latency" ? formatSeconds : formatNumber;
  const axis = {
    stroke: readColor("--bs-secondary-color"),
    grid: { stroke: readColor("--bs-border-color-translucent"), width: 1 },
    ticks: { show: false },
    font: "11px system-ui",
  };
  const options = {
    width: element.clientWidth,
    height: HEIGHT,
    padding: [10, 24, 0, 0],
    cursor: { y: false, drag: { x: false } },
    scales: { y: { range: (_, low, high) => [0, 1.1 * (high || 1)] } },
    axes: [
      { ...axis, size: 24, space: 90, values: (_, ticks, index, space, step) => ticks.map((time) => formatTime(time, step)) },
      { ...axis, size: 56, values: (_, ticks) => ticks.map(format) },
    ],
    series: [
      { label: "time", value: buildLegendFormatter((time) => formatTime(time, 1)) },
      ...names.map((name, index) => ({
        label: name,
        stroke: COLORS[name],
        fill: `${COLORS[name]}1f`,
        dash: index ? [6, 3] : [], // Lines differ in more than their colour.
        width: 2,
        points: { show: false, filter: findIsolatedPoints },
        value: buildLegendFormatter(format),
      })),
    ],
  };
  return new uPlot(options, [[], ...names.map(() => [])], element);
}

/** Draw the charts that are new, update the others, and release those that a refresh has removed. */
export function drawCharts() {
  for (const [element, plot] of plots) {
    if (element.isConnected) continue;
    plot.destroy();
    plots.delete(element);
  }
  for (const element of document.querySelectorAll("[data-chart]")) {
    const { range, times, lines } = JSON.parse(element.dataset.chart);
    if (!plots.has(element)) plots.set(element, createPlot(element, lines.map(([name]) => name)));
    const plot = plots.get(element);
    plot.batch(() => {
      plot.setSize({ width: element.clientWidth, height: HEIGHT });
      plot.setData([times, ...lines.map(([, values]) => values)]);
      plot.setScale("x", { min: range[0], max: range[1] });
    });
  }
}
