// The modules of the library import each other in one direction only. Imports of types count too.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { it } from "node:test";

it("imports form no cycle", () => {
  const checked = new Set<string>();
  const visit = (name: string, path: string[]) => {
    assert(!path.includes(name), [...path, name].join(" imports "));
    if (checked.has(name)) return;
    const source = readFileSync(new URL(`../src/${name}.ts`, import.meta.url), "utf8");
    for (const match of source.matchAll(/"\.\/([\w-]+)\.js"/g)) visit(match[1] as string, [...path, name]);
    checked.add(name);
  };
  visit("index", []);
  assert(checked.has("watchdog"));
});
