"use strict";
// Builds the elements of a page. What a run contains is only ever set as text, never as HTML.

const content = JSON.parse(document.getElementById("content").textContent);

function element(tag, attributes, ...children) {
  const node = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes ?? {})) {
    if (name.startsWith("on")) node.addEventListener(name.slice(2), value);
    else if (value === true) node.setAttribute(name, "");
    else if (value !== false && value != null) node.setAttribute(name, value);
  }
  node.append(...children.flat().filter((child) => child != null && child !== false && child !== ""));
  return node;
}

/** Returns a relative address. A name such as `javascript:x` stays the name of a file. */
const address = (path) => "./" + path.split("/").map(encodeURIComponent).join("/");

function section(title, ...children) {
  return element("section", {}, element("h2", {}, title), ...children);
}

/** Returns a table. Each row is a list of cells: texts, or elements. `numbers` are the columns that
 * are aligned to the right. */
function table(headings, rows, numbers = []) {
  const cells = (tag, row) =>
    row.map((cell, i) => element(tag, { class: numbers.includes(i) ? "number" : null }, cell));
  return element(
    "div",
    { class: "scroll" },
    element(
      "table",
      {},
      element("thead", {}, element("tr", {}, cells("th", headings))),
      element("tbody", {}, rows.map((row) => element("tr", {}, cells("td", row)))),
    ),
  );
}

/** Returns a row of buttons, of which one is pressed. `choices` are pairs of a value and a text. */
function buttons(label, choices, chosen, choose) {
  return element(
    "div",
    { class: "buttons", role: "group", "aria-label": label },
    choices.map(([value, text]) =>
      element(
        "button",
        { type: "button", "aria-pressed": String(value === chosen), onclick: () => choose(value) },
        text,
      ),
    ),
  );
}

const badge = (state) => element("span", { class: `badge ${state}` }, state);

// Numbers -----------------------------------------------------------------------------------------

function formatNumber(value) {
  if (value == null) return "–";
  if (typeof value !== "number") return String(value);
  const size = Math.abs(value);
  for (const [scale, unit] of [[1e12, "T"], [1e9, "G"], [1e6, "M"], [1e4, "k"]]) {
    if (size >= scale) return +(value / (unit === "k" ? 1e3 : scale)).toPrecision(3) + " " + unit;
  }
  if (size && size < 1e-3) return value.toExponential(1).replace(".0e", "e");
  return Number.isInteger(value) ? value.toLocaleString("en") : String(+value.toPrecision(4));
}

function formatBytes(value) {
  if (value == null) return "–";
  const units = ["B", "KB", "MB", "GB", "TB", "PB"];
  let unit = 0;
  while (value >= 1000 && unit < units.length - 1) [value, unit] = [value / 1000, unit + 1];
  return `${+value.toPrecision(3)} ${units[unit]}`;
}

function formatSeconds(seconds) {
  if (seconds == null || !isFinite(seconds)) return "–";
  if (seconds < 10) return `${+seconds.toPrecision(2)} s`;
  const whole = Math.round(seconds);
  const [hours, minutes] = [Math.floor(whole / 3600), Math.floor(whole / 60) % 60];
  if (hours >= 24) return `${Math.floor(hours / 24)} d ${hours % 24} h`;
  if (hours) return `${hours} h ${minutes} min`;
  return minutes ? `${minutes} min ${whole % 60} s` : `${whole} s`;
}

const formatTime = (text) => (text ?? "").slice(0, 16).replace("T", " ");

// The choices of the reader -----------------------------------------------------------------------

// They are part of the address, so that they survive a reload, and can be sent to others.
const choices = new URLSearchParams(location.hash.slice(1));

function remember(name, value) {
  if (value === "" || value == null) choices.delete(name);
  else choices.set(name, value);
  history.replaceState(null, "", "#" + choices);
}

// Reload while a run goes on ----------------------------------------------------------------------

const RELOAD_SECONDS = 10;

/** Loads the page again after some seconds, but not while somebody uses it. */
function reloadWhileRunning() {
  let lastInput = 0;
  for (const kind of ["pointermove", "pointerdown", "keydown", "wheel", "touchmove"]) {
    addEventListener(kind, () => (lastInput = Date.now()), { passive: true });
  }
  setInterval(() => {
    const isUsed = Date.now() - lastInput < RELOAD_SECONDS * 500;
    if (!document.hidden && !isUsed) location.reload();
  }, RELOAD_SECONDS * 1000);
}
