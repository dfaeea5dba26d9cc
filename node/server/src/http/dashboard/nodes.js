// The cards of the nodes, and notices about their problems.

import {
  $, abridged, age, bytes, command, count, el, isLargeCluster, pill, plural, progress, setText, render,
} from "./element.js";

/** If more than this many nodes have the same problem, they share one notice. */
const NOTICES_MAX = 3;
const NAMES_MAX = 12;
const TONES = { critical: "bad", warning: "warn", info: "info" };

const percent = (share) => `${(share * 100).toFixed(1)} %`;
const spaced = (kind) => kind.replaceAll("_", " ");

/** A card for each node. Pointing at it, or pressing its name, highlights its share on the ring. */
export function drawNodes(view, ring) {
  const list = $("nodes");
  const { nodes } = view.status;
  setText($("h-nodes"), plural(nodes.length, "node"));
  document.body.classList.toggle("many", 6 < nodes.length);
  document.body.classList.toggle("large-cluster", isLargeCluster(view));
  render(
    list,
    nodes.map(({ name, address, site, zone, version, engine, weight }) => [
      name,
      address,
      site,
      zone,
      version,
      engine,
      weight,
      view.colour(name),
    ]),
    () => nodes.map((node) => card(node, view, ring)),
  );
  nodes.forEach((node, at) => update(list.children[at], node, view.status.cluster));
}

/** A line for each site, if there are several: its nodes, and how far it may be behind the others. */
export function drawSites(view) {
  const all = view.status.sites ?? [];
  $("sites-card").hidden = !all.length;
  const behind = ({ site, agreed_seconds_ago: seconds, behind_keys: keys }) =>
    ` · behind ${site} by ${seconds === null ? "an unknown time" : `at most ${age(seconds + 1)}`}` +
    (keys ? ` (${plural(keys, "key")})` : "");
  render($("sites"), all, () =>
    all.map(({ name, nodes, up, lags }) =>
      el(
        "li",
        {},
        el("strong", {}, name),
        el("span", { class: up === nodes ? "good" : "bad" }, ` ${up} of ${nodes} up`),
        ...lags.map(behind),
      ),
    ),
  );
}

function card(node, view, ring) {
  const name = el(
    "button",
    { type: "button", class: "name", "aria-pressed": "false", title: "Show its share on the ring" },
    el("i", { class: "chip" }),
    node.name,
  );
  const item = el(
    "li",
    { class: `node ${view.colour(node.name)}` },
    el("h3", {}, name, el("span", { class: "is" })),
    el(
      "p",
      { class: "sub" },
      ...[
        node.address,
        node.site && `site ${node.site}`,
        `zone ${node.zone}`,
        node.weight === 1 ? null : `weight ${node.weight}`,
        node.version,
        node.engine,
      ]
        .filter(Boolean)
        .flatMap((text) => [el("span", {}, text), " "]),
    ),
    el(
      "dl",
      { class: "stats" },
      ...["owns", "disk", "running"].map((what) =>
        el("div", {}, el("dt", {}, what), el("dd", { class: what })),
      ),
    ),
    el("ul", { class: "tags" }),
  );
  const press = (pressed) => {
    for (const button of $("nodes").querySelectorAll(".name"))
      button.setAttribute("aria-pressed", button === name && pressed);
    ring.focusOn(pressed ? node.name : null);
  };
  name.addEventListener("click", () => press(name.getAttribute("aria-pressed") !== "true"));
  item.addEventListener("pointerenter", () => ring.focusOn(node.name));
  item.addEventListener("pointerleave", () => {
    ring.focusOn($("nodes").querySelector(".name[aria-pressed=true]")?.textContent ?? null);
  });
  return item;
}

