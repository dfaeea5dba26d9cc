// cache-manager with Keyv's Redis store: a wrapped function, and the calls on several keys.
const { createCache } = require("cache-manager");
const { createKeyv } = require("@keyv/redis");
const { url, name, check, midway, main } = require("./kit.cjs");

main(async () => {
  const open = () => createCache({ stores: [createKeyv(url, { namespace: name })], ttl: 3_600_000 });
  const [one, other] = [open(), open()];
  check("computed", await one.wrap("report", () => "first"), "first");
  await midway();
  check("cached", await other.wrap("report", () => "second"), "first");
  await one.del("report");
  check("computed again", await other.wrap("report", () => "third"), "third");
  await one.mset([
    { key: "a", value: 1 },
    { key: "b", value: [2] },
  ]);
  check("after mset", await other.mget(["a", "b"]), [1, [2]]);
  await one.mdel(["a", "b"]);
  check("after mdel", await other.mget(["a", "b"]), [undefined, undefined]);
});
