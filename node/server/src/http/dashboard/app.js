// The dashboard: queries the node that served it once a second, and shows the answers.
//
// It changes nothing. The token comes in the fragment of the URL, which browsers do not send, and
// is kept only for this tab.

import { lookAtActivity } from "./activity.js";
import { Buckets } from "./buckets.js";
import { change } from "./change.js";
import { Chart } from "./chart.js";
import { $, age, count, el, latency, say, show } from "./element.js";
import { listen } from "./events.js";
import { Keys } from "./keys.js";
import { failures, parse, per, series, spread } from "./load.js";
import { nodes, notices, showNotices, sites, summary } from "./nodes.js";
import { path } from "./path.js";
import { hints, siblings, sync } from "./replicas.js";
import { RingView } from "./ring.js";
import { percent, utf8 } from "./value.js";

/** One proxy may serve several clusters under different paths, and each has its own token. */
const TOKEN_ITEM = `quorate-token:${location.pathname}`;
const COLOURS = 12;
/** Milliseconds between queries, and between those that every node has to answer. */
const LOOK = 1000;
const LOOK_DEEP = 3000;

/** The state that all parts of the page share. */
const view = {
  token: "",
  /** The last token that was refused the busiest keys. */
  notAdmin: null,
  status: null,
  ring: null,
  buckets: [],
  transfers: null,
  order: [],
  since: new Map(),
  seen: 0,
  ask,
  explain,
  reason,
  colour: (node) => `o${Math.max(0, view.order.indexOf(node)) % COLOURS}`,
  stateOf: (name) => view.status?.nodes.find((node) => node.name === name)?.state ?? "unknown",
  clear() {
    $("path").replaceChildren();
    $("key").value = "";
    ring.mark(null);
    $("key").focus();
  },
};
const ring = new RingView(view);
const keys = new Keys(view);
const bucketList = new Buckets(view, (bucket) => keys.open(bucket));
const charts = [
  new Chart(
    $("c-rate"),
    [
      ["get", "o0", "get"],
      ["put", "o1", "put"],
      ["other", "o4", "other"],
    ],
    per,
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
      ["refused", "o1", "refused"],
    ],
    per,
    1,
  ),
];

class Denied extends Error {}

/** Returns the JSON of an answer. `path` is relative, as a proxy may add a prefix. A `body` makes a POST. */
async function ask(path, body, reviver) {
  const headers = { Authorization: `Bearer ${view.token}`, "Content-Type": "application/json" };
  const response = await fetch(path, { headers, method: body ? "POST" : "GET", body: JSON.stringify(body) });
  const json = JSON.parse(await response.text(), reviver);
  if (response.status === 401) throw new Denied(json.error?.message);
  if (!response.ok) {
    const error = new Error(json.error?.message ?? response.statusText);
    throw Object.assign(error, { answered: true, status: response.status });
  }
  return json;
}

/** Says why `ask` has failed. If the token is the reason, also asks for another one. */
function reason(error) {
  if (error instanceof Denied) demand(error.message);
  return error.answered || error instanceof Denied ? error.message : "This node is not responding.";
}

/** Narrows each partition's `replicas` to the site of the answering node. `everywhere` keeps all. */
function ofOwnSite(whole, { nodes, answered_by }) {
  const siteOf = new Map(whole.nodes.map(({ name, site }) => [name, site]));
  const own = nodes.find(({ name }) => name === answered_by)?.site;
  const site = [...siteOf.values()].includes(own) ? own : whole.nodes[0].site;
  const partitions = whole.partitions.map(({ partition, replicas }) => ({
    partition,
    everywhere: replicas,
    replicas: replicas.filter((name) => siteOf.get(name) === site),
  }));
  return { ...whole, site, siteOf, partitions };
}

/** Queries the status, the load and the metrics, and the ring if it has changed. */
async function look() {
  const [status, { buckets }, load, metrics] = await Promise.all([
    ask("v1/status"),
    ask("v1/buckets"),
    ask("v1/load"),
    fetch("metrics").then((response) => response.text()),
  ]);
  const { epoch, ring_state } = status.cluster;
  if (!view.ring || view.ring.epoch !== epoch || view.ring.state !== ring_state)
    view.ring = ofOwnSite(await ask("v1/ring"), status);
  view.status = status;
  view.buckets = buckets;
  offerBuckets(buckets);
  const known = [...status.nodes, ...view.ring.nodes].map(({ name }) => name);
  view.order = [...new Set(known)].sort((a, b) => a.localeCompare(b, "en", { numeric: true }));
  status.nodes.sort((a, b) => view.order.indexOf(a.name) - view.order.indexOf(b.name));
  const samples = parse(metrics);
  view.seen = Date.now();
  $("main").hidden = false;
  document.body.classList.remove("stale");
  summary(view);
  showNotices(notices(view));
  nodes(view, ring);
  sites(view);
  ring.draw();
  hints(view);
  siblings(samples);
  const lines = series(load);
  for (const chart of charts) chart.draw(lines, load.until);
  spread(view, load);
  bucketList.draw();
  showFailures(samples);
}

