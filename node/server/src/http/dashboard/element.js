// Creates and updates elements, and formats numbers.

const SVG_TAGS = ["svg", "path", "line", "circle", "text", "tspan", "g", "rect", "polygon"];

/** Creates an element with attributes and children. */
export function el(name, attributes = {}, ...children) {
  const node = SVG_TAGS.includes(name)
    ? document.createElementNS("http://www.w3.org/2000/svg", name)
    : document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) {
    if (value !== undefined && value !== "" && value !== false) node.setAttribute(key, value);
  }
  node.append(...children.filter((child) => child !== null && child !== undefined));
  return node;
}

export const $ = (id) => document.getElementById(id);

/** Rebuilds the content of `parent` only if `state` has changed, to keep focus and selection. */
export function render(parent, state, build) {
  const shown = JSON.stringify(state);
  if (parent.shown === shown) return;
  parent.shown = shown;
  const built = build();
  parent.replaceChildren(...(Array.isArray(built) ? built : [built]).filter(Boolean));
}

/** Replaces the text of an element if it has changed. */
export function setText(node, text) {
  if (node.textContent !== String(text)) node.textContent = text;
}

/** A button that calls `press`. */
export function button(kind, press, ...children) {
  const node = el("button", { type: "button", class: kind }, ...children);
  node.addEventListener("click", press);
  return node;
}

/** A table that scrolls sideways if it is too wide. */
export function table(heads, rows) {
  return el(
    "div",
    { class: "scroll" },
    el(
      "table",
      {},
      el(
        "thead",
        {},
        el(
          "tr",
          {},
          ...heads.map((head) => (head ? el("th", { scope: "col" }, head) : el("td", {}))),
        ),
      ),
      el("tbody", {}, ...rows),
    ),
  );
}

/** A command line, with a button to copy it if the browser allows that. */
export function command(text) {
  const line = el("span", { class: "command" }, el("code", {}, text));
  if (navigator.clipboard) {
    const button = el(
      "button",
      { type: "button", class: "quiet", "aria-label": `Copy ${text}` },
      "Copy",
    );
    button.addEventListener("click", async () => {
      try {
        await navigator.clipboard.writeText(text);
        button.textContent = "Copied";
      } catch {
        button.textContent = "Not allowed";
      }
      setTimeout(() => {
        button.textContent = "Copy";
      }, 1500);
    });
    line.append(button);
  }
  return line;
}

/** A bar for a fraction from 0 to 1. Without a label it is hidden from screen readers. */
export function bar(share, label) {
  const hidden = label ? { role: "img", "aria-label": label } : { "aria-hidden": "true" };
  return el(
    "svg",
    { class: "share", ...hidden },
    el("rect", { width: `${(100 * Math.min(1, share)).toFixed(2)}%`, height: "100%" }),
  );
}

export const count = (number) => Number(number).toLocaleString("en").replaceAll(",", "\u202f");
export const plural = (number, one) => `${count(number)} ${one}${number === 1 ? "" : "s"}`;

/** Lists the first `shown` names, and counts the others. */
export const abridged = (names, shown) =>
  names.slice(0, shown).join(", ") + (names.length > shown ? ` and ${names.length - shown} more` : "");

/** True if the cluster has too many nodes to give each a card, a row or a column. */
export const isLargeCluster = (view) => view.order.length > 12;

export function bytes(number) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let at = 0;
  while (1024 <= number && at < units.length - 1) {
    number /= 1024;
    at += 1;
  }
  return `${number < 10 && at ? number.toFixed(1) : Math.round(number)} ${units[at]}`;
}

/** Formats an age in seconds. */
export function age(seconds) {
  for (const [unit, length, next, part] of [
    ["d", 86400, "h", 3600],
    ["h", 3600, "m", 60],
    ["m", 60, "s", 1],
  ]) {
    if (length <= seconds) {
      const rest = Math.floor((seconds % length) / part);
      return `${Math.floor(seconds / length)} ${unit}${rest ? ` ${rest} ${next}` : ""}`;
    }
  }
  return `${Math.floor(seconds)} s`;
}

/** Formats a latency in seconds. */
export function latency(seconds) {
  if (seconds < 0.001) return `${Math.round(seconds * 1e6)} µs`;
  if (seconds < 1) return `${(seconds * 1e3).toFixed(seconds < 0.01 ? 1 : 0)} ms`;
  return `${seconds.toFixed(1)} s`;
}

const TONES = {
  up: "good",
  down: "bad",
  unreadable: "bad",
  silent: "bad",
  present: "good",
  absent: "warn",
};
const SIGNS = { up: "●", down: "✕", suspect: "◐", present: "●", silent: "✕" };
export const tone = (word) => TONES[word] ?? "warn";
/** A state, shown by colour, symbol and word. */
export const pill = (word) =>
  el(
    "span",
    { class: `pill ${tone(word)}` },
    el("span", { "aria-hidden": "true" }, SIGNS[word] ?? "○"),
    ` ${word}`,
  );

/** Formats the progress of a long job: percentage and bytes done, rate, and time remaining. */
export function progress(job) {
  const done = `${Math.floor(job.millionths / 10000)} %, ${bytes(job.bytes)}`;
  if (job.seconds_left === null) return done;
  return `${done}, ${bytes(job.bytes_per_second)}/s, about ${age(job.seconds_left)} left`;
}
