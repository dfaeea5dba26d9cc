// The dashboard: queries the node that served it once a second, and shows the responses.
//
// It is read-only. The token is passed in the URL fragment, which browsers do not send, and is stored only
// for this tab.

import { refreshActivity } from "./activity.js";
import { BucketList } from "./buckets.js";
import { drawRingChange } from "./change.js";
import { Chart } from "./chart.js";
import { $, age, count, el, latency, setText, render } from "./element.js";
import { followEvents } from "./events.js";
import { KeyBrowser } from "./keys.js";
import { failures, parseMetrics, formatRate, chartSeries, drawNodeRates } from "./load.js";
import { drawNodes, notices, showNotices, drawSites, drawSummary } from "./nodes.js";
import { drawKeyLocation } from "./path.js";
import { drawHints, drawSiblings, drawSync } from "./replicas.js";
import { RingView } from "./ring.js";
import { percentEncode, utf8 } from "./value.js";

/** One proxy may serve several clusters under different paths, and each has its own token. */
const TOKEN_ITEM = `quorate-token:${location.pathname}`;
const COLOURS = 12;
/** The polling intervals: for this node's status, and for queries that involve every node. */
const STATUS_POLL_MS = 1000;
const CLUSTER_POLL_MS = 3000;
const PLAN_POLL_MS = 15_000;

const COLOURS_ITEM = `quorate-colours:${location.pathname}`;
const colours = new Map(JSON.parse(sessionStorage.getItem(COLOURS_ITEM)));

/** Derives a colour from the name alone. Consecutively numbered nodes get different ones. */
function preferredColour(name) {
  const [, prefix, number] = name.match(/^(.*?)(\d{0,9})$/);
  const hash = [...prefix].reduce((sum, letter) => sum + 5 * letter.codePointAt(0), 1);
  return (hash + Number(number)) % COLOURS;
}

/** Gives each new node its preferred colour or, if that is taken, the next free one. No other node changes. */
function assignColours(names) {
  for (const name of names.filter((name) => !colours.has(name))) {
    const taken = new Set(names.map((other) => colours.get(other)));
    const choices = Array.from({ length: COLOURS }, (_, step) => (preferredColour(name) + step) % COLOURS);
    colours.set(name, choices.find((colour) => !taken.has(colour)) ?? choices[0]);
    sessionStorage.setItem(COLOURS_ITEM, JSON.stringify([...colours]));
  }
}

/** The state that all parts of the page share. */
const view = {
  token: "",
  /** The last token that was denied access to the busiest keys. */
  deniedToken: null,
  status: null,
  ring: null,
  buckets: [],
  transfers: null,
  plan: null,
  order: [],
  since: new Map(),
  updatedAt: 0,
  fetchJson,
  explain,
  describeError,
  colour: (node) => `o${colours.get(node) ?? preferredColour(node)}`,
  stateOf: (name) => view.status?.nodes.find((node) => node.name === name)?.state ?? "unknown",
  clear() {
    $("path").replaceChildren();
    $("key").value = "";
    ring.mark(null);
    $("key").focus();
  },
};
const ring = new RingView(view);
const keys = new KeyBrowser(view);
const bucketList = new BucketList(view, (bucket) => keys.open(bucket));
const charts = [
  new Chart(
    $("c-rate"),
    [
      ["get", "o0", "get"],
      ["put", "o1", "put"],
      ["other", "o4", "other"],
    ],
    formatRate,
    10,
  ),
  new Chart(
    $("c-latency"),
    [
      ["get p50", "o6", "getP50"],
      ["get p99", "o0", "getP99"],
      ["put p50", "o9", "putP50"],
      ["put p99", "o1", "putP99"],
    ],
    latency,
    0.001,
  ),
  new Chart(
    $("c-errors"),
    [
      ["failed", "obad", "failed"],
      ["rejected", "o1", "rejected"],
    ],
    formatRate,
    1,
  ),
];

class DeniedError extends Error {}

/** Fetches JSON, with POST if there is a `body`. `path` is relative, because a proxy may add a prefix. */
async function fetchJson(path, body, reviver) {
  const headers = { Authorization: `Bearer ${view.token}`, "Content-Type": "application/json" };
  const response = await fetch(path, { headers, method: body ? "POST" : "GET", body: JSON.stringify(body) });
  const json = JSON.parse(await response.text(), reviver);
  if (response.status === 401) throw new DeniedError(json.error?.message);
  if (!response.ok) {
    const error = new Error(json.error?.message ?? response.statusText);
    throw Object.assign(error, { hasResponse: true, status: response.status });
  }
  return json;
}

