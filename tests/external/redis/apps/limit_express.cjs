// express-rate-limit with rate-limit-redis: five calls an hour, over two servers.
const express = require("express");
const { rateLimit } = require("express-rate-limit");
const { RedisStore } = require("rate-limit-redis");
const { createClient } = require("redis");
const { url, name, check, serve, midway, main } = require("./kit.cjs");

const start = async () => {
  const client = await createClient({ url }).connect();
  const store = new RedisStore({ prefix: name, sendCommand: (...words) => client.sendCommand(words) });
  const limiter = rateLimit({ windowMs: 3_600_000, limit: 5, store });
  return serve(express().use(limiter).get("/", (_, response) => response.end()));
};
main(async () => {
  const servers = [await start(), await start()];
  const statuses = [];
  for (let call = 0; call < 6; call++) {
    if (call === 3) await midway();
    statuses.push((await fetch(servers[call % 2], { headers: { connection: "close" } })).status);
  }
  check("the sixth is rejected", statuses, [200, 200, 200, 200, 200, 429]);
});
