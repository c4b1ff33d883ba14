// The page of one run.

// A user's own loop has no experiment. Its `epsilon` is a metric like any other.
const hasExperiment = "step_content" in content;
for (const key of ["parent", "step_content", "clients", "sites", "evaluation"]) content[key] ??= {};
for (const key of ["options", "new_files", "generations"]) content[key] ??= [];
content.privacy_warning ??= "";

const { name, state, step, steps, unit, columns, best, last } = content;
const stepContent = content.step_content;
const has = (key) => columns[key]?.some((value) => value != null);
const latest = (key) => columns[key]?.findLast((value) => value != null);
const isPrivate = hasExperiment && has("epsilon");
const start = content.starts.at(-1);

// Top: state, progress, and the most important numbers --------------------------------------------

function heading() {
  const git = start.git;
  const { run, step: fork, takes, link } = content.parent;
  const parent = [link ? element("a", { href: address(link) }, run) : run, fork == null ? "" : ` at step ${fork}`];
  const facts = [
    formatTime(content.starts[0].time),
    start.hardware,
    git && `commit ${git.commit.slice(0, 10)}${git.changed ? " with local changes" : ""}`,
  ];
  const share = steps ? Math.min(step / steps, 1) : 0;
  return element(
    "header",
    {},
    content.index && element("a", { href: content.index }, "← all runs"),
    element("h1", {}, name, " ", badge(state)),
    element("p", { class: "muted" }, facts.filter(Boolean).join(" · ")),
    run && element("p", {}, takes === "state" ? "Branch of " : "Starts from the weights of ", ...parent),
    element(
      "div",
      { class: "progress", role: "progressbar", "aria-valuenow": Math.round(100 * share) },
      element("div", { style: `width:${100 * share}%` }),
    ),
    element("p", { class: "muted" }, progressText()),
  );
}

function progressText() {
  // A loop over epochs does not know its number of steps.
  const text = `step ${step.toLocaleString("en")}${steps ? ` of ${steps.toLocaleString("en")}` : ""}`;
  const silence = Date.now() / 1000 - content.written;
  const pace = (last.seconds ?? 0) / Math.max(columns.step?.length ?? 1, 1);
  if (state !== "running") return text;
  if (silence > 60 + 5 * pace) {
    return `${text}. No news for ${formatSeconds(silence)}: the run may have been killed.`;
  }
  return step && steps ? `${text}, ${formatSeconds((last.seconds / step) * (steps - step))} left` : text;
}

const [verdict] = content.privacy_warning.split(",");

function privacy() {
  if (!isPrivate) return "";
  return element(
    "div",
    {},
    verdict && element("p", { class: "warning", role: "alert" }, `${content.privacy_warning}.`),
    element("p", { class: "muted" }, "The metrics on this page are not private."),
  );
}

function numbers() {
  const sender = content.clients.count ? "by server and clients" : "per replica";
  return cards([
    ["best validation loss", formatNumber(best.validation_loss), best.step && `at step ${best.step}`],
    [verdict || "privacy spent", isPrivate && `ε = ${formatNumber(latest("epsilon"))}`, last.delta && `at δ = ${last.delta}`],
    ["validation accuracy", has("validation_accuracy") && percent(latest("validation_accuracy")), "last"],
    ["training loss", formatNumber(last.loss), "last"],
    ["time", formatSeconds(last.seconds), ""],
    [
      "sent",
      has("bytes_sent_total") && formatBytes(latest("bytes_sent_total")),
      last.bytes_sent_total == null ? "per device" : sender,
    ],
    ["speed", formatNumber(last[`${unit}_per_second`]), `${unit} per second, in the last logged steps`],
  ]);
}

function cards(rows) {
  return element(
    "div",
    { class: "cards" },
    rows
      .filter(([, value]) => value && value !== "–")
      .slice(0, 6)
      .map(([label, value, note]) =>
        element("div", {}, element("span", {}, label), element("b", {}, value), element("small", {}, note)),
      ),
  );
}

const percent = (share) => `${(100 * share).toFixed(1)} %`;

// Curves ------------------------------------------------------------------------------------------

