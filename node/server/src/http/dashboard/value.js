// Renders keys and values, which are untrusted bytes. They never become markup, and invisible or
// bidirectional control characters are shown as escapes.

import { bytes, count, el } from "./element.js";

/** How many characters of a text, and bytes of a binary value, are shown. */
const TEXT_MAX = 16000;
const DUMP_MAX = 1024;
const DUMP_ROW = 8;
/** The characters to escape in names, and in values, where newlines and tabs are kept. */
const ESCAPED_IN_NAME = /([\p{C}\p{Zl}\p{Zp}\p{Default_Ignorable_Code_Point}]+)/u;
const ESCAPED_IN_VALUE = /((?:(?![\n\t])[\p{C}\p{Zl}\p{Zp}\p{Default_Ignorable_Code_Point}])+)/u;

const hex = (number, width = 2) => number.toString(16).padStart(width, "0");
export const utf8 = (text) => new TextEncoder().encode(text);
export const percentEncode = (data) => Array.from(data, (byte) => `%${hex(byte)}`).join("");

/** Returns the bytes of the response field `name` or `name_base64`. Empty if both are absent. */
export function fieldBytes(json, name) {
  const coded = json[`${name}_base64`];
  if (coded === undefined) return utf8(json[name] ?? "");
  return Uint8Array.fromBase64(coded);
}

/** Splits text at the matches of `pattern`, and highlights each match with its characters escaped. */
function escaped(text, pattern, escape) {
  const mark = (part) => el("span", { class: "escape" }, Array.from(part, escape).join(""));
  return text.split(pattern).map((part, at) => (at % 2 ? mark(part) : part));
}

const codePoint = (letter) => `\\u{${letter.codePointAt(0).toString(16)}}`;

/** Renders a name from a response, such as its `key` or `sort` field. */
export function name(json, which) {
  const coded = json[`${which}_base64`];
  if (coded === undefined && !json[which]) return el("span", { class: "escape" }, "empty");
  const parts =
    coded === undefined
      ? escaped(json[which], ESCAPED_IN_NAME, codePoint)
      : escaped(atob(coded), /([^ -~]+)/, (byte) => `\\x${hex(byte.charCodeAt(0))}`);
  return el("bdi", { class: "bytes", dir: "ltr" }, ...parts);
}

function hexDump(data) {
  const rows = [];
  for (let at = 0; at < Math.min(data.length, DUMP_MAX); at += DUMP_ROW) {
    const row = [...data.subarray(at, at + DUMP_ROW)];
    const letters = row.map((byte) => (byte >= 32 && byte < 127 ? String.fromCharCode(byte) : "·"));
    const digits = row.map((byte) => hex(byte)).join(" ");
    rows.push(`${hex(at, 3)} ${digits.padEnd(3 * DUMP_ROW)}${letters.join("")}`);
  }
  return rows.join("\n");
}

/** Renders a value and its metadata. Uses hexadecimal if the value is not UTF-8 or has a zero byte. */
export function sibling(version) {
  const data = fieldBytes(version, "value");
  const isText = version.value !== undefined && !version.value.includes("\0");
  const content = isText
    ? escaped(version.value.slice(0, TEXT_MAX), ESCAPED_IN_VALUE, codePoint)
    : [hexDump(data)];
  const isCut = isText ? version.value.length > TEXT_MAX : data.length > DUMP_MAX;
  const shown = isText ? `${count(TEXT_MAX)} characters` : bytes(DUMP_MAX);
  const when = (time) => new Date(time).toLocaleString();
  const metadata = [
    `${bytes(data.length)}${isText ? "" : ", binary"}`,
    version.content_type,
    `written ${when(version.written_at)}`,
    version.expires_at && `expires ${when(version.expires_at)}`,
  ];
  return el(
    "li",
    { class: "sibling" },
    el("p", { class: "sub" }, ...escaped(metadata.filter(Boolean).join(" · "), ESCAPED_IN_NAME, codePoint)),
    data.length ? el("pre", { class: isText ? "" : "dump", tabindex: "0" }, ...content) : null,
    isCut ? el("p", { class: "warn small" }, `Only the first ${shown} are shown.`) : null,
  );
}

/** A reviver for `JSON.parse` that keeps the source text of numbers that JavaScript would alter. */
export function keepDigits(_, value, { source } = {}) {
  return typeof value === "number" && source && source !== String(value) ? JSON.rawJSON(source) : value;
}

/** A field of a document, with the concurrent values that the document does not show. */
export function conflict([pointer, values]) {
  const text = values.map((value) => JSON.stringify(value)).join("\n");
  const cut = `Only the first ${count(TEXT_MAX)} characters are shown.`;
  return el(
    "li",
    { class: "sibling" },
    el("p", { class: "sub" }, name({ pointer }, "pointer")),
    el("pre", { tabindex: "0" }, ...escaped(text.slice(0, TEXT_MAX), ESCAPED_IN_VALUE, codePoint)),
    text.length > TEXT_MAX ? el("p", { class: "warn small" }, cut) : null,
  );
}
