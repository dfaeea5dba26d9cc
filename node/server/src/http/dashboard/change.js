// Staged changes of the ring, and the progress of a running one.

import { $, bar, bytes, command, el, plural, progress, setText, render, table } from "./element.js";

const percent = (share) => `${(share * 100).toFixed(1)} %`;

/** `plan` exists only if staged changes can be committed. */
export function drawRingChange(view, transfers, plan) {
  const isChanging = transfers.state !== "stable";
  setText(
    $("h-change"),
    isChanging ? "Change in progress" : transfers.staged.length ? "Staged change" : "Ring change",
  );
  $("change").classList.toggle("quiet", !isChanging && !transfers.staged.length);
  render($("change-body"), [transfers, plan], () =>
    isChanging
      ? renderProgress(view, transfers)
      : transfers.staged.length
        ? staged(view, transfers, plan)
        : el("p", { class: "empty" }, describeStable(transfers)),
  );
}

/** Describes a stable ring. A scoped token receives neither `note` nor the staged changes. */
function describeStable({ note }) {
  return note ? `Nothing is staged. The last change: ${note}.` : "No ring change is in progress.";
}

function renderProgress(view, { note, state, epoch, transfers, stalls }) {
  const place = ({ node }) => view.order.indexOf(node);
  const sorted = [...transfers].sort((a, b) => place(a) - place(b));
  const idle = sorted.filter((row) => row.adopted && !row.total);
  const busy = sorted.filter((row) => !idle.includes(row));
  const unknown = busy.some((row) => !row.adopted);
  const done = busy.reduce((sum, row) => sum + row.done, 0);
  const all = busy.reduce((sum, row) => sum + row.total, 0);
  const step =
    state === "moving"
      ? "new owners receive data; reads use the old owners, writes need both"
      : "reads use the new owners, writes need both";
  const heads = ["node", "state", "", "received"];
  return [
    el("p", {}, el("b", {}, note), ` · ring ${epoch}, ${state}: ${step}.`),
    ...stalls.map((text) => el("p", { class: "warn" }, `! ${text}`)),
    all && !unknown
      ? el("div", { class: "whole" }, bar(done / all, `${percent(done / all)} of the transfers`))
      : null,
    busy.length
      ? table(
          heads,
          busy.map((row) => transferRow(view, row)),
        )
      : null,
    idle.length ? el("p", { class: "muted small" }, `Nothing to receive: ${list(idle)}`) : null,
    state === "moving"
      ? el("p", { class: "next" }, "To stop it ", command("quorate ring abort"))
      : null,
  ];
}

const list = (rows) => rows.map(({ node }) => node).join(", ");

function transferRow(view, row) {
  const state = row.adopted ? "takes part" : "progress unknown";
  return el(
    "tr",
    {},
    el("th", { scope: "row", class: view.colour(row.node) }, el("i", { class: "chip" }), row.node),
    el("td", { class: row.up ? "" : "bad" }, row.up ? state : `down, ${state}`),
    el("td", { class: "bar" }, row.total ? bar(row.done / row.total) : null),
    el("td", {}, row.progress ? progress(row.progress) : row.adopted ? bytes(row.bytes) : "–"),
  );
}

const sizeOrUnknown = (size) => (size === null ? "unknown" : bytes(size));

/** Formats a figure, with an arrow if the plan changes it. */
function change(before, after, format) {
  const [from, to] = [before, after].map((value) => String(format(value)));
  return from === to ? from : `${from} → ${to}`;
}

function staged(view, { staged }, plan) {
  const list = el("ul", { class: "plain" }, ...staged.map((text) => el("li", {}, text)));
  const discard = el("p", { class: "next" }, "Discard ", command("quorate ring unstage"));
  if (!plan) return [list, discard];
  if (plan.error)
    return [list, el("p", { class: "bad" }, `No plan is possible: ${plan.error}`), discard];
  const most = Math.max(...plan.nodes.flatMap(({ before, after }) => [before, after]), 1);
  const place = ({ name }) => view.order.indexOf(name);
  const nodes = [...plan.nodes].sort((a, b) => place(a) - place(b));
  const rows = nodes.map((node) =>
    el(
      "tr",
      {},
      el(
        "th",
        { scope: "row", class: view.colour(node.name) },
        el("i", { class: "chip" }),
        node.name,
        node.before ? null : el("span", { class: "pill info" }, "new"),
      ),
      el("td", {}, node.site ? `${node.site} / ${node.zone}` : node.zone),
      el("td", {}, change(node.weight_before, node.weight_after, (weight) => weight ?? "–")),
      el("td", {}, change(node.before, node.after, String)),
      el("td", { class: "bar" }, bar(node.after / most)),
      el("td", {}, node.in ? `+${node.in}` : "·"),
      el("td", {}, node.out ? `−${node.out}` : "·"),
      el("td", {}, change(node.bytes_before, node.bytes_after, sizeOrUnknown)),
      el("td", {}, sizeOrUnknown(node.bytes_in)),
    ),
  );
  const size = plan.bytes === null ? "size unknown" : bytes(plan.bytes);
  const fact = (name, value) => el("div", {}, el("dt", {}, name), el("dd", {}, value));
  return [
    list,
    el(
      "div",
      { class: "plan" },
      table(["node", "zone", "weight", "partitions", "", "in", "out", "size", "receives"], rows),
      el(
        "dl",
        { class: "facts" },
        fact("replicas to move", `${plural(plan.moves.length, "replica")}, ${size}`),
        fact(
          "share of all replicas",
          `${percent(plan.moved_share)} (at least ${percent(plan.minimum_share)})`,
        ),
        fact(
          "fullest node relative to the mean",
          `${plan.balance_before.toFixed(2)} → ${plan.balance_after.toFixed(2)}`,
        ),
      ),
    ),
    ...(plan.quorums ?? []).map((text) => el("p", { class: "muted" }, text)),
    ...(plan.site_losses ?? []).map((text) => el("p", { class: "muted" }, text)),
    ...plan.warnings.map((text) => el("p", { class: "warn" }, `! ${text}`)),
    el("p", { class: "next" }, "Apply ", command(plan.commit)),
    discard,
  ];
}
