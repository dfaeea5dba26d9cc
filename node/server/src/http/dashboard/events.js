// The log of events. It uses fetch, because the browser's EventSource cannot send a token.

import { $, el, plural, tone } from "./element.js";

const EVENTS_MAX = 200;
const ALARMS = /corrupt|differ|damaged|failed|fork|forced/;
const KEY_LENGTH = 60;
/** Display text for event kinds whose JSON names are not self-explanatory. */
const KIND_LABELS = {
  dropped_removed: "removed the data of a dropped bucket",
  gc_blocked: "garbage collection blocked",
};

/** Bucket and key for display: unprintable characters are percent-encoded, long keys are cut. */
function formatKey(bucket, key, base64) {
  const hex = (byte) => `%${byte.charCodeAt(0).toString(16).padStart(2, "0")}`;
  const text = base64
    ? atob(base64).replace(/[^ -~]/g, hex)
    : key.replace(/\p{C}/gu, encodeURIComponent);
  return `${bucket}/${text.length <= KEY_LENGTH ? text : `${text.slice(0, KEY_LENGTH)}…`}`;
}

function describeEvent({ kind, node, state, epoch, count, bucket, key, key_base64, ...rest }) {
  if (kind === "index_built") return `index ${rest.index} of ${bucket} is built`;
  if (kind === "membership") return `${node} is ${state}`;
  if (kind === "ready") return "ready to serve";
  if (kind === "resync") return rest.reason;
  if (kind === "ring") return `ring ${epoch} is ${state}`;
  const where = bucket && formatKey(bucket, key, key_base64);
  if (kind === "many_items") return `${where} is in a collection of a million items or more`;
  if (kind === "many_siblings") return `${where} has ${plural(count, "sibling")}`;
  const details = [
    where,
    node,
    epoch && `ring ${epoch}`,
    count,
    ...Object.entries(rest).map(([name, value]) => `${name} ${value}`),
  ];
  return [KIND_LABELS[kind] ?? kind.replaceAll("_", " "), ...details.filter(Boolean)].join(" · ");
}

function addEvent(entry, view) {
  const { number, at, seen_by, times, ...event } = entry;
  if (event.kind === "membership") view.since.set(event.node, at);
  const severity = ALARMS.test(event.kind)
    ? "bad"
    : event.kind === "ring"
      ? "info"
      : event.kind.startsWith("many_") || event.kind === "resync"
        ? "warn"
        : event.state
          ? tone(event.state)
          : "good";
  const time = new Date(at);
  const today = time.toDateString() === new Date().toDateString();
  // A repeated event replaces its earlier entry.
  const about = JSON.stringify({ ...event, count: null });
  const items = [...$("events").children];
  items.find((item) => item.dataset.about === about)?.remove();
  const item = el(
    "li",
    { "data-about": about },
    el(
      "time",
      { datetime: at, title: at },
      today ? time.toLocaleTimeString() : time.toLocaleString(),
    ),
    el("span", { class: `bullet ${severity}`, "aria-hidden": "true" }),
    el("span", {}, describeEvent(event) + (1 < times ? ` · ${times} times` : "")),
  );
  $("events").prepend(item);
  $("no-events").hidden = true;
  while (EVENTS_MAX < $("events").children.length) $("events").lastChild.remove();
}

/** Follows the event stream indefinitely, whenever there is a token. */
export async function followEvents(view) {
  for (;;) {
    try {
      const headers = { Authorization: `Bearer ${view.token}` };
      const response = view.token ? await fetch("events", { headers }) : { ok: false };
      if (response.ok) {
        $("events").replaceChildren();
        const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
        for (let text = ""; ;) {
          const { done, value } = await reader.read();
          if (done) break;
          const blocks = (text + value).split("\n\n");
          text = blocks.pop();
          for (const block of blocks) {
            const data = block.match(/^data: (.*)$/m)?.[1];
            if (data) addEvent(JSON.parse(data), view);
          }
        }
      }
    } catch {
      /* The node is unreachable; retry. */
    }
    await new Promise((resolve) => {
      setTimeout(resolve, 2000);
    });
  }
}
