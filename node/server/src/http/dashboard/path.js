// Where a key is stored: token, partition, replicas, and whether they agree.

import { $, age, el, pill, plural } from "./element.js";
import { name } from "./value.js";

const dots = (replica) =>
  replica.versions
    .map(({ dot }) => dot)
    .sort()
    .join(" ");

function compareReplicas(located) {
  const responded = located.replicas.filter(
    ({ state }) => !["down", "silent", "unreadable", "suspect"].includes(state),
  );
  const missing = located.replicas.length - responded.length;
  const missingNote = missing ? ` ${plural(missing, "replica")} did not respond.` : "";
  if (!responded.length) return ["bad", "No replica responded."];
  const kinds = new Set(responded.map(dots));
  if (1 < kinds.size) {
    return [
      "warn",
      `The replicas differ; read repair or anti-entropy will reconcile them.${missingNote}`,
    ];
  }
  const versions = responded[0].versions;
  const live = versions.filter(({ tombstone }) => !tombstone).length;
  const what = !versions.length
    ? `No replica ${missing ? "that responded " : ""}has this key.`
    : !live
      ? "It is deleted: only a tombstone is left."
      : live === 1
        ? `All responding replicas hold the same version.`
        : `${live} siblings, written concurrently; the next write with a context replaces them.`;
  return [missing ? "warn" : 1 < live ? "warn" : "good", what + missingNote];
}

/** Shortens the id of an actor; its first characters suffice to distinguish actors. */
const shortDot = (dot) => dot.replace(/^([0-9a-f]{6})[0-9a-f]{26}/, "$1…");

function version({ dot, written_at, tombstone }) {
  const seconds = (Date.now() - new Date(written_at)) / 1000;
  const ago = Number.isFinite(seconds) && 0 <= seconds ? `${age(seconds)} ago` : written_at;
  return el(
    "li",
    {},
    tombstone ? el("b", {}, "tombstone ") : null,
    el("code", { title: dot }, shortDot(dot)),
    el("time", { datetime: written_at, title: written_at }, ago),
  );
}

export function drawKeyLocation(located, view) {
  const replicas = located.replicas.map((replica, at) =>
    el(
      "li",
      { class: `stop ${view.colour(replica.node)}` },
      el("h3", {}, el("i", { class: "chip" }), replica.node, pill(replica.state)),
      el(
        "p",
        { class: "sub" },
        `${at + 1}. ${replica.role} · ${plural(replica.versions.length, "version")}`,
      ),
      el("ul", { class: "versions" }, ...replica.versions.map(version)),
    ),
  );
  const [severity, text] = compareReplicas(located);
  const step = (what, ...value) =>
    el("li", { class: "step" }, el("span", { class: "muted" }, what), el("code", {}, ...value));
  const clear = el("button", { type: "button", class: "quiet" }, "Clear");
  clear.addEventListener("click", () => view.clear());
  const fallbacks = located.fallbacks.length
    ? el(
        "p",
        { class: "muted small" },
        "Fallbacks: ",
        ...located.fallbacks.flatMap((node) => [
          el("span", { class: `who ${view.colour(node)}` }, el("i", { class: "chip" }), node),
          " ",
        ]),
      )
    : null;
  $("path").replaceChildren(
    el("div", { class: "verdict" }, el("p", { class: severity }, text), clear),
    el(
      "ol",
      { class: "route" },
      step("key", `${located.bucket}/`, name(located, "key")),
      located.sort || located.sort_base64 ? step("item", name(located, "sort")) : null,
      step("token", located.token),
      step("partition", `${located.partition} of ${view.ring.partitions.length}`),
    ),
    el("ol", { class: "stops" }, ...replicas),
    fallbacks ?? "",
  );
}
