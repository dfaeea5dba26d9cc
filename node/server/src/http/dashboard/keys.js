// Looks into a bucket: its keys, the items of a collection, and the siblings of one of them. It only reads.

import { $, button, el, plural, say } from "./element.js";
import { base64, conflict, field, keepDigits, name, percent, sibling, utf8 } from "./value.js";

const KEYS_PAGE = 50;
/** A sorted bucket lists each item, so a page of it has fewer keys. */
const SORTED_PAGE = 500;
const ITEMS_PAGE = 25;
/** A page may bring nothing new. One press of a button reads at most this many. */
const PAGES_MAX = 10;

const note = (text, how = "empty") => el("p", { class: how }, text);

/** Puts a new element into a pane. Answers that come late then go to an element that is no longer shown. */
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

export class Keys {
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
    say($("h-keys"), `Keys in ${bucket.name}`);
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

  /** Fills `parent` with a list that grows by pages. `page` takes a cursor, and returns rows and the next. */
  paged(parent, none, page) {
    const [list, status] = [el("ul", { class: "choices" }), el("p", { role: "status" })];
    let cursor = "";
    const more = button("quiet", async () => {
      more.disabled = true;
      status.className = "empty small";
      say(status, "Reading …");
      try {
        for (let pages = 0; pages < PAGES_MAX; pages++) {
          const [rows, next] = await page(encodeURIComponent(cursor));
          list.append(...rows);
          cursor = next;
          if (cursor === null || rows.length) break;
        }
        const shown = list.children.length;
        say(status, cursor !== null ? `${shown} so far.` : shown ? `${shown} in all.` : none);
      } catch (error) {
        status.className = "bad";
        say(status, this.view.reason(error));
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
    const url = `kv/${this.path}?prefix=${percent(utf8(prefix))}&limit=${limit}`;
    const head = el("h3", {}, "Keys ", el("span", { class: "aside" }, "in hash order"));
    const none = prefix ? "No key has this prefix." : "The bucket is empty.";
    let last = null;
    this.paged(pane("keys", head), none, async (cursor) => {
      const page = await this.view.ask(`${url}&cursor=${cursor}`);
      // The items of a collection follow each other.
      const fresh = page.items.filter((item) => {
        const before = last;
        last = percent(field(item, "key"));
        return last !== before;
      });
      const row = ({ key, key_base64 }) =>
        choice(() => this.openKey({ key, key_base64 }), name({ key, key_base64 }, "key"));
      return [fresh.map(row), page.cursor];
    });
  }

  /** `named` has the fields that name a key in an answer. */
  openKey(named) {
    if (this.bucket.sorted) this.items(named, false);
    else this.read(named);
    $(this.bucket.sorted ? "items" : "value").scrollIntoView({ block: "nearest" });
  }

  items(named, reverse) {
    this.empty("value");
    const turn = button("quiet", () => this.items(named, !reverse), reverse ? "First on top" : "Last on top");
    const head = el("div", { class: "verdict" }, el("h3", {}, "Items of ", name(named, "key")), turn);
    const url = `items/${this.path}`;
    this.paged(pane("items", head), "The collection is empty.", async (cursor) => {
      const query = `reverse=${reverse}&limit=${ITEMS_PAGE}&cursor=${cursor}`;
      const page = await this.view.ask(`${url}?key=${percent(field(named, "key"))}&${query}`);
      const row = ({ sort, sort_base64, conflicts, siblings: { length } }) => {
        const item = { ...named, sort, sort_base64 };
        const warning = length > 1 ? plural(length, "sibling") : conflicts && "conflicts";
        const many = warning ? el("span", { class: "pill warn" }, warning) : null;
        return choice(() => this.read(item), name(item, "sort"), many);
      };
      return [page.items.map(row), page.cursor];
    });
  }

  async read(named) {
    const { name: bucket, sorted } = this.bucket;
    const [key, sort] = [field(named, "key"), field(named, "sort")];
    const where = button("quiet", () => this.view.explain(bucket, key, sort), "Where is it?");
    const title = el("h3", {}, name(named, sorted ? "sort" : "key"));
    const waiting = note("Reading …");
    const inner = pane("value", el("div", { class: "verdict" }, title, where), waiting);
    try {
      // A batch answers 200 also for siblings and for a missing key.
      const get = { op: "get", bucket, key_base64: base64(key) };
      if (sort.length) get.sort_base64 = base64(sort);
      const [got] = (await this.view.ask("kv/_batch", { operations: [get] }, keepDigits)).results;
      waiting.replaceWith(...(got.error ? [note(got.error.message, "bad")] : values(got)));
    } catch (error) {
      waiting.replaceWith(note(this.view.reason(error), "bad"));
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