/** Describes an error from `fetchJson`. If the token was rejected, also prompts for another one. */
function describeError(error) {
  if (error instanceof DeniedError) promptForToken(error.message);
  return error.hasResponse || error instanceof DeniedError ? error.message : "This node is not responding.";
}

/** Limits each partition's `replicas` to the responding node's site. */
function localRing(whole, { nodes, answered_by }) {
  const siteOf = new Map(whole.nodes.map(({ name, site }) => [name, site]));
  const own = nodes.find(({ name }) => name === answered_by)?.site;
  const site = [...siteOf.values()].includes(own) ? own : whole.nodes[0].site;
  const partitions = whole.partitions.map(({ partition, replicas }) => ({
    partition,
    replicas: replicas.filter((name) => siteOf.get(name) === site),
  }));
  return { ...whole, site, siteOf, partitions };
}

/** Queries the status, the load and the metrics, and the ring if it has changed. */
async function refreshStatus() {
  const [status, { buckets }, load, metrics] = await Promise.all([
    fetchJson("v1/status"),
    fetchJson("v1/buckets"),
    fetchJson("v1/load"),
    fetch("metrics").then((response) => response.text()),
  ]);
  const { epoch, ring_state } = status.cluster;
  if (!view.ring || view.ring.epoch !== epoch || view.ring.state !== ring_state)
    view.ring = localRing(await fetchJson("v1/ring"), status);
  view.status = status;
  view.buckets = buckets;
  fillBucketSelector(buckets);
  const known = [...status.nodes, ...view.ring.nodes].map(({ name }) => name);
  view.order = [...new Set(known)].sort((a, b) => a.localeCompare(b, "en", { numeric: true }));
  assignColours(view.order);
  status.nodes.sort((a, b) => view.order.indexOf(a.name) - view.order.indexOf(b.name));
  const samples = parseMetrics(metrics);
  view.updatedAt = Date.now();
  $("main").hidden = false;
  document.body.classList.remove("stale");
  drawSummary(view);
  showNotices(notices(view));
  drawNodes(view, ring);
  drawSites(view);
  ring.draw();
  drawHints(view);
  drawSiblings(samples);
  const lines = chartSeries(load);
  for (const chart of charts) chart.draw(lines, load.until);
  drawNodeRates(view, load);
  bucketList.draw();
  showFailures(samples);
}

function showFailures(samples) {
  const found = failures(samples);
  const figure = $("c-errors");
  const note =
    figure.querySelector(".since") ?? figure.appendChild(el("p", { class: "since muted small" }));
  const localNode = view.status.answered_by;
  render(note, found, () =>
    found.length
      ? [
          `On ${localNode} since it started: ${found
            .slice(0, 4)
            .map(([op, outcome, times]) => `${op} ${outcome.replaceAll("_", " ")} ${count(times)}`)
            .join(", ")}`,
        ]
      : [`None on ${localNode} since it started.`],
  );
}

/** A plan makes every node read a sample of its store, so it is reused while the same changes are staged. */
async function fetchPlan({ epoch, staged }) {
  const changes = JSON.stringify([epoch, staged]);
  if (view.plan?.changes !== changes || view.plan.expires < Date.now()) {
    view.plan = { changes, expires: Date.now() + PLAN_POLL_MS, body: await fetchJson("v1/plan") };
  }
  return view.plan.body;
}

async function refreshMaintenance() {
  const [pairs, transfers] = await Promise.all([fetchJson("v1/repair"), fetchJson("v1/transfers")]);
  let plan = null;
  if (transfers.staged.length && transfers.state === "stable") {
    plan = await fetchPlan(transfers).catch((error) => ({ error: error.message }));
  }
  view.transfers = transfers;
  if (!view.ring) return;
  drawSync(view, pairs);
  drawRingChange(view, transfers, plan);
}

