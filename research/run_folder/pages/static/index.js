// The page of all runs: a table, and the curves of the runs that are ticked.

const { runs, damaged } = content;
const SEED = "run.seed";
const METRICS = {
  validation_loss: "validation loss",
  loss: "training loss",
  validation_accuracy: "validation accuracy",
  accuracy: "training accuracy",
  epsilon: "privacy spent (ε)",
};
const MAX_TICKED_AT_FIRST = 6;

// Groups: runs that differ only in their seed -----------------------------------------------------

function groupsOf(runs) {
  const groups = new Map();
  for (const run of runs) {
    const key = run.group;
    if (!groups.has(key)) groups.set(key, { runs: [], number: groups.size });
    groups.get(key).runs.push(run);
  }
  const bySeed = (a, b) => a.settings[SEED] - b.settings[SEED];
  return [...groups.values()].map((group) => ({ ...group, ...summary(group.runs.sort(bySeed)) }));
}

function summary(members) {
  const [first] = members;
  const states = ["running", "failed", "diverged", "stopped", "finished"];
  return {
    id: first.name,
    name: members.length > 1 ? first.name.replace(/,seed-\d+$/, "") : first.name,
    runs: members,
    settings: first.settings,
    data: first.data,
    state: states.find((state) => members.some((run) => run.state === state)),
    started: first.started,
    progress: mean(members.map((run) => (run.steps ? run.step / run.steps : 0))),
    validation_loss: members.map((run) => run.best.validation_loss).filter((value) => value != null),
    validation_accuracy: members.map((run) => run.best.validation_accuracy).filter((value) => value != null),
    seconds: mean(members.map((run) => run.columns.seconds?.at(-1)).filter((value) => value != null)),
    bytes_sent_total: mean(members.map((run) => run.columns.bytes_sent_total?.at(-1)).filter((value) => value != null)),
  };
}

const mean = (values) => (values.length ? values.reduce((sum, value) => sum + value, 0) / values.length : null);

function spread(values) {
  if (values.length < 2) return "";
  const center = mean(values);
  const variance = values.reduce((sum, value) => sum + (value - center) ** 2, 0) / (values.length - 1);
  return ` ± ${formatNumber(content.intervals[values.length] * Math.sqrt(variance))}`;
}

const groups = groupsOf(runs);
const ticked = new Set(
  choices.has("runs") ? JSON.parse(choices.get("runs")) : groups.slice(0, MAX_TICKED_AT_FIRST).map((group) => group.id),
);

// Columns -----------------------------------------------------------------------------------------

const withSpread = (key) => (group) => formatNumber(mean(group[key])) + spread(group[key]);
const COLUMNS = [
  { key: "name", title: "run", show: nameCell, value: (group) => group.name },
  { key: "validation_loss", title: "best validation loss", show: withSpread("validation_loss"), value: (group) => mean(group.validation_loss), isNumber: true },
  { key: "validation_accuracy", title: "accuracy", show: withSpread("validation_accuracy"), value: (group) => mean(group.validation_accuracy), isNumber: true },
  { key: "state", title: "state", show: stateCell },
  { key: "seconds", title: "time", show: (group) => formatSeconds(group.seconds), isNumber: true },
  { key: "bytes_sent_total", title: "sent", show: (group) => formatBytes(group.bytes_sent_total), isNumber: true },
  { key: "started", title: "started", show: (group) => formatTime(group.started) },
];

function stateCell(group) {
  const share = group.state === "finished" ? "" : ` ${Math.floor(100 * group.progress)} %`;
  return element("span", {}, badge(group.state), share);
}

function nameCell(group) {
  const link = (run, text) => element("a", { href: address(`${run.name}/index.html`) }, text);
  if (group.runs.length === 1) return link(group.runs[0], group.name);
  return element("span", {}, group.name, element("br"), "seeds ", group.runs.flatMap((run) => [link(run, run.settings[SEED]), " "]));
}

