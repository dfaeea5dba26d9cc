// The buckets, with their settings and sizes. Measuring reads from the cluster, so each bucket is measured
// once, one after the other, and again only on request.

import { $, age, button, bytes, count, el, setText, render, table } from "./element.js";

const SIGNS = { exact: "", estimate: "≈ ", at_least: "≥ " };

/** The maximum number of buckets that are measured automatically. */
const AUTO_MEASURE_MAX = 50;

function amount({ value, accuracy }, format) {
  // An estimate has only two significant digits.
  const shown = accuracy === "estimate" ? Number(value.toPrecision(2)) : value;
  return `${SIGNS[accuracy]}${format(shown)}`;
}

function settings({ mode, sorted, n, sites, ttl_ms, feed_ms, indexes }) {
  const all = [
    mode,
    sorted && "sorted",
    sites ?? `n=${n}`,
    ttl_ms && `ttl ${age(ttl_ms / 1000)}`,
    feed_ms && `feed ${age(feed_ms / 1000)}`,
    ...(indexes ?? []).map(({ name }) => `index ${name}`),
  ];
  return all.filter(Boolean).join(" · ");
}

export class BucketList {
  /** Maps a bucket's name to its size, or to an `error`. */
  sizes = new Map();
  limit = AUTO_MEASURE_MAX;
  busy = false;

  /** `choose` is called with the bucket whose name is pressed. */
  constructor(view, choose) {
    Object.assign(this, { view, choose });
    $("measure").addEventListener("click", () => {
      this.limit = Infinity;
      this.sizes.clear();
      this.draw();
    });
  }

  draw() {
    const { buckets } = this.view;
    const names = new Set(buckets.map(({ name }) => name));
    for (const name of this.sizes.keys()) if (!names.has(name)) this.sizes.delete(name);
    const heads = ["bucket", "keys", "items", "size"];
    // Update rows in place as sizes arrive, so that a focused button keeps the focus.
    render($("buckets"), buckets, () => table(heads, buckets.map((bucket) => this.row(bucket))));
    $("buckets")
      .querySelectorAll("tbody tr")
      .forEach((row, at) => this.fill(row, buckets[at], at));
    this.measure();
  }

  row(bucket) {
    const head = el(
      "th",
      { scope: "row" },
      button("link", () => this.choose(bucket), bucket.name),
      el("p", { class: "sub" }, settings(bucket)),
      el("p", { class: "bad small" }),
    );
    return el("tr", { "data-bucket": bucket.name }, head, el("td"), el("td"), el("td"));
  }

  fill(row, bucket, at) {
    const size = this.sizes.get(bucket.name);
    const texts = size?.keys
      ? [amount(size.keys, count), bucket.sorted ? amount(size.items, count) : "", amount(size.bytes, bytes)]
      : ["", "", size || at >= this.limit ? "–" : "…"];
    texts.forEach((text, column) => setText(row.cells[column + 1], text));
    setText(row.querySelector(".bad"), size?.error ? `Not measured: ${size.error}` : "");
  }

  async measure() {
    const next = this.view.buckets.slice(0, this.limit).find(({ name }) => !this.sizes.has(name));
    if (this.busy || !next || !this.view.token) return;
    this.busy = true;
    const request = this.view.fetchJson(`v1/buckets/${encodeURIComponent(next.name)}/size`);
    this.sizes.set(next.name, await request.catch((error) => ({ error: this.view.describeError(error) })));
    this.busy = false;
    setText($("measured"), `last measured at ${new Date().toLocaleTimeString()}`);
    this.draw();
  }
}