function update(item, node, { shards }) {
  const running = node.shards_running;
  item.classList.toggle("down", node.state === "down");
  item.classList.toggle("suspect", node.state === "suspect");
  render(item.querySelector(".is"), node.state, () => pill(node.state));
  const isUnresponsive = node.version === "";
  setText(item.querySelector(".owns"), percent(node.owned));
  setText(item.querySelector(".disk"), isUnresponsive ? "–" : bytes(node.disk_bytes));
  setText(
    item.querySelector(".running"),
    isUnresponsive ? "–" : age(node.uptime_seconds).split(" ").slice(0, 2).join(" "),
  );
  const tags = [
    ...node.conditions.map(({ kind, critical }) => [true, spaced(kind), critical ? "bad" : "warn"]),
    [running && running < shards, `${running} of ${shards} shards respond`, "bad"],
    [running > shards, `runs ${running} shards`, "info"],
    [node.hints_held, `holds ${plural(node.hints_held, "hint")}`, "warn"],
    [node.hints_owed, `${plural(node.hints_owed, "hint")} pending`, "warn"],
    [node.behind_keys, `${plural(node.behind_keys, "key")} behind`, "warn"],
    [node.rebuilding, "rebuilding: excluded from read quorums", "bad"],
    ...node.jobs.map((job) => [true, `${job.kind}: ${progress(job.progress)}`, "info"]),
    ...node.building.map((job) => [true, `building ${job.index}: ${progress(job.progress)}`, "warn"]),
    [node.corrupt, `${plural(node.corrupt, "corruption finding")}`, "bad"],
    [node.quarantined, `${plural(node.quarantined, "record")} in quarantine`, "warn"],
  ].filter(([is]) => is);
  // Hints and lagging keys do not highlight a node, because most nodes have them while one is down.
  const isUnusual =
    node.state !== "up" || isUnresponsive || node.rebuilding || node.corrupt || node.quarantined;
  item.classList.toggle("unusual", Boolean(isUnusual || node.conditions.length));
  render(item.querySelector(".tags"), tags, () =>
    tags.map(([, text, severity]) => el("li", { class: severity }, text)),
  );
}

/** The conditions of the server's health model: for each, the tone, the text, and a command that helps. */
export function notices(view) {
  const { conditions } = view.status.health;
  const notice = ({ kind, severity, node, message, command }, prefix = "") => {
    const since = kind === "node_down" && !prefix && view.since.get(node);
    const text = `${since ? `Since ${new Date(since).toLocaleTimeString()}, ` : prefix}${message}`;
    const sentence = node ? text : text[0].toUpperCase() + text.slice(1);
    return command ? [TONES[severity], `${sentence}:`, command] : [TONES[severity], `${sentence}.`];
  };
  return [...new Set(conditions.map(({ kind }) => kind))].flatMap((kind) => {
    const alike = conditions.filter((condition) => condition.kind === kind);
    if (alike.length <= NOTICES_MAX || !alike[0].node) return alike.map((one) => notice(one));
    const names = [...new Set(alike.map(({ node }) => node))];
    const nodes = `${plural(names.length, "node")} with "${spaced(kind)}": ${abridged(names, NAMES_MAX)}`;
    return [notice(alike[0], `${nodes}. For example, `)];
  });
}

export function showNotices(out) {
  render($("notices"), out, () =>
    out.map(([severity, text, ...commands]) =>
      el("li", { class: `notice ${severity}` }, el("span", {}, text), ...commands.map(command)),
    ),
  );
}

/** Draws the page header. */
export function drawSummary(view) {
  const { cluster, nodes, health, answered_by } = view.status;
  const up = nodes.filter(({ state }) => !["down", "suspect"].includes(state)).length;
  const text =
    up === nodes.length ? `All ${nodes.length} nodes up` : `${up} of ${nodes.length} nodes up`;
  setText($("cluster"), cluster.name);
  document.title = `${up}/${nodes.length} up · ${cluster.name} · Quorate`;
  const worst = { critical: "bad", warning: "warn" }[health.conditions[0]?.severity] ?? "good";
  $("summary").className = up === nodes.length ? worst : "bad";
  const unknown = nodes.filter(({ version, owned }) => owned && version === "").length;
  setText($("summary"), text);
  setText(
    $("facts"),
    [
      `ring ${cluster.epoch} ${cluster.ring_state}`,
      ...(1 < cluster.shards ? [`${cluster.shards} shards per node`] : []),
      cluster.hints ? plural(cluster.hints, "hint") : "no hints",
      cluster.corrupt ? `${count(cluster.corrupt)} corrupt` : "no corruption",
      ...(unknown ? [`unknown for ${plural(unknown, "node")}`] : []),
    ].join(" · "),
  );
  for (const me of document.getElementsByClassName("me")) setText(me, answered_by);
}
