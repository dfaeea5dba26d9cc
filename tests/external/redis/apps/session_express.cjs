// express-session with connect-redis: two servers share a visitor.
const express = require("express");
const session = require("express-session");
// The package allows only `import`, which ignores NODE_PATH, so name its file.
const folder = `${process.env.NODE_PATH}/connect-redis`;
const { RedisStore } = require(`${folder}/${require(`${folder}/package.json`).exports["."].import}`);
const { createClient } = require("redis");
const { url, check, serve, midway, main } = require("./kit.cjs");

const start = async () => {
  const store = new RedisStore({ client: await createClient({ url }).connect() });
  const app = express().use(session({ store, secret: "s", resave: false, saveUninitialized: false }));
  app.get("/", ({ session }, response) => response.json((session.views = (session.views ?? 0) + 1)));
  app.get("/out", ({ session }, response) => session.destroy(() => response.json(0)));
  return serve(app);
};
main(async () => {
  const [one, other] = [await start(), await start()];
  const first = await fetch(one, { headers: { connection: "close" } });
  const headers = { cookie: first.headers.get("set-cookie").split(";")[0], connection: "close" };
  const get = async (address) => (await fetch(address, { headers })).json();
  check("views", [await first.json(), await get(other)], [1, 2]);
  await midway();
  check("later views", [await get(one), await get(other)], [3, 4]);
  await get(`${other}/out`);
  check("after logging out", await get(one), 1);
});
