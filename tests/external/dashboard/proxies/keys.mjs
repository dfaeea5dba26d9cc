// Uses each key through a proxy. Arguments: the proxy's URL, a node's URL, a token, and the keys as JSON.

import assert from "node:assert/strict";
import { Client } from "../../../../client/js/dist/index.js";

const [proxy, node, token, listed] = process.argv.slice(2);
const keys = JSON.parse(listed);
const db = new Client([proxy], { token, discover: false, timeout: 120_000 });
const direct = new Client([node], { token, timeout: 120_000 });
const item = { sort: "s" };
const texts = ({ values }) => values.map(String);

for (const key of keys) {
  assert.deepEqual(texts(await db.get("pages", key, item)), []);
  await db.put("pages", key, key, item);
}
for (const key of keys) {
  assert.deepEqual(texts(await direct.get("pages", key, item)), [key]);
  assert.deepEqual((await db.items("pages", key).toArray()).map(texts), [[key]]);
  await db.delete("pages", key, item);
  assert.deepEqual(texts(await direct.get("pages", key, item)), []);
}
// This delete has an empty header, which the proxy must pass on.
await db.delete("default", "never written");
