// Keeps the sessions of an HTTP server on a node, by way of connect-redis and two client libraries.
import assert from "node:assert/strict";
import { once } from "node:events";
import { appendFileSync, readFileSync } from "node:fs";
import { createServer } from "node:http";
import { setTimeout as sleep } from "node:timers/promises";
import { RedisStore } from "connect-redis";
import { RedisStore as RedisStore8 } from "connect-redis-8"; // the last version that knows ioredis
import session from "express-session";
import Redis from "ioredis";
import { createClient } from "redis";

const url = process.env.QUORATE_REDIS;
const pages = {
  "/login": (request) => (request.session.user = "ada"),
  "/count": (request) => (request.session.count = (request.session.count ?? 0) + 1),
  "/brief": (request) => {
    request.session.count = 1; // a change of the cookie alone is not stored
    request.session.cookie.maxAge = 2000;
  },
  "/logout": (request) => request.session.destroy(),
};

/** Starts a server. Returns it and a function that makes visitors, who keep their cookie. */
async function serve(store) {
  const sessions = session({ store, secret: "any", resave: false, saveUninitialized: false });
  const server = createServer((request, response) =>
    sessions(request, response, () => {
      pages[request.url](request);
      response.end(JSON.stringify(request.session ?? null));
    }),
  ).listen(0, "127.0.0.1");
  await once(server, "listening");
  const visitor = () => {
    let cookie = "";
    return async (page) => {
      const response = await fetch(`http://127.0.0.1:${server.address().port}${page}`, { headers: { cookie } });
      cookie = response.headers.get("set-cookie")?.split(";")[0] ?? cookie;
      return response.json();
    };
  };
  return { server, visitor };
}

const tests = {
  async "a session is kept"(store, visitor) {
    const [one, other] = [visitor(), visitor()];
    await one("/login");
    await one("/count");
    const { user, count } = await one("/count");
    assert.deepEqual([user, count], ["ada", 2]);
    assert.equal((await other("/count")).count, 1);
  },
  async "a session ends with the logout"(store, visitor) {
    const visit = visitor();
    await visit("/count");
    await visit("/logout");
    assert.equal(await store.length(), 0);
    assert.equal((await visit("/count")).count, 1);
  },
  async "a session expires"(store, visitor) {
    const visit = visitor();
    await visit("/brief");
    assert.equal((await visit("/count")).count, 2);
    await sleep(2500);
    assert.equal(await store.length(), 0);
    assert.equal((await visit("/count")).count, 1);
  },
  async "all sessions are listed"(store, visitor) {
    // More than one step of a scan.
    await Promise.all(Array.from({ length: 120 }, () => visitor()("/login")));
    const all = await store.all();
    assert.deepEqual([all.length, await store.length()], [120, 120]);
    assert.ok(all.every(({ user }) => user === "ada"));
    assert.deepEqual(all.map(({ id }) => id).sort(), (await store.ids()).sort());
  },
};

async function run(library, store) {
  const { server, visitor } = await serve(store);
  let failed = 0;
  for (const [name, test] of Object.entries(tests)) {
    try {
      await store.clear();
      await test(store, visitor);
    } catch (error) {
      failed += 1;
      console.log(`  failed   ${name}: ${error.message}`);
    }
  }
  server.close();
  const { version } = JSON.parse(readFileSync(`node_modules/${library}/package.json`));
  const row = `| sessions: connect-redis over ${library} | ${version} | ${Object.keys(tests).length - failed} | ${failed} | 0 |`;
  console.log(row);
  appendFileSync(process.env.ROWS, `${row}\n`);
  return failed === 0;
}

const client = await createClient({ url }).connect();
const well = [
  await run("redis", new RedisStore({ client })),
  await run("ioredis", new RedisStore8({ client: new Redis(url) })),
];
process.exit(well.every(Boolean) ? 0 : 1);