function showError(error) {
  if (error instanceof DeniedError) {
    promptForToken(error.message);
    return;
  }
  document.body.classList.add("stale");
  const localNode = view.status?.answered_by ?? "This node";
  $("summary").className = "bad";
  setText($("summary"), `${localNode} ${error.hasResponse ? "cannot serve requests" : "is not responding"}`);
  const why = error.hasResponse
    ? `${localNode} reports: ${error.message}.`
    : `${localNode} is not responding. Try the dashboard of another node.`;
  const updatedAt = new Date(view.updatedAt).toLocaleTimeString();
  const since = view.updatedAt ? ` Showing data from ${updatedAt}.` : "";
  showNotices([["bad", `${why}${since} Trying again.`]]);
}

/** Repeats `task` until the token changes; ten times less often while the page is hidden. */
async function repeat(task, intervalMs) {
  const token = view.token;
  while (view.token === token) {
    try {
      await task();
    } catch (error) {
      if (view.token === token) showError(error);
    }
    const slowdown = document.hidden ? 10 : 1;
    await new Promise((resolve) => {
      setTimeout(resolve, intervalMs * slowdown);
    });
  }
}

function showFreshness() {
  if (!view.updatedAt || !view.token) {
    setText($("seen"), "");
    return;
  }
  const late = (Date.now() - view.updatedAt) / 1000;
  setText($("seen"), `seen by ${view.status.answered_by}, ${late < 3 ? "live" : `${age(late)} ago`}`);
}

/** Shows where a key is stored. `key` and `sort` are bytes. */
async function explain(bucket, key, sort) {
  try {
    const query = `key=${percentEncode(key)}&sort=${percentEncode(sort)}`;
    const found = await fetchJson(`v1/explain/${encodeURIComponent(bucket)}?${query}`);
    drawKeyLocation(found, view);
    ring.mark(found);
  } catch (error) {
    ring.mark(null);
    $("path").replaceChildren(el("p", { class: "bad" }, describeError(error)));
  }
  $("path").scrollIntoView({ block: "nearest" });
}

$("explain").addEventListener("submit", (event) => {
  event.preventDefault();
  explain($("bucket").value, utf8($("key").value), utf8($("sort").hidden ? "" : $("sort").value));
});

/** Fills the bucket selector with the buckets that the token may read. */
function fillBucketSelector(buckets) {
  const chosen = $("bucket").value;
  const names = buckets.map(({ name }) => name);
  render($("bucket"), names, () => names.map((name) => el("option", {}, name)));
  if (names.includes(chosen)) $("bucket").value = chosen;
  const isSorted = () => buckets.some(({ name, sorted }) => sorted && name === $("bucket").value);
  $("bucket").onchange = () => ($("sort").hidden = !isSorted());
  $("bucket").onchange();
}

document.addEventListener("keydown", (event) => {
  if (
    event.key !== "/" ||
    event.ctrlKey ||
    event.metaKey ||
    /INPUT|SELECT/.test(document.activeElement?.tagName)
  )
    return;
  if ($("main").hidden) return;
  event.preventDefault();
  $("key").focus();
});

function promptForToken(why) {
  view.token = "";
  sessionStorage.removeItem(TOKEN_ITEM);
  setText($("token-why"), why ? `The token was rejected: ${why}.` : "");
  setText($("summary"), "");
  setText($("facts"), "");
  document.title = "Quorate";
  showNotices([]);
  keys.close();
  $("main").hidden = true;
  $("ask-token").hidden = false;
  $("token").value = "";
  $("token").focus();
}

function open(token) {
  view.token = token;
  bucketList.sizes.clear();
  $("activity").hidden = true;
  sessionStorage.setItem(TOKEN_ITEM, token);
  $("ask-token").hidden = true;
  $("summary").className = "";
  setText($("summary"), "Connecting …");
  repeat(refreshStatus, STATUS_POLL_MS);
  repeat(refreshMaintenance, CLUSTER_POLL_MS);
  repeat(() => refreshActivity(view), CLUSTER_POLL_MS);
}

$("ask-token").addEventListener("submit", (event) => {
  event.preventDefault();
  open($("token").value.trim());
});

const urlToken = new URLSearchParams(location.hash.slice(1)).get("token");
if (urlToken) history.replaceState(null, "", location.pathname);
const token = urlToken || sessionStorage.getItem(TOKEN_ITEM);
setInterval(showFreshness, 1000);
if (token) open(token);
else promptForToken("");
followEvents(view);
