// A read-only bucket browser: keys, the items of a collection, and the siblings of a key or item.

import { $, button, el, plural, setText } from "./element.js";
import { conflict, fieldBytes, keepDigits, name, percentEncode, sibling, utf8 } from "./value.js";

const KEYS_PAGE = 50;
/** A sorted bucket's listing has an entry per item, so it needs larger pages to show enough keys. */
const SORTED_PAGE = 500;
const ITEMS_PAGE = 25;
/** A page may contain no new keys, so one click reads up to this many pages. */
const PAGES_MAX = 10;

const note = (text, severity = "empty") => el("p", { class: severity }, text);

/** Replaces a pane's content with a new element, so that late responses update only the detached one. */
function pane(id, ...children) {
  const inner = el("div", {}, ...children);
  $(id).replaceChildren(inner);
  $(id).hidden = false;
  return inner;
}

/** A row of a list, which stays marked when it is pressed. */
function choice(choose, ...content) {
  const row = button("choice", () => {
    row.closest("ul").querySelector("[aria-current]")?.removeAttribute("aria-current");
    row.setAttribute("aria-current", "true");
    choose();
  }, ...content);
  return el("li", {}, row);
}

export class KeyBrowser {
  bucket = null;

  constructor(view) {
    this.view = view;
    $("look").addEventListener("submit", (event) => {
      event.preventDefault();
      const text = $("prefix").value;
      if (event.submitter?.id === "open-key" && text) this.openKey({ key: text });
      else this.list(text);
    });
    $("close-keys").addEventListener("click", () => this.close());
  }

  open(bucket) {
    this.bucket = bucket;
    this.path = encodeURIComponent(bucket.name);
    setText($("h-keys"), `Keys in ${bucket.name}`);
    $("keys-card").hidden = false;
    $("prefix").value = "";
    this.list("");
    $("keys-card").focus();
  }

  close() {
    $("keys-card").hidden = true;
    this.empty("keys", "items", "value");
  }

  empty(...ids) {
    for (const id of ids) {
      $(id).replaceChildren();
      $(id).hidden = true;
    }
  }

  /** Adds a paginated list to `parent`. `page` takes a cursor, and returns the rows and the next cursor. */
  paged(parent, emptyText, page) {
    const [list, status] = [el("ul", { class: "choices" }), el("p", { role: "status" })];
    let cursor = "";
    const more = button("quiet", async () => {
      more.disabled = true;
      status.className = "empty small";
      setText(status, "Reading …");
      try {
        for (let pages = 0; pages < PAGES_MAX; pages++) {
          const [rows, next] = await page(encodeURIComponent(cursor));
          list.append(...rows);
          cursor = next;
          if (cursor === null || rows.length) break;
        }
        const shown = list.children.length;
        setText(status, cursor !== null ? `${shown} so far.` : shown ? `${shown} in all.` : emptyText);
      } catch (error) {
        status.className = "bad";
        setText(status, this.view.describeError(error));
      }
      more.disabled = false;
      more.hidden = cursor === null;
    }, "More");
    parent.append(list, el("div", { class: "foot" }, status, more));
    more.click();
  }

  list(prefix) {
    this.empty("items", "value");
    const limit = this.bucket.sorted ? SORTED_PAGE : KEYS_PAGE;
    const url = `kv/${this.path}?prefix=${percentEncode(utf8(prefix))}&limit=${limit}`;
    const head = el("h3", {}, "Keys ", el("span", { class: "aside" }, "in hash order"));
    const emptyText = prefix ? "No key has this prefix." : "The bucket is empty.";
    let last = null;
    this.paged(pane("keys", head), emptyText, async (cursor) => {
      const page = await this.view.fetchJson(`${url}&cursor=${cursor}`);
      // A collection's items are adjacent, so skip consecutive duplicates of a key.
      const fresh = page.items.filter((item) => {
        const before = last;
        last = percentEncode(fieldBytes(item, "key"));
        return last !== before;
      });
      const row = ({ key, key_base64 }) =>
        choice(() => this.openKey({ key, key_base64 }), name({ key, key_base64 }, "key"));
      return [fresh.map(row), page.cursor];
    });
  }

  /** `keyFields` has `key` or `key_base64`, as in a response. */
  openKey(keyFields) {
    if (this.bucket.sorted) this.items(keyFields, false);
    else this.read(keyFields);
    $(this.bucket.sorted ? "items" : "value").scrollIntoView({ block: "nearest" });
  }

  items(keyFields, reverse) {
    this.empty("value");
    const label = reverse ? "First on top" : "Last on top";
    const toggle = button("quiet", () => this.items(keyFields, !reverse), label);
    const head = el("div", { class: "verdict" }, el("h3", {}, "Items of ", name(keyFields, "key")), toggle);
    const url = `items/${this.path}`;
    this.paged(pane("items", head), "The collection is empty.", async (cursor) => {
      const query = `reverse=${reverse}&limit=${ITEMS_PAGE}&cursor=${cursor}`;
      const key = percentEncode(fieldBytes(keyFields, "key"));
      const page = await this.view.fetchJson(`${url}?key=${key}&${query}`);
      const row = ({ sort, sort_base64, conflicts, siblings: { length } }) => {
        const item = { ...keyFields, sort, sort_base64 };
        const warning = length > 1 ? plural(length, "sibling") : conflicts && "conflicts";
        const many = warning ? el("span", { class: "pill warn" }, warning) : null;
        return choice(() => this.read(item), name(item, "sort"), many);
      };
      return [page.items.map(row), page.cursor];
    });
  }

  async read(keyFields) {
    const { name: bucket, sorted } = this.bucket;
    const [key, sort] = [fieldBytes(keyFields, "key"), fieldBytes(keyFields, "sort")];
    const where = button("quiet", () => this.view.explain(bucket, key, sort), "Where is it?");
    const title = el("h3", {}, name(keyFields, sorted ? "sort" : "key"));
    const waiting = note("Reading …");
    const inner = pane("value", el("div", { class: "verdict" }, title, where), waiting);
    try {
      // Use a batch, because it returns status 200 even for siblings or a missing key.
      const get = { op: "get", bucket, key_base64: key.toBase64(), sort_base64: sort.toBase64() };
      const [got] = (await this.view.fetchJson("kv/_batch", { operations: [get] }, keepDigits)).results;
      waiting.replaceWith(...(got.error ? [note(got.error.message, "bad")] : values(got)));
    } catch (error) {
      waiting.replaceWith(note(this.view.describeError(error), "bad"));
    }
    inner.scrollIntoView({ block: "nearest" });
  }
}

function values({ siblings, version, conflicts }) {
  if (!siblings.length) return [note("There is no value: it was never written, or is deleted or expired.")];
  const many = `${siblings.length} siblings, written concurrently. A write with their context replaces them.`;
  const hidden = "Conflicts: these values were written concurrently. A patch of their field replaces them.";
  return [
    siblings.length > 1 ? note(many, "warn") : "",
    version === undefined ? "" : note(`Version ${version}`, "muted"),
    el("ol", {}, ...siblings.map(sibling)),
    ...(conflicts ? [note(hidden, "warn"), el("ol", {}, ...Object.entries(conflicts).map(conflict))] : []),
  ];
}