const CHARTS = [
  ["loss", { loss: "training", validation_loss: "validation" }],
  ["accuracy", { accuracy: "training", validation_accuracy: "validation" }],
  [
    "validation loss of clients",
    {
      validation_client_loss_mean: "mean",
      validation_client_loss_worst_tenth: "worst tenth",
    },
  ],
  [isPrivate ? `privacy spent (${verdict || "ε"})` : "epsilon", { epsilon: "ε" }],
  ["distance between replicas", { consensus_distance: "distance", distance_before_exchange: "after the local update" }],
  ["staleness", { staleness_mean: "mean", staleness_maximum: "maximum", staleness: "staleness" }],
  [`${unit} per second`, { [`${unit}_per_second`]: "speed" }],
  ["learning rate", { learning_rate: "rate" }],
  ["norm of the gradient", { gradient_norm: "norm" }],
];

/** The steps between two records give a metric these further lines. */
const SPREAD = { mean: "mean", min: "lowest", max: "highest" };
const hasSpread = (key) => has(key) && Object.keys(SPREAD).every((part) => has(`${key}_${part}`));

function curves() {
  if (!has("step")) return section("Curves", element("p", { class: "muted" }, "No step was logged yet."));
  const axes = Object.keys(AXES).filter(has);
  const place = element("div");
  const drawn = new Set([...Object.keys(AXES), "bytes_sent", "delta", "epsilon_holds"]);
  const groups = CHARTS.map(([title, names]) => [title, Object.entries(names).filter(([key]) => has(key))]);
  groups.forEach(([, lines]) => lines.forEach(([key]) => drawn.add(key)));
  const isSpread = (key) => /_(mean|min|max)$/.test(key) && hasSpread(key.replace(/_[a-z]+$/, ""));
  const others = Object.keys(columns).filter((key) => !drawn.has(key) && has(key) && !isSpread(key)).sort();
  const processes = others.filter((key) => /_\d+$/.test(key));
  for (const kind of new Set(processes.map((key) => key.replace(/_\d+$/, "")))) {
    const lines = processes.filter((key) => key.replace(/_\d+$/, "") === kind);
    groups.push([kind.replaceAll("_", " "), lines.map((key) => [key, key.match(/\d+$/)[0]])]);
  }
  const rest = others
    .filter((key) => !processes.includes(key))
    .map((key) => [key.replaceAll("_", " "), [[key, ""]]]);

  function draw() {
    const chosen = axes.includes(choices.get("x")) ? choices.get("x") : "step";
    const common = element("div", { class: "charts" });
    const more = element("div", { class: "charts" });
    const details = element("details", { open: choices.has("more") }, element("summary", {}, `${rest.length} more metrics`), more);
    details.addEventListener("toggle", () => {
      remember("more", details.open ? "1" : "");
      if (details.open && !more.childElementCount) rest.forEach((group) => add(more, group));
    });
    place.replaceChildren(
      buttons("x axis", axes.map((key) => [key, AXES[key].name]), chosen, (key) => {
        remember("x", key);
        draw();
      }),
      common,
      rest.length ? details : "",
    );
    const rows = columns[chosen].flatMap((value, row) => (value == null ? [] : [row]));
    const pick = (column) => rows.map((row) => column[row]);
    function add(parent, [title, names]) {
      const lines = names.map(([key, label], i) => ({ label, color: color(i), values: pick(columns[key]) }));
      for (const [key] of names.filter(([key]) => hasSpread(key))) {
        for (const [part, label] of Object.entries(SPREAD)) {
          const look = part === "mean" ? { color: color(2) } : { color: color(0), alpha: 0.35, width: 1 };
          lines.push({ label, ...look, values: pick(columns[`${key}_${part}`]) });
        }
      }
      if (lines.length) addChart(parent, title, AXES[chosen], pick(columns[chosen]), lines);
    }
    groups.forEach((group) => add(common, group));
  }
  setTimeout(() => drawInColors(draw)); // when the page has its width
  return section("Curves", place);
}

// What the run is ---------------------------------------------------------------------------------

function options() {
  if (!content.options.length) return "";
  const rows = content.options.map(({ option, value, default: before }) => [
    element("code", {}, `${option} ${value}`),
    element("span", { class: "muted" }, before),
  ]);
  return section("Changed settings", table(["option", "default"], rows));
}

