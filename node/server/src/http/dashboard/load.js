// The load of the cluster, from `/v1/load`, and the totals of this node, from `/metrics`.

import { $, bar, count, el, isCrowd, plural, say, show } from "./element.js";

/** The time span shown, in seconds. */
export const SPAN = 300;
const HARMLESS = ["ok", "not_found"];
/** Clients cancel a request if another node has answered it first. */
const CANCELLED = "cancelled";
/** How many nodes of a large cluster have their rate shown. */
const BUSIEST_MAX = 8;

export const per = (number) =>
  `${number > 0 && number < 10 && number % 1 ? number.toFixed(1) : count(Math.round(number))}/s`;

/** Parses metrics into a map from name and labels to value. */
export function parse(text) {
  const samples = new Map();
  for (const line of text.split("\n")) {
    const cut = line.lastIndexOf(" ");
    if (line && !line.startsWith("#")) samples.set(line.slice(0, cut), Number(line.slice(cut + 1)));
  }
  return samples;
}

/** The sum of all series with this name whose labels match. */
export function total(samples, name, fits = () => true) {
  let sum = 0;
  for (const [series, value] of samples) {
    if ((series === name || series.startsWith(`${name}{`)) && fits(series)) sum += value;
  }
  return sum;
}

const label = (series, name) => series.match(new RegExp(`[{,]${name}="([^"]*)"`))?.[1];

/** The lines of the charts: lists of [time, value], with null for unknown values. */
export function series({ until, seconds }) {
  const known = new Map(seconds.map((second) => [second.at, second]));
  const times = Array.from({ length: SPAN }, (_, at) => until - SPAN + 1 + at);
  const line = (value) => times.map((at) => [at, (known.has(at) ? value(known.get(at)) : null) ?? null]);
  const latency = (kind, which) => line((second) => second[kind] && second[kind][which] / 1e6);
  return {
    get: line(({ reads }) => reads),
    put: line(({ writes }) => writes),
    other: line(({ others }) => others),
    failed: line(({ failed }) => failed),
    refused: line(({ refused }) => refused),
    getP50: latency("read_us", "p50"),
    getP99: latency("read_us", "p99"),
    putP50: latency("write_us", "p50"),
    putP99: latency("write_us", "p99"),
  };
}

/** Shows how the requests are spread over the nodes, and what the charts lack. */
export function spread(view, { nodes, seconds }) {
  const rates = view.order.filter((node) => node in nodes).map((node) => [node, nodes[node]]);
  const caption = "By receiving node, over 10 s";
  const busiest = `: the ${BUSIEST_MAX} busiest of ${rates.length}`;
  say($("h-by-node"), isCrowd(view) ? caption + busiest : caption);
  if (isCrowd(view)) rates.sort(([, a], [, b]) => b - a).splice(BUSIEST_MAX);
  const most = Math.max(1, ...rates.map(([, rate]) => rate));
  show($("by-node"), rates, () =>
    rates.map(([node, rate]) =>
      el(
        "li",
        { class: view.colour(node), "data-node": node },
        el("span", {}, el("i", { class: "chip" }), node),
        bar(rate / most),
        el("span", { class: rate === null ? "warn" : "" }, rate === null ? "no report" : per(rate)),
      ),
    ),
  );
  // Nodes that start later leave no gap, so each second is compared with those before it.
  let reporting = 0;
  const short = seconds.filter(({ reported }) => reported < (reporting = Math.max(reporting, reported)));
  const lack = `${plural(short.length, "second")} without a report from some node: its requests are missing.`;
  say($("load-gaps"), short.length ? lack : "");
}

/** Errors since the node started: [operation, outcome, count], most frequent first. */
export function failures(samples) {
  const found = [];
  for (const [series, value] of samples) {
    const word = series.startsWith("quorate_requests_total{") && label(series, "outcome");
    if (word && value && ![...HARMLESS, CANCELLED].includes(word) && label(series, "op") !== "admin") {
      found.push([label(series, "op"), word, value]);
    }
  }
  return found.sort((a, b) => b[2] - a[2]);
}
