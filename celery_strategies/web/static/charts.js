// Time series charts, drawn with uPlot. Lines differ in both colour and dash pattern.
const DASHES = [[], [8, 4], [2, 3], [12, 3, 2, 3], [5, 5], [14, 4], [3, 6], []];
const plots = new Map();

/** Draw or update a chart of lines ({label, color, values}), with a vertical marker for each audit log entry. */
export function drawChart(element, times, lines, auditLog, format) {
  const styles = getComputedStyle(element);
  const getCssVariable = (name) => styles.getPropertyValue(name).trim();
  const [textColor, gridColor] = [getCssVariable("--text"), getCssVariable("--border")];
  const data = [times, ...lines.map((line) => line.values)];
  const layoutKey = JSON.stringify([element.clientWidth, textColor, lines.map((line) => [line.label, line.color])]);
  const cached = plots.get(element.id);
  if (cached?.layoutKey === layoutKey && cached.plot.root.isConnected) {
    cached.auditLog = auditLog;
    return cached.plot.setData(data);
  }
  cached?.plot.destroy();
  const chart = { layoutKey, auditLog };
  const axis = { stroke: textColor, grid: { stroke: gridColor, width: 1 }, ticks: { show: false }, font: "12px system-ui" };
  const formatTimeTicks = (_, ticks, axisIndex, space, step) => ticks.map((time) => {
    const date = new Date(time * 1000);
    if (step >= 86400) return date.toLocaleDateString(undefined, { day: "numeric", month: "short" });
    return date.toLocaleTimeString(undefined, { hour: "numeric", minute: "2-digit", ...(step < 60 && { second: "2-digit" }) });
  });
  // The legend shows the latest values unless the pointer is over the chart.
  const buildLegendFormatter = (formatValue) => (plot, value, series, index) => {
    const shown = index == null ? plot.data[series].at(-1) : value;
    return shown == null ? "–" : formatValue(shown);
  };
  chart.plot = new uPlot({
    width: element.clientWidth,
    height: 180,
    padding: [10, 30, 0, 0],
    scales: { y: { range: (_, low, high) => [0, Math.max(1, high ?? 1) * 1.1] } },
    axes: [{ ...axis, space: 90, values: formatTimeTicks }, { ...axis, size: 60, values: (_, ticks) => ticks.map(format) }],
    series: [
      { label: "Time", value: buildLegendFormatter((time) => new Date(time * 1000).toLocaleTimeString()) },
      ...lines.map(({ label, color }) => ({
        label,
        stroke: color === undefined ? textColor : getCssVariable(`--stroke${color}`),
        dash: DASHES[color ?? 7],
        width: 2,
        points: { show: times.length < 2 },
        value: buildLegendFormatter(format),
      })),
    ],
    hooks: { draw: [(plot) => drawAuditMarkers(plot, chart.auditLog, textColor)] },
  }, data, element);
  plots.set(element.id, chart);
}

/** Draw a numbered vertical line at the time of each audit log entry. */
function drawAuditMarkers(plot, auditLog, textColor) {
  const { ctx, bbox } = plot;
  ctx.save();
  ctx.fillStyle = textColor;
  ctx.font = `${11 * devicePixelRatio}px system-ui`;
  let previousX = Infinity;
  auditLog.forEach(({ time }, index) => {
    const x = plot.valToPos(time, "x", true);
    if (x < bbox.left || x > bbox.left + bbox.width) return;
    ctx.fillRect(x, bbox.top, devicePixelRatio, bbox.height);
    if (previousX - x < 14 * devicePixelRatio) return; // The label would overlap the previous one.
    ctx.fillText(auditLog.length - index, x + 3 * devicePixelRatio, bbox.top + 11 * devicePixelRatio);
    previousX = x;
  });
  ctx.restore();
}