/** Returns a column for each setting in which the runs differ. */
function differences(shown) {
  const names = [...new Set(shown.flatMap((group) => Object.keys(group.settings)))];
  return names
    .filter((name) => name !== SEED)
    .filter((name) => {
      const values = shown.filter((group) => name in group.settings).map((group) => JSON.stringify(group.settings[name]));
      return new Set(values).size > 1;
    })
    .map((name) => ({
      key: name,
      title: name.replaceAll("_", " ").replaceAll(".", " › "),
      show: (group) => settingText(group.settings[name]),
      value: (group) => group.settings[name] ?? null,
    }));
}

function settingText(value) {
  if (value === undefined) return "";
  if (value === null) return "None";
  return typeof value === "object" ? JSON.stringify(value) : String(value);
}

// The page ----------------------------------------------------------------------------------------

const chart = element("div");
const list = element("div", { class: "runs" });
const find = element("input", {
  type: "search",
  placeholder: "filter, for example diloco",
  "aria-label": "filter",
  value: choices.get("find") ?? "",
  oninput: () => {
    remember("find", find.value);
    drawTable();
  },
});

function drawTable() {
  const words = find.value.toLowerCase().split(/\s+/);
  const shown = groups.filter((group) => {
    const text = JSON.stringify([group.runs.map((run) => run.name), group.state, group.settings]).toLowerCase();
    return words.every((word) => text.includes(word));
  });
  const fixed = COLUMNS.filter(({ key }) => shown.some((group) => (Array.isArray(group[key]) ? group[key].length : group[key] != null)));
  const columns = [...fixed, ...differences(shown)];
  const by = columns.find(({ key }) => key === choices.get("sort")) ?? columns.find(({ key }) => key === "started");
  const isDown = choices.has("sort") ? choices.has("down") : true;
  const valueOf = by?.value ?? ((group) => group[by?.key]);
  shown.sort((a, b) => {
    const [left, right] = [valueOf(a), valueOf(b)];
    if (left == null || right == null) return (left == null) - (right == null);
    return (left > right ? 1 : left < right ? -1 : 0) * (isDown ? -1 : 1);
  });
  const headings = columns.map((column) =>
    element(
      "button",
      {
        type: "button",
        class: "sort",
        onclick: () => {
          remember("down", column === by && !isDown ? "1" : "");
          remember("sort", column.key);
          drawTable();
        },
      },
      column.title + (column === by ? (isDown ? " ↓" : " ↑") : ""),
    ),
  );
  const rows = shown.map((group) => [tick(group), ...columns.map((column) => column.show(group))]);
  const numbers = columns.flatMap((column, i) => (column.isNumber ? [i + 1] : []));
  list.replaceChildren(table(["", ...headings], rows, numbers));
}

function tick(group) {
  return element("input", {
    type: "checkbox",
    checked: ticked.has(group.id),
    "aria-label": `show ${group.name}`,
    style: `accent-color:var(--series-${group.number % COLORS})`,
    onchange: (event) => {
      if (event.target.checked) ticked.add(group.id);
      else ticked.delete(group.id);
      if (event.target.checked) remember("data", group.data);
      remember("runs", JSON.stringify([...ticked]));
      drawChart();
    },
  });
}

/** Returns the name of a data set without its folders, unless another one has the same. */
function shortName(name, names) {
  const last = (text) => text.split("/").at(-1);
  return names.filter((other) => last(other) === last(name)).length > 1 ? name : last(name);
}

