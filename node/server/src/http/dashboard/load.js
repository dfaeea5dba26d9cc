// The load of the cluster, from `/v1/load`, and the totals of this node, from `/metrics`.

import { $, bar, count, el, isLargeCluster, plural, setText, render } from "./element.js";

/** The time span shown, in seconds. */
export const SPAN_SECONDS = 300;
const SUCCESS_OUTCOMES = ["ok", "not_found"];
/** Not a failure: clients cancel a request if another node responds first. */
const CANCELLED = "cancelled";
/** How many nodes of a large cluster have their rate shown. */
const BUSIEST_MAX = 8;

export const formatRate = (number) =>
  `${number > 0 && number < 10 && number % 1 ? number.toFixed(1) : count(Math.round(number))}/s`;

/** Parses metrics into a map from name and labels to value. The series of a node's shards are summed. */
export function parseMetrics(text) {
  const samples = new Map();
  for (const line of text.split("\n")) {
    const cut = line.lastIndexOf(" ");
    if (!line || line.startsWith("#")) continue;
    const series = line.slice(0, cut).replace(/\{shard="\d+"\}|,shard="\d+"|(?<=\{)shard="\d+",/, "");
    samples.set(series, (samples.get(series) ?? 0) + Number(line.slice(cut + 1)));
  }
  return samples;
}

/** The sum of all series with this name whose labels match. */
export function total(samples, name, matches = () => true) {
  let sum = 0;
  for (const [series, value] of samples) {
    if ((series === name || series.startsWith(`${name}{`)) && matches(series)) sum += value;
  }
  return sum;
}

const label = (series, name) => series.match(new RegExp(`[{,]${name}="([^"]*)"`))?.[1];

/** The lines of the charts: lists of [time, value], with null for unknown values. */
export function chartSeries({ until, seconds }) {
  const known = new Map(seconds.map((second) => [second.at, second]));
  const times = Array.from({ length: SPAN_SECONDS }, (_, at) => until - SPAN_SECONDS + 1 + at);
  const line = (value) => times.map((at) => [at, (known.has(at) ? value(known.get(at)) : null) ?? null]);
  const latency = (kind, which) => line((second) => second[kind] && second[kind][which] / 1e6);
  return {
    get: line(({ reads }) => reads),
    put: line(({ writes }) => writes),
    other: line(({ others }) => others),
    failed: line(({ failed }) => failed),
    rejected: line(({ refused }) => refused),
    getP50: latency("read_us", "p50"),
    getP99: latency("read_us", "p99"),
    putP50: latency("write_us", "p50"),
    putP99: latency("write_us", "p99"),
  };
}

/** Shows the request rate of each node, and warns if the charts are missing reports. */
export function drawNodeRates(view, { nodes, seconds }) {
  const rates = view.order.filter((node) => node in nodes).map((node) => [node, nodes[node]]);
  const caption = "By receiving node, over 10 s";
  const busiest = `: the ${BUSIEST_MAX} busiest of ${rates.length}`;
  setText($("h-by-node"), isLargeCluster(view) ? caption + busiest : caption);
  if (isLargeCluster(view)) rates.sort(([, a], [, b]) => b - a).splice(BUSIEST_MAX);
  const most = Math.max(1, ...rates.map(([, rate]) => rate));
  render($("by-node"), rates, () =>
    rates.map(([node, rate]) =>
      el(
        "li",
        { class: view.colour(node), "data-node": node },
        el("span", {}, el("i", { class: "chip" }), node),
        bar(rate / most),
        el("span", { class: rate === null ? "warn" : "" }, rate === null ? "no report" : formatRate(rate)),
      ),
    ),
  );
  // Compare each second only with earlier ones, so that a node that starts later is not counted as missing.
  let reporting = 0;
  const incomplete = seconds.filter(({ reported }) => reported < (reporting = Math.max(reporting, reported)));
  const warning =
    `${plural(incomplete.length, "second")} without a report from some node: its requests are missing.`;
  setText($("load-gaps"), incomplete.length ? warning : "");
}

/** Errors since the node started: [operation, outcome, count], most frequent first. */
export function failures(samples) {
  const found = [];
  for (const [series, value] of samples) {
    const outcome = series.startsWith("quorate_requests_total{") && label(series, "outcome");
    const isFailure = outcome && ![...SUCCESS_OUTCOMES, CANCELLED].includes(outcome);
    if (isFailure && value && label(series, "op") !== "admin") {
      found.push([label(series, "op"), outcome, value]);
    }
  }
  return found.sort((a, b) => b[2] - a[2]);
}