function commands() {
  const quote = (word) => (/^[\w./:=,@%+-]+$/.test(word) ? word : `'${word.replaceAll("'", `'\\''`)}'`);
  const isFolder = (words, i) => words[i] === "--run.directory" || words[i - 1] === "--run.directory";
  const lines = content.starts.map(({ command }) => {
    const words = command.filter((_, i) => !isFolder(command, i) && !command[i].startsWith("--run.directory="));
    return `research ${words.map(quote).join(" ")}`;
  });
  const isCommand = ["train", "sweep", "launch", "federate"].includes(content.starts[0].command[0]);
  if (!isCommand) return section("Repeat", element("p", {}, "This run was started from Python. Its settings are in ", element("a", { href: "config.json" }, "config.json"), "."));
  const versions = Object.entries(start.versions).map(([key, version]) => `${key} ${version}`);
  return section(
    "Repeat",
    element("pre", {}, lines[0]),
    lines.length > 1 &&
      element("p", { class: "muted" }, `It was resumed ${lines.length - 1} time${lines.length > 2 ? "s" : ""}, last with:`),
    lines.length > 1 && element("pre", {}, lines.at(-1)),
    element("p", { class: "muted" }, versions.join(" · ")),
  );
}

function communication() {
  const mesh = Object.entries(stepContent.mesh ?? {}).filter(([, size]) => size > 1);
  if (!mesh.length) return "";
  const largest = Math.max(...stepContent.messages.map((message) => message.bytes), 1);
  const rows = stepContent.messages.map(({ kind, axes, calls, bytes, in_every_step }) => [
    kind,
    axes.join(" × "),
    calls,
    formatBytes(bytes),
    element("div", { class: "bar" }, element("div", { style: `width:${(100 * bytes) / largest}%` })),
    in_every_step ? "" : "not in every step",
  ]);
  return section(
    "Devices and communication",
    element("p", {}, "Mesh: ", mesh.map(([axis, size]) => element("span", { class: "chip" }, `${axis} ${size}`))),
    Object.entries(content.pictures ?? {}).map(([alt, image]) =>
      element("img", { src: `data:image/png;base64,${image}`, alt, class: "picture" }),
    ),
    rows.length
      ? table(["operation", "along", "calls", "a device sends per step", "", ""], rows, [2, 3])
      : element("p", { class: "muted" }, "The devices send nothing in a step."),
  );
}

const hasSites = Object.keys(content.sites).length > 0;

/** The owners of a federation. Their labels stay with them, so there is no section on clients. */
function sites() {
  if (!hasSites) return "";
  const { names = [], histogram } = content.clients;
  const rows = Object.entries(content.sites).map(([site, isConnected]) => [
    site,
    state !== "running" ? "–" : isConnected ? "connected" : element("b", {}, "not connected"),
    formatNumber(histogram?.[names.indexOf(site)]?.[0]),
  ]);
  return section("Sites", table(["site", "now", "training examples"], rows, [2]));
}

function clients() {
  const { count, names, labels, histogram, heterogeneity } = content.clients;
  if (!count || hasSites) return "";
  const totals = histogram.map((row) => row.reduce((sum, number) => sum + number, 0));
  const largest = Math.max(...totals, 1);
  const part = (number, label) =>
    element("div", {
      style: `width:${(100 * number) / largest}%;background:${labelColor(label)}`,
      title: `label ${labels[label]}: ${number}`,
    });
  const rows = names.map((client, i) => [
    client,
    element("div", { class: "bar" }, histogram[i].map(part)),
    totals[i].toLocaleString("en"),
  ]);
  const legend = labels.map((label, i) =>
    element("span", {}, element("i", { style: `background:${labelColor(i)}` }), label),
  );
  const shown = names.length < count ? `${names.length} of ${count.toLocaleString("en")} clients` : `${count} clients`;
  return section(
    "Clients",
    element("p", { class: "muted" }, `${shown}. Heterogeneity of their labels: ${heterogeneity.toFixed(2)} (0: all have the same mixture).`),
    element("div", { class: "values" }, "Labels: ", legend),
    table(["client", "training examples by label", "examples"], rows, [2]),
  );
}

const labelColor = (label) =>
  `color-mix(in srgb, var(--series-${label % COLORS}) ${label < COLORS ? 100 : 50}%, var(--ground))`;

function generations() {
  const all = content.generations;
  if (!all.length) return "";
  const end = Math.max(...all.map((each) => each.ended ?? each.first_step ?? each.started), 1);
  const rows = all.map((each) => [
    each.number,
    `${each.processes} (${each.mesh})`,
    element(
      "div",
      { class: "bar" },
      element("div", { style: `width:${(100 * each.started) / end}%;background:none` }),
      element("div", { style: `width:${(100 * ((each.ended ?? end) - each.started)) / end}%` }),
    ),
    `${each.restored ?? 0} to ${each.step}`,
    each.lost,
    each.cause || "still training",
  ]);
  return section(
    "Generations",
    element("p", { class: "muted" }, "A new generation starts whenever processes fail or join."),
    table(["", "processes", `time (${formatSeconds(end)})`, "steps", "repeated", "end"], rows, [4]),
  );
}

// Results on held-out examples --------------------------------------------------------------------

function results() {
  const all = [content.evaluation, ...content.new_files].filter((result) => result.examples != null);
  return all.map((result, i) => {
    const isSplit = i === 0 && result === content.evaluation;
    const title = !isSplit ? `Results on ${result.split}` : result.split === "test" ? "Test results" : "Validation results";
    const rows = Object.entries(result).filter(([, value]) => typeof value === "number");
    return section(
      title,
      element("p", { class: "muted" }, `${result.examples.toLocaleString("en")} examples, with the model of step ${result.step}.`),
      resultCards(result),
      classTable(result.classification),
      element(
        "details",
        {},
        element("summary", {}, "all metrics"),
        table(["metric", "value"], rows.map(([key, value]) => [key.replaceAll("_", " "), formatNumber(value)]), [1]),
      ),
    );
  });
}

function resultCards(result) {
  const { positive, majority } = result.classification ?? {};
  const of = positive == null ? "mean over classes" : `of class ${positive}`;
  const share = (value) => value != null && percent(value);
  const baseline = result.majority_accuracy != null && `always ${majority ?? "the majority"}: ${percent(result.majority_accuracy)}`;
  return cards([
    ["accuracy", share(result.accuracy), baseline],
    ["AUROC", formatNumber(result.auroc), "guessing: 0.5"],
    ["average precision", formatNumber(result.average_precision), of],
    ["recall", share(result.recall), of],
    ["RMSE", formatNumber(result.rmse), `always the mean: ${formatNumber(result.baseline_rmse)}`],
    ["R²", formatNumber(result.r2), ""],
    ["perplexity", formatNumber(result.perplexity), ""],
    ["loss", formatNumber(result.loss), ""],
  ]);
}

function classTable({ classes, confusion } = {}) {
  if (!confusion || classes.length > 20) return "";
  const rows = classes.map(({ name, recall }, i) => [
    name,
    ...confusion[i].map((count, j) => (i === j ? element("b", {}, String(count)) : String(count))),
    recall == null ? "–" : percent(recall),
  ]);
  return table(["true ↓  predicted →", ...classes.map(({ name }) => name), "recall"], rows, [...rows[0].keys()].slice(1));
}

/** Returns a section for the newest image or text of each name. */
function media() {
  const style = "width: 100%; max-width: 40rem; image-rendering: pixelated";
  return (content.media ?? []).map(({ name, step, file, image, text }) =>
    section(
      `${name}, step ${step}`,
      image && element("img", { src: `data:image/png;base64,${image}`, alt: name, style }),
      text && element("pre", {}, text),
      element("p", { class: "links" }, element("a", { href: address(file) }, file)),
    ),
  );
}

function files() {
  const links = content.files.flatMap((file) => [element("a", { href: file }, file), " "]);
  return section("Files", element("p", { class: "links" }, links));
}

document.body.append(
  element(
    "main",
    {},
    heading(),
    privacy(),
    results(),
    numbers(),
    sites(),
    curves(),
    media(),
    communication(),
    options(),
    commands(),
    clients(),
    generations(),
    content.sample && section("Sample", element("pre", {}, content.sample.trim())),
    files(),
  ),
);
if (state === "running") reloadWhileRunning();