function drawChart() {
  // Losses on different data cannot be compared, so a chart has the runs of one data set.
  const dataSets = [...new Set(groups.filter((group) => ticked.has(group.id)).map((group) => group.data))];
  const data = dataSets.includes(choices.get("data")) ? choices.get("data") : dataSets[0];
  const picked = groups.filter((group) => ticked.has(group.id) && group.data === data);
  const members = picked.flatMap((group) => group.runs);
  const has = (key) => members.some((run) => run.columns[key]?.some((value) => value != null));
  const metrics = Object.keys(METRICS).filter(has);
  const axes = Object.keys(AXES).filter(has);
  const choose = (name) => (value) => {
    remember(name, value);
    drawChart();
  };
  const chooseData = dataSets.length > 1 ? buttons("data", dataSets.map((name) => [name, shortName(name, dataSets)]), data, choose("data")) : "";
  if (!metrics.length || !axes.length) {
    chart.replaceChildren(chooseData, element("p", { class: "muted" }, "Tick runs with logged steps to see their curves."));
    return;
  }
  const metric = metrics.includes(choices.get("y")) ? choices.get("y") : metrics[0];
  const axis = axes.includes(choices.get("x")) ? choices.get("x") : axes[0];
  const place = element("div");
  chart.replaceChildren(
    element(
      "div",
      { class: "controls" },
      chooseData,
      buttons("metric", metrics.map((key) => [key, METRICS[key]]), metric, choose("y")),
      buttons("x axis", axes.map((key) => [key, `over ${AXES[key].name}`]), axis, choose("x")),
    ),
    ...members
      .filter((run) => metric === "epsilon" && run.privacy_warning)
      .map((run) => element("p", { class: "warning" }, `${run.name}: ${run.privacy_warning}.`)),
    place,
  );
  const lines = picked.flatMap((group) => linesOf(group, axis, metric));
  if (lines.length) addChart(place, METRICS[metric], AXES[axis], null, lines);
}

/** Returns a line for a single run. For several seeds, returns their mean, and a thin line each. */
function linesOf(group, axis, metric) {
  const curves = group.runs.map((run) => points(run, axis, metric)).filter(({ x }) => x.length);
  if (!curves.length) return [];
  const common = { label: group.name, color: color(group.number) };
  if (curves.length === 1) return [{ ...common, ...curves[0] }];
  // Each seed has kept other steps. The mean covers the steps that all seeds have reached.
  const [first, last] = [Math.max(...curves.map(({ steps }) => steps[0])), Math.min(...curves.map(({ steps }) => steps.at(-1)))];
  const shared = [...new Set(curves.flatMap(({ steps }) => steps))].filter((step) => first <= step && step <= last).sort((a, b) => a - b);
  const average = (key) => shared.map((step) => mean(curves.map((curve) => valueAt(step, curve.steps, curve[key]))));
  return [
    ...curves.map((curve) => ({ ...common, ...curve, width: 1, alpha: 0.4, isFaint: true })),
    { ...common, label: `${group.name} (mean of ${curves.length} seeds)`, x: average("x"), values: average("values"), width: 2.2 },
  ];
}

/** Returns the value at `step`, on the line between its neighbors if `steps` lack it. */
function valueAt(step, steps, values) {
  const next = steps.findIndex((other) => other >= step);
  if (steps[next] === step) return values[next];
  const share = (step - steps[next - 1]) / (steps[next] - steps[next - 1]);
  return values[next - 1] + share * (values[next] - values[next - 1]);
}

function points(run, axis, metric) {
  const [x, y] = [run.columns[axis] ?? [], run.columns[metric] ?? []];
  const rows = x.flatMap((value, row) => (value != null && y[row] != null ? [row] : []));
  return { steps: rows.map((row) => run.columns.step[row]), x: rows.map((row) => x[row]), values: rows.map((row) => y[row]) };
}

const running = runs.filter((run) => run.state === "running").length;
document.body.append(
  element(
    "main",
    {},
    element("h1", {}, "Runs"),
    element("p", { class: "muted" }, `${runs.length} runs${running ? `, ${running} running` : ""}. Runs that differ only in their seed share a row. Scores are from the best evaluation of each run. ${content.meaning}.`),
    ...damaged.map((sentence) => element("p", { class: "warning" }, `${sentence}.`)),
    chart,
    element("div", { class: "controls" }, find),
    list,
  ),
);
drawTable();
drawInColors(drawChart);
if (running) reloadWhileRunning();
