// The busiest keys, buckets and users, the largest keys, and slow requests: `/v1/top` and `/v1/slow`.

import { $, abridged, bytes, el, latency, setText, render, table } from "./element.js";
import { formatRate } from "./load.js";
import { name } from "./value.js";

const ROWS_MAX = 6;

const row = (...cells) => el("tr", {}, ...cells.map((cell) => el("td", {}, cell)));
const empty = (text) => el("p", { class: "empty" }, text);
const clipped = (...parts) => el("span", { class: "clipped" }, ...parts);
/** Renders a bucket and key, escaping both: clients can send any name, even of a nonexistent bucket. */
const keyOf = (entry) =>
  clipped(
    el("span", { class: "muted" }, name(entry, "bucket"), " "),
    entry.key === "" ? null : name(entry, "key"),
  );

function list(id, entries, head, cells) {
  const shown = entries.slice(0, ROWS_MAX);
  render($(id), shown, () =>
    table(head, shown.length ? shown.map((entry) => row(...cells(entry))) : [row("none", "")]),
  );
}

function drawTop({ keys, buckets, users, largest }) {
  const rate = (label) => (entry) => [label(entry), formatRate(entry.per_second)];
  const named = (field) => rate((entry) => clipped(name(entry, field)));
  list("top-keys", keys, ["key", "rate"], rate(keyOf));
  list("top-buckets", buckets, ["bucket", "rate"], named("bucket"));
  list("top-users", users, ["user", "rate"], named("user"));
  list("top-largest", largest, ["largest key", "size"], (entry) => [keyOf(entry), bytes(entry.bytes)]);
}

function drawSlow({ requests }) {
  const describe = (request) =>
    row(
      latency(request.seconds),
      new Date(request.ended_at).toLocaleTimeString(),
      request.op,
      keyOf(request),
      clipped(name(request, "user")),
      request.forwarded_by ? `${request.node} via ${request.forwarded_by}` : request.node,
      el("strong", {}, abridged(request.waited_for, 3)),
      el("span", { class: "bad", title: request.message ?? "" }, request.error ?? ""),
    );
  const heads = ["took", "ended", "op", "key", "user", "node", "waited for", "error"];
  render($("slow"), requests, () =>
    requests.length ? table(heads, requests.map(describe)) : empty("None in the last 15 minutes."),
  );
}

/** Queries all nodes, unless the page is hidden or the token was denied before (each denial is audited). */
export async function refreshActivity(view) {
  if (view.deniedToken === view.token || (document.hidden && !$("activity").hidden)) return;
  const token = view.token;
  try {
    const [top, slow] = await Promise.all([view.fetchJson("v1/top"), view.fetchJson("v1/slow?limit=8")]);
    if (view.token !== token) return;
    drawTop(top);
    drawSlow(slow);
    const unresponsive = [...new Set([...top.silent, ...slow.silent])];
    setText($("activity-note"), unresponsive.length ? `No response from ${abridged(unresponsive, 12)}.` : "");
    $("activity").hidden = false;
  } catch (error) {
    if (error.status !== 403) throw error;
    view.deniedToken = token;
    setText($("activity-note"), "The busiest keys and the slow requests need a token with the role admin.");
  }
}
