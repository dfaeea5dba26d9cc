// The state of replication: pending hints, divergent replicas, and siblings.

import { $, age, bar, bytes, count, el, isLargeCluster, plural, render, table } from "./element.js";
import { total } from "./load.js";

const empty = (text) => el("p", { class: "empty" }, text);

/** A large cluster gets a list of up to this many rows instead of a matrix. */
const ROWS_MAX = 8;

/** A table of the first rows, which says how many others there are. */
function firstRows(heads, rows) {
  if (!rows.length) return null;
  const shown = rows.slice(0, ROWS_MAX);
  if (rows.length > ROWS_MAX) shown.push([`and ${count(rows.length - ROWS_MAX)} more`]);
  return table(heads, shown.map((cells) => el("tr", {}, ...cells.map((cell) => el("td", {}, cell)))));
}

/** Lists the owners with the most pending hints. `hintCounts` has [holder, counts by owner] pairs. */
function hintsByOwner(hintCounts) {
  const owners = new Map();
  for (const [owner, number] of hintCounts.flatMap(([, counts]) => Object.entries(counts))) {
    const [sum, holders] = owners.get(owner) ?? [0, 0];
    owners.set(owner, [sum + number, holders + 1]);
  }
  const sorted = [...owners].sort(([, [a]], [, [b]]) => b - a);
  const rows = sorted.map(([owner, figures]) => [owner, ...figures.map(count)]);
  return firstRows(["owner", "hints", "holders"], rows);
}

/** The pairs that are not known to be equal; those that differ come first. */
function unequalPairs(rows) {
  const having = (tone) => [...rows].filter(([, [severity]]) => severity === tone);
  const cells = ([pair, [severity, text, title]]) => [
    pair.replace(" ", " and "),
    el("span", { class: severity, title }, text),
  ];
  return firstRows(["pair", "last agreed"], [...having("bad"), ...having("warn")].map(cells));
}

/** A table of all pairs of nodes; `cell` returns [class, text, title] or undefined. */
function matrix(view, corner, cell) {
  const names = view.order;
  const head = el(
    "tr",
    {},
    el("td", { class: "corner" }, el("span", { class: "hidden" }, corner)),
    ...names.map((name) =>
      el("th", { scope: "col", class: view.colour(name) }, el("i", { class: "chip" }), name),
    ),
  );
  const rows = names.map((row) =>
    el(
      "tr",
      {},
      el("th", { scope: "row", class: view.colour(row) }, el("i", { class: "chip" }), row),
      ...names.map((column) => {
        const [severity, text, title] =
          row === column ? ["self", ""] : (cell(row, column) ?? ["none", "·"]);
        return el("td", { class: severity, title }, text);
      }),
    ),
  );
  return el(
    "div",
    { class: "scroll", tabindex: "0", role: "group", "aria-label": corner },
    el("table", { class: "matrix" }, el("thead", {}, head), el("tbody", {}, ...rows)),
  );
}

/** Draws the pending hints: a row for each holder, and a column for each owner. */
export function drawHints(view) {
  const rows = view.status.nodes.filter(({ hints_held }) => hints_held);
  const hintCounts = rows.map(({ name, hints_for }) => [name, hints_for ?? {}]);
  const byHolder = new Map(hintCounts);
  const none = view.status.nodes.some(({ version }) => version === "")
    ? "No hints on the nodes that responded."
    : "No hints are waiting for delivery.";
  render($("hints"), [hintCounts, view.order, none], () => {
    if (!hintCounts.length) return empty(none);
    if (isLargeCluster(view)) return hintsByOwner(hintCounts);
    return matrix(view, "hints, by holder and owner", (holder, owner) => {
      const number = byHolder.get(holder)?.[owner];
      return number
        ? ["warn", count(number), `${holder} holds ${plural(number, "write")} for ${owner}`]
        : undefined;
    });
  });
}

