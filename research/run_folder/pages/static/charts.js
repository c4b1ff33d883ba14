// Charts, drawn by uPlot.

const style = (name) => getComputedStyle(document.documentElement).getPropertyValue(name).trim();
const COLORS = 8;
const color = (number) => style(`--series-${number % COLORS}`);

/** Adds a chart to `parent`.
 *
 * `axis` has the label and the format of the x axis. Each line has a `label`, a color, and its
 * `values` for all numbers of `x`, or its own `x`. Some of the values can be null. */
function addChart(parent, title, axis, x, lines, format = formatNumber) {
  const data = x
    ? [x, ...lines.map((line) => line.values)]
    : uPlot.join(lines.map((line) => [line.x, line.values]));
  const values = element("div", { class: "values" });
  const place = element("div", { class: "plot" });
  parent.append(element("figure", {}, element("figcaption", {}, title), values, place));
  const [grid, text] = [style("--rule"), style("--muted")];
  const font = "11px system-ui, sans-serif";
  const axes = {
    stroke: text,
    font,
    grid: { stroke: grid, width: 1 },
    ticks: { show: false },
  };
  const plot = new uPlot(
    {
      width: place.clientWidth,
      height: lines.length > 6 || !x ? 320 : 210,
      padding: [8, 14, 0, 0],
      legend: { show: false },
      cursor: { sync: { key: "page" }, points: { size: 6 }, y: false },
      scales: { x: { time: false }, y: { range: yRange } },
      axes: [
        {
          ...axes,
          grid: { show: false },
          size: 30,
          space: 70,
          values: (_, ticks) => ticks.map(axis.format),
        },
        { ...axes, size: 58, values: (_, ticks) => ticks.map(format) },
      ],
      series: [{}, ...lines.map(series)],
      hooks: { setCursor: [showValues], ready: [showValues] },
    },
    data,
    place,
  );
  new ResizeObserver(() => {
    if (place.clientWidth && place.clientWidth !== plot.width) {
      plot.setSize({ width: place.clientWidth, height: plot.height });
    }
  }).observe(place);

  function series(line) {
    const numbers = line.values.filter((value) => value != null).length;
    return {
      stroke: line.color,
      width: line.width ?? 1.6,
      alpha: line.alpha ?? 1,
      spanGaps: true,
      points: { show: !line.isFaint && numbers < 30, size: 5, fill: line.color, width: 0 },
    };
  }

  /** Shows the values under the pointer, or the last ones. */
  function showValues(plot) {
    const index = plot.cursor.idx;
    const shown = lines.flatMap((line, number) => {
      if (line.isFaint) return [];
      const column = plot.data[number + 1];
      let i = index ?? column.length - 1;
      while (i > 0 && column[i] == null) i--;
      const mark = element("i", { style: `background:${line.color}` });
      return [element("span", {}, mark, line.label ?? "", element("b", {}, format(column[i])))];
    });
    const where = index == null ? "" : `at ${axis.format(plot.data[0][index])} ${axis.unit}`;
    values.replaceChildren(...shown, element("small", {}, where));
  }
}

function yRange(_, low, high) {
  if (low == null) return [0, 1];
  if (low === high) return [low - (Math.abs(low) || 1) * 0.1, high + (Math.abs(high) || 1) * 0.1];
  const margin = (high - low) * 0.06;
  return [low >= 0 && low - margin < 0 ? 0 : low - margin, high + margin];
}

/** Calls `draw` now, and whenever the colors of the system change. */
function drawInColors(draw) {
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", draw);
  draw();
}

const AXES = {
  step: { name: "steps", unit: "steps", format: formatNumber },
  tokens: { name: "tokens", unit: "tokens", format: formatNumber },
  examples: { name: "examples", unit: "examples", format: formatNumber },
  flops: { name: "FLOPs", unit: "FLOPs", format: formatNumber },
  seconds: { name: "time", unit: "", format: formatSeconds },
  bytes_sent_total: { name: "bytes sent", unit: "", format: formatBytes },
  virtual_seconds: { name: "virtual time", unit: "", format: formatSeconds },
};
