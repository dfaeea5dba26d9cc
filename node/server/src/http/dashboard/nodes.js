// The cards of the nodes, and notices about their problems.

import {
  $, abridged, age, bytes, command, count, el, isLargeCluster, pill, plural, progress, setText, render,
} from "./element.js";

/** If more than this many nodes have the same problem, they share one notice. */
const NOTICES_MAX = 3;
const NAMES_MAX = 12;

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
  nodes.forEach((node, at) => update(list.children[at], node));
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

function update(item, node) {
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

/** The most important problems: severity, text, and commands that help. */
export function notices(view) {
  const { nodes, cluster } = view.status;
  const out = outageNotices(view);
  const add = (isAffected, problem, notice) => {
    const [first, ...others] = nodes.filter(isAffected);
    if (!first) return;
    if (others.length < NOTICES_MAX) {
      out.push(...[first, ...others].map(notice));
      return;
    }
    const [severity, text, ...commands] = notice(first);
    const names = abridged([first, ...others].map(({ name }) => name), NAMES_MAX);
    out.push([severity, `${others.length + 1} nodes ${problem}: ${names}. ${text}`, ...commands]);
  };
  for (const badState of ["down", "suspect"]) {
    add(({ state }) => state === badState, `are ${badState}`, (node) => downNotice(view, node));
  }
  for (const kind of new Set(nodes.flatMap(({ conditions }) => conditions.map(({ kind }) => kind)))) {
    const of = ({ conditions }) => conditions.find((condition) => condition.kind === kind);
    add(of, `report "${spaced(kind)}"`, (node) => [of(node).critical ? "bad" : "warn", of(node).message]);
  }
  for (const { message } of view.status.departed.flatMap(({ conditions }) => conditions)) {
    out.push(["info", message]);
  }
  add(({ stalls }) => stalls?.length, "have stalled transfers", ({ stalls }) => ["warn", stalls.join("; ")]);
  add(({ rebuilding }) => rebuilding, "are being rebuilt", ({ name }) => {
    const until = "until that finishes, it is excluded from read quorums";
    return ["warn", `${name} lost data and is being rebuilt; ${until}.`];
  });
  const { upgrade, upgrade_blocked_by: blockers } = view.status;
  if (upgrade === "blocked") {
    const names = abridged(blockers, NAMES_MAX);
    out.push(["info", `The upgrade can be finalized once these nodes run the new release: ${names}.`]);
  } else if (upgrade === "ready") {
    out.push(["info", "All nodes run the new release. To finalize the upgrade:", "quorate cluster finalize"]);
  } else if (upgrade === "interrupted") {
    out.push(["warn", "Finalizing the upgrade was interrupted. Repeat it:", "quorate cluster finalize"]);
  }
  if (cluster.under_replicated.length) {
    const what = `Under-replicated buckets: ${cluster.under_replicated.join(", ")}.`;
    const why = `The ring has ${plural(view.ring.nodes.length, "node")}, too few for their replicas.`;
    out.push(["warn", `${what} ${why} To add one:`, "quorate ring stage join NODE"]);
  }
  const isExplained = ({ conditions }) => conditions.some(({ kind }) => kind === "corruption_found");
  if (cluster.corrupt && !nodes.some(isExplained)) {
    const what = plural(cluster.corrupt, "corrupt record");
    const text = `${what} found, to be repaired from other replicas. To check everything:`;
    out.push(["bad", text, "quorate verify"]);
  }
  add(({ quarantined }) => quarantined, "have records in quarantine", ({ name, quarantined }) => {
    const what = `${name} has ${plural(quarantined, "record")} in quarantine`;
    const text = `${what} that may have been deleted since. To see them:`;
    return ["info", text, `quorate salvage ${name}`];
  });
  const waiting = nodes.filter(({ state, owned }) => state === "joining" && owned === 0);
  if (waiting.length && cluster.ring_state === "stable" && !view.transfers?.staged.length) {
    const names = abridged(waiting.map(({ name }) => name), NAMES_MAX);
    const text = `${names} joined and ${waiting.length === 1 ? "owns" : "own"} nothing yet.`;
    out.push(["info", `${text} To assign partitions:`, `quorate ring stage join ${waiting[0].name}`]);
  }
  return out;
}

const isDown = (view, name) => view.stateOf(name) === "down";
const membersUp = (view) => view.ring.nodes.filter(({ name }) => !isDown(view, name)).length;
const hasMajority = (view) => 2 * membersUp(view) > view.ring.nodes.length;

/** The replicas of a bucket that serve this node's clients: pairs of a site and a count. */
function servingReplicas({ ring }, { n, mode, sites }) {
  if (!sites || !ring.site) return [[ring.home, n]];
  const counts = sites.split(",").map((part) => [part.split("=")[0], Number(part.split("=")[1])]);
  return mode === "strong" ? counts : [counts.find(([site]) => site === ring.site) ?? counts[0]];
}

/** Whether too few nodes are up to read and write some keys of a bucket with its own quorums. */
function lacksQuorum(view, bucket) {
  const { n, r, w, pr, pw, sloppy } = bucket;
  const counts = servingReplicas(view, bucket);
  const inSite = (names, site) => names.filter((name) => view.ring.siteOf.get(name) === site);
  const up = (names) => names.filter((name) => !isDown(view, name)).length;
  const siteNodes = counts.flatMap(([site]) => inSite([...view.ring.siteOf.keys()], site));
  const replicas = counts.reduce((sum, [, count]) => sum + count, 0);
  // If the quorum is a majority of n, scale it to a majority of this site's replicas.
  const scale = (count) => (count === (n >> 1) + 1 ? (replicas >> 1) + 1 : count);
  const clamp = (count) => Math.min(count, replicas, siteNodes.length);
  const quorum = clamp(Math.max(scale(r), scale(w)));
  // Any member of the site can be a fallback, but only a replica has the old values.
  const primaries = clamp(Math.max(pr, pw, sloppy ? 1 : quorum));
  const owners = ({ everywhere }) =>
    counts.flatMap(([site, count]) => inSite(everywhere, site).slice(0, count));
  return up(siteNodes) < quorum || view.ring.partitions.some((one) => up(owners(one)) < primaries);
}

/** Returns notices about the combined effect of all down members on requests. */
function outageNotices(view) {
  if (membersUp(view) === view.ring.nodes.length) return [];
  const failing = view.buckets.filter((bucket) => lacksQuorum(view, bucket)).map(({ name }) => name);
  const out = [
    failing.length
      ? ["bad", `Too few replicas are up: requests fail for keys in ${failing.join(", ")}.`]
      : ["info", "All keys are still served, by the replicas that are up."],
  ];
  if (!hasMajority(view)) {
    const text =
      "No majority is up, so the ring and the buckets cannot be changed. The others may only be " +
      "unreachable from this node: check their dashboards. If they are permanently lost, make sure " +
      "they are stopped, remove each as dead, and review the plan:";
    out.push(["bad", text, "quorate ring stage remove NODE --dead", "quorate ring plan"]);
  }
  return out;
}

function downNotice(view, node) {
  const since = view.since.get(node.name);
  const is = `${node.name} is ${node.state}`;
  const text = since ? `${is} since ${new Date(since).toLocaleTimeString()}.` : `${is}.`;
  if (node.state === "suspect") {
    return ["warn", `${text} It has not responded to its peers recently.`];
  }
  // A node whose certificate is rejected cannot report its own condition.
  const peer = view.status.nodes.find((it) => it.unreachable_causes?.[node.name] === "certificate");
  const rejection = peer?.unreachable[node.name];
  if (rejection) return ["bad", `${text} Its peers cannot connect to ${rejection}`];
  const takesPart = view.transfers?.transfers.some((row) => row.node === node.name);
  const delays = view.status.cluster.ring_state !== "stable" && takesPart;
  if (!node.owned && !delays) return ["warn", `${text} It owns no partitions.`];
  const waits = delays ? " The ring change is waiting for it." : "";
  const pendingHints = node.hints_owed
    ? ` Other nodes hold ${plural(node.hints_owed, "write")} for it.`
    : "";
  if (!hasMajority(view)) return ["bad", `${text}${waits}${pendingHints}`];
  return [
    "bad",
    `${text}${waits}${pendingHints} Start it. If it will not come back, remove it:`,
    `quorate ring stage remove ${node.name} --dead`,
  ];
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
  const { cluster, nodes, answered_by } = view.status;
  const up = nodes.filter(({ state }) => !["down", "suspect"].includes(state)).length;
  const text =
    up === nodes.length ? `All ${nodes.length} nodes up` : `${up} of ${nodes.length} nodes up`;
  setText($("cluster"), cluster.name);
  document.title = `${up}/${nodes.length} up · ${cluster.name} · Quorate`;
  $("summary").className = up === nodes.length ? "good" : "bad";
  setText($("summary"), text);
  setText(
    $("facts"),
    [
      `ring ${cluster.epoch} ${cluster.ring_state}`,
      cluster.hints ? plural(cluster.hints, "hint") : "no hints",
      cluster.corrupt ? `${count(cluster.corrupt)} corrupt` : "no corruption",
    ].join(" · "),
  );
  for (const me of document.getElementsByClassName("me")) setText(me, answered_by);
}
