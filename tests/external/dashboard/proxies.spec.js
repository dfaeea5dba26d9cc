// The libraries, long polls, event streams and the dashboard behind real proxies, and from another origin.

import { connect } from "node:net";
import { fileURLToPath } from "node:url";
import { expect } from "@playwright/test";
import { test as base, QUORATE, range } from "./fixtures.js";
import { haproxy, nginx, nginxAccessLog } from "./proxies/servers.js";

/** Keys that a proxy or a browser would rewrite in a path, and the keys that they would become. */
const KEYS = [
  ...["../secrets/stripe", "..%2Fsecrets%2Fstripe", "../../v1/buckets/secrets", "../_batch", ".", ".."],
  ...["a/b", "a//b", "a/./b", "a\\b", "a b", "a+b", "a?key=b&op=delete#;", "ü\r\nHost: x"],
];

/** Runs in the page, and defines the globals that the tests use there. */
function defineGlobals({ token, reader, node, proxies }) {
  const call = (url, headers, more) =>
    fetch(url, { headers: { Authorization: `Bearer ${token}`, ...headers }, ...more });
  const follow = (url, from) => {
    const source = new EventSource(`${url}/feed/default?from=${from}&token=${reader}`);
    const seen = { keys: [], errors: [], pages: 0, snapshots: 0 };
    source.addEventListener("change", ({ data }) => seen.keys.push(JSON.parse(data).key));
    source.addEventListener("error", ({ data }) => data && seen.errors.push(JSON.parse(data).error.code));
    source.addEventListener("page", () => seen.pages++);
    source.addEventListener("snapshot", () => seen.snapshots++);
    return seen;
  };
  Object.assign(window, { node, proxies, call, follow });
}

const test = base.extend({
  /**
   * Starts three nodes behind proxies, and opens a page of an allowed origin. The value is the URLs of nginx
   * with a bare `proxy_pass`, and of nginx and HAProxy as documented.
   */
  proxies: async ({ dev, page }, use) => {
    // These servers use the HTTP ports of nodes that the cluster does not have.
    const [SHOP, BARE, NGINX, HAPROXY] = [7, 8, 9, 10];
    await dev.start("--http-origins", dev.url(SHOP));
    await dev.run("bucket set default --feed 1h");
    const servers = `server { listen 127.0.0.1:${dev.httpPort(SHOP)}; return 200 shop; }
      server { listen 127.0.0.1:${dev.httpPort(BARE)}; location /a/b/ { proxy_pass http://quorate/; } }`;
    const proxies = [`${dev.url(BARE)}/a/b`, `${dev.url(NGINX)}/db`, dev.url(HAPROXY)];
    const stops = [];
    try {
      stops.push(await nginx(dev, dev.httpPort(NGINX), servers));
      stops.push(await haproxy(dev, dev.httpPort(HAPROXY)));
      await page.goto(dev.url(SHOP));
      const reader = await dev.createToken("--role read");
      await page.evaluate(defineGlobals, { token: dev.token, reader, node: dev.url(1), proxies });
      await use(proxies);
    } finally {
      for (const stop of stops) await stop();
    }
  },
});