/** Draws when each pair of replicas was last in sync. Unknown for nodes that are down. */
export function drawSync(view, report) {
  const pairs = new Map();
  for (const pair of report.pairs) {
    const key = [pair.node, pair.peer].sort().join(" ");
    // Buckets with different n are compared separately; show the worst result.
    const before = pairs.get(key);
    if (
      !before ||
      (before.equal && !pair.equal) ||
      (before.agreed_ms_ago ?? Infinity) < (pair.agreed_ms_ago ?? Infinity)
    ) {
      pairs.set(key, pair);
    }
  }
  const rows = new Map([...pairs].map(([key, pair]) => [key, describe(view, key, pair)]));
  const { converged, reasons } = report;
  const settled = reasons.every((reason) => reason.includes(" differ "));
  const number = (severity) => [...rows.values()].filter((row) => row[0] === severity).length;
  const [differ, unknown] = [number("bad"), number("warn")];
  const moved = report.pairs.reduce((sum, pair) => sum + pair.moved_keys, 0);
  const cost = report.pairs.reduce((sum, pair) => sum + pair.moved_bytes, 0);
  render($("sync"), [[...rows], converged, reasons, view.order, moved, bytes(cost)], () => {
    if (!pairs.size) return empty("A single node has no replicas to compare.");
    const text = converged
      ? "All replicas are in sync."
      : differ
        ? `${plural(differ, "pair")} of replicas ${differ === 1 ? "differs" : "differ"}.`
        : unknown
          ? `The state of ${plural(unknown, "pair")} of replicas is unknown.`
          : settled
            ? "The replicas differ only in recent writes."
            : `Unknown: ${reasons.find((reason) => !reason.includes(" differ "))}.`;
    return [
      el("p", { class: converged || (settled && !differ && !unknown) ? "good" : "warn" }, text),
      isLargeCluster(view)
        ? unequalPairs(rows)
        : matrix(view, "pairs of replicas", (row, column) => rows.get([row, column].sort().join(" "))),
      el(
        "p",
        { class: "muted small" },
        `${plural(moved, "record")} moved, ${bytes(cost)} sent and received`,
      ),
    ];
  });
}

/** When each pair was last in sync. Only one node of a pair knows that, and it may go down. */
const lastInSync = new Map();
/** Two nodes report at different moments, so any write makes them differ. Only a lasting difference is a fault. */
const LASTING_DIFFERENCE_MS = 5 * 60 * 1000;
const PAGE_LOADED_AT = Date.now();

function describe(view, key, pair) {
  if (pair.equal) {
    lastInSync.set(key, Date.now());
  } else if (pair.agreed_ms_ago !== null) {
    lastInSync.set(key, Math.max(lastInSync.get(key) ?? 0, Date.now() - pair.agreed_ms_ago));
  }
  const agreed = lastInSync.has(key) ? shortAge((Date.now() - lastInSync.get(key)) / 1000) : "";
  const downNodes = [pair.node, pair.peer].filter((node) => view.stateOf(node) === "down");
  const isLasting = Date.now() - (lastInSync.get(key) ?? PAGE_LOADED_AT) > LASTING_DIFFERENCE_MS;
  const isFaulty = isLasting || pair.trouble;
  const state = downNodes.length
    ? `unknown, because ${downNodes.join(" and ")} is down`
    : pair.equal
      ? "equal"
      : isFaulty
        ? "different"
        : "different in recent writes";
  const behind = pair.behind_keys ? `; ${plural(pair.behind_keys, "key")} behind` : "";
  const lastError = pair.trouble ? `; ${pair.trouble}` : "";
  const when = agreed || "at an unknown time";
  const title = `${pair.node} and ${pair.peer}: ${state}; last in sync ${when}${behind}${lastError}`;
  const [severity, sign] = downNodes.length
    ? ["warn", "?"]
    : pair.equal
      ? ["good", "="]
      : isFaulty
        ? ["bad", "≠"]
        : ["good", "≈"];
  return [severity, `${sign} ${agreed}`, title];
}

/** An age that fits into a cell, rounded so that it does not change with every query. */
function shortAge(seconds) {
  if (seconds < 5) return "now";
  return seconds < 60
    ? `${Math.floor(seconds / 5) * 5} s`
    : age(seconds).split(" ").slice(0, 2).join(" ");
}

/** Draws a histogram of the number of siblings that reads have returned. */
export function drawSiblings(samples) {
  const all = total(samples, "quorate_siblings_returned_count");
  const bars = [];
  let below = 0;
  let from = 1;
  for (const [name, sum] of samples) {
    const bound = name.match(/^quorate_siblings_returned_bucket\{le="([^"]+)"\}/)?.[1];
    if (!bound) continue;
    const most = Number(bound);
    const label =
      bound === "+Inf" ? `${from} or more` : most <= from ? `${most}` : `${from}–${most}`;
    if (below < sum || from === 1) bars.push([label, sum - below]);
    below = sum;
    from = most + 1;
  }
  const repairs = total(samples, "quorate_read_repairs_total");
  render($("siblings"), [bars, repairs], () =>
    all
      ? [
          el(
            "div",
            { class: "bars" },
            ...bars.flatMap(([label, here]) => [
              el("span", {}, label === "1" ? "1 value" : `${label} values`),
              bar(here / all),
              el("span", {}, `${count(here)}`),
            ]),
          ),
          el(
            "p",
            { class: "muted small" },
            `${plural(repairs, "replica")} repaired by reads`,
          ),
        ]
      : empty("No key has been read through this node yet."),
  );
}