function showFailures(samples) {
  const found = failures(samples);
  const figure = $("c-errors");
  const note =
    figure.querySelector(".since") ?? figure.appendChild(el("p", { class: "since muted small" }));
  const me = view.status.answered_by;
  show(note, found, () =>
    found.length
      ? [
          `On ${me} since it started: ${found
            .slice(0, 4)
            .map(([op, word, many]) => `${op} ${word.replaceAll("_", " ")} ${count(many)}`)
            .join(", ")}`,
        ]
      : [`None on ${me} since it started.`],
  );
}

async function lookDeep() {
  const [pairs, transfers] = await Promise.all([ask("v1/repair"), ask("v1/transfers")]);
  let plan = null;
  if (transfers.staged.length && transfers.state === "stable") {
    plan = await ask("v1/plan").catch((error) => ({ error: error.message }));
  }
  view.transfers = transfers;
  if (!view.ring) return;
  sync(view, pairs);
  change(view, transfers, plan);
}

function trouble(error) {
  if (error instanceof Denied) {
    demand(error.message);
    return;
  }
  document.body.classList.add("stale");
  const me = view.status?.answered_by ?? "This node";
  $("summary").className = "bad";
  say($("summary"), error.answered ? `${me} cannot serve requests` : `${me} is not responding`);
  const why = error.answered
    ? `${me} reports: ${error.message}.`
    : `${me} is not responding. Try the dashboard of another node.`;
  const seen = new Date(view.seen).toLocaleTimeString();
  const since = view.seen ? ` Showing data from ${seen}.` : "";
  showNotices([["bad", `${why}${since} Trying again.`]]);
}

/** Repeats `what` while the token stays the same; ten times less often if the page is hidden. */
async function repeat(what, every) {
  const token = view.token;
  while (view.token === token) {
    try {
      await what();
    } catch (error) {
      if (view.token === token) trouble(error);
    }
    const slowdown = document.hidden ? 10 : 1;
    await new Promise((resolve) => {
      setTimeout(resolve, every * slowdown);
    });
  }
}

function freshness() {
  if (!view.seen || !view.token) {
    say($("seen"), "");
    return;
  }
  const late = (Date.now() - view.seen) / 1000;
  say($("seen"), `seen by ${view.status.answered_by}, ${late < 3 ? "live" : `${age(late)} ago`}`);
}

/** Shows where a key is stored. `key` and `sort` are bytes. */
async function explain(bucket, key, sort) {
  try {
    const query = sort.length ? `&sort=${percent(sort)}` : "";
    const found = await ask(`v1/explain/${encodeURIComponent(bucket)}?key=${percent(key)}${query}`);
    path(found, view);
    ring.mark(found);
  } catch (error) {
    ring.mark(null);
    $("path").replaceChildren(el("p", { class: "bad" }, reason(error)));
  }
  $("path").scrollIntoView({ block: "nearest" });
}

$("explain").addEventListener("submit", (event) => {
  event.preventDefault();
  explain($("bucket").value, utf8($("key").value), utf8($("sort").hidden ? "" : $("sort").value));
});

/** Offers the buckets that the token may read. */
function offerBuckets(buckets) {
  const chosen = $("bucket").value;
  const names = buckets.map(({ name }) => name);
  show($("bucket"), names, () => names.map((name) => el("option", {}, name)));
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

function demand(why) {
  view.token = "";
  sessionStorage.removeItem(TOKEN_ITEM);
  say($("token-why"), why ? `The token was rejected: ${why}.` : "");
  say($("summary"), "");
  say($("facts"), "");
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
  say($("summary"), "Connecting …");
  repeat(look, LOOK);
  repeat(lookDeep, LOOK_DEEP);
  repeat(() => lookAtActivity(view), LOOK_DEEP);
}

$("ask-token").addEventListener("submit", (event) => {
  event.preventDefault();
  open($("token").value.trim());
});

const given = new URLSearchParams(location.hash.slice(1)).get("token");
if (given) history.replaceState(null, "", location.pathname);
const token = given || sessionStorage.getItem(TOKEN_ITEM);
setInterval(freshness, 1000);
if (token) open(token);
else demand("");
listen(view);