async function checkLibraries(dev, proxies) {
  await dev.run("bucket create pages --sorted --mode strong");
  await dev.run("bucket create secrets --sorted --mode strong");
  await dev.run("put secrets stripe hidden --sort s");
  for (const proxy of proxies) {
    // By default, nginx rejects a request line of more than 8 KiB.
    const keys = proxy === proxies[0] ? KEYS : [...KEYS, "%".repeat(4_096)];
    for (const [program, name] of Object.entries({ python3: "keys.py", node: "keys.mjs" })) {
      const script = fileURLToPath(new URL(`proxies/${name}`, import.meta.url));
      await dev.exec(program, [script, proxy, dev.url(1), dev.token, JSON.stringify(keys)]);
    }
  }
  expect((await dev.json("get secrets stripe --sort s")).siblings).toMatchObject([{ value: "hidden" }]);
  expect(nginxAccessLog(dev)).toContain('"POST ');
  expect(nginxAccessLog(dev), "nginx may repeat these methods").not.toMatch(/"(PUT|DELETE) /);
}

/** Runs in the page. */
async function conditionalRequests(url) {
  const put = (body, headers) => call(url, headers, { method: "PUT", body });
  await put("old");
  const tag = (await call(url)).headers.get("ETag");
  const waiter = call(`${url}&wait=10m`, { "If-None-Match": tag });
  return [
    tag.startsWith("W/"),
    (await call(url, { "If-None-Match": tag })).status,
    (await put("new", { "If-Match": tag })).status,
    (await put("late", { "If-Match": tag })).status,
    await (await waiter).text(),
  ];
}

test("proxies pass special keys, long polls and the dashboard", async ({ dev, page, ui, proxies }) => {
  // These polls ask to wait longer than the proxies' timeouts. They run while the rest is checked.
  await page.evaluate(() => {
    window.polls = proxies.map(async (url) => (await call(`${url}/kv/default?key=never&wait=10m`)).status);
  });
  await checkLibraries(dev, proxies);

  await dev.run("bucket create flags --mode strong");
  for (const [at, isWeak] of [true, true, false].entries()) {
    const seen = await page.evaluate(conditionalRequests, `${proxies[at]}/kv/flags?key=k`);
    expect(seen, proxies[at]).toEqual([isWeak, 304, 200, 412, "new"]);
  }
  expect(await page.evaluate(() => Promise.all(polls))).toEqual([304, 304, 304]);

  for (const proxy of proxies) {
    await ui.open(`${proxy}/#token=${dev.token}`);
    await expect(page.locator("#events li")).not.toHaveCount(0);
    await page.keyboard.press("/");
    await ui.submit(KEYS[0]);
    await ui.shows("#path", "/../secrets/stripe");
  }
  expect(nginxAccessLog(dev), "the dashboard keeps its path prefix").not.toMatch(/GET \/(v1\/|metrics)/);
});

test("CORS lets only allowed origins read responses", async ({ dev, page, proxies }) => {
  const read = () => page.evaluate(async (url) => (await fetch(url)).ok, `${dev.url(1)}/health/live`);
  expect(await read()).toBe(true);
  // Unlike the dashboard, nginx's error page has no content security policy that would block the request.
  await page.goto(new URL("/missing", proxies[0]).href);
  await expect(read()).rejects.toThrow("Failed to fetch");
});

test("EventSource resumes after node kill, drain and overload", async ({ dev, page, proxies }) => {
  const until = (condition, argument) => expect.poll(() => page.evaluate(condition, argument)).toBe(true);
  const untilAllFeedsHave = (key) => until((key) => feeds.every(({ keys }) => keys.includes(key)), key);
  const put = (key) => expect(() => dev.through(2, `put default ${key} v`)).toPass();
  await page.evaluate((urls) => (window.feeds = [node, ...urls].map((url) => follow(url, "now"))), proxies);
  await until(() => feeds.every(({ pages }) => pages > 0));

  await dev.run("dev node kill 1");
  await put("killed");
  // With this file limit, the node accepts fewer than 300 connections.
  await dev.exec("bash", ["-c", 'ulimit -n 1024 && "$0" dev node start 1', QUORATE]);
  await untilAllFeedsHave("killed");

  await page.evaluate(() => (feeds[0].errors = []));
  await dev.run("drain n1");
  // The second error comes from a stream without any event id, which must not reset the position.
  await until(() => feeds[0].errors.length > 1);
  await put("drained");
  await dev.run("drain n1 --undo");
  await untilAllFeedsHave("drained");
  expect(await page.evaluate(() => feeds.map(({ snapshots }) => snapshots))).toEqual([0, 0, 0, 0]);

  const startPoll = () => {
    const socket = connect(dev.httpPort(1), "127.0.0.1").on("error", () => {}); // The node may reject it.
    const headers = `Host: localhost\r\nAuthorization: Bearer ${dev.token}\r\n`;
    socket.write(`GET /kv/default/never?wait=10m HTTP/1.1\r\n${headers}\r\n`);
    return socket;
  };
  const isRejected = async () => (await call(`${node}/kv/default/never?wait=1ms`)).headers.has("Retry-After");
  const pollSockets = [];
  await expect(async () => {
    pollSockets.push(...range(0, 50).map(startPoll));
    expect(await page.evaluate(isRejected)).toBe(true);
  }).toPass({ intervals: [100] });
  await page.evaluate(() => feeds.push(follow(node, "")));
  await until(() => feeds.at(-1).errors.includes("overloaded"));
  await put("overloaded");
  for (const socket of pollSockets) socket.destroy();
  await untilAllFeedsHave("overloaded");
});
