// The dashboard's view of the data: load, bucket sizes, keys, items and siblings.

import { expect } from "@playwright/test";
import { QUORATE, range, test } from "./fixtures.js";

const HOSTILE = '<img src=x onerror="window.hacked=1"><script>window.hacked=1</script>';
const put = (key, value, sort) => ({ op: "put", key, value, sort });

/** Sends a request from the open page to the node that served it. The status must be 200. */
async function request({ dev, page }, path, options = {}) {
  const headers = { Authorization: `Bearer ${dev.token}`, ...options.headers };
  const send = (args) => fetch(...args).then(async (response) => [response.status, await response.text()]);
  const [status, body] = await page.evaluate(send, [path, { ...options, headers }]);
  expect(status, body).toBe(200);
  return body;
}

/** Runs operations on one bucket. Each must succeed or find nothing. */
async function batch(via, bucket, operations) {
  const body = JSON.stringify({ operations: operations.map((it) => ({ ...it, bucket })), timeout: "30s" });
  const { results } = JSON.parse(await request(via, "/kv/_batch", { method: "POST", body }));
  expect(results.filter(({ error }) => error)).toEqual([]);
}

/** Waits until the row of a bucket shows these keys, items and size. */
const expectSize = (page, bucket, cells) =>
  expect(page.locator(`#buckets [data-bucket=${bucket}] td`)).toHaveText(cells);

test("load charts include the history of other nodes, even dead ones", async ({ dev, page, ui }) => {
  await dev.start();
  // Load reports go only to connected peers, so wait until n1 has reports from all nodes.
  await ui.open();
  await ui.counts("#by-node li", 3);
  await ui.counts("#by-node .warn", 0);
  const puts = (node, count) => range(0, count).map((at) => put(`${node}-${at}`, "v"));
  const gets = Array(20).fill({ op: "get", key: "absent" });
  for (const [node, operations] of Object.entries({ 2: puts(2, 40), 3: [...puts(3, 30), ...gets] })) {
    await page.goto(dev.dashboard(Number(node)));
    await ui.shows("#seen", `seen by n${node}`);
    await batch({ dev, page }, "default", operations);
  }

  // n1 coordinated none of these requests. Its page measures the bucket, which must not count as load.
  await ui.open();
  await expectSize(page, "default", ["70", "", "330 B"]);
  const totals = async () => {
    const { seconds } = JSON.parse(await request({ dev, page }, "/v1/load"));
    const sum = (name) => seconds.reduce((total, second) => total + second[name], 0);
    return ["reads", "writes", "others", "failed", "refused"].map(sum);
  };
  await expect.poll(totals).toEqual([20, 70, 0, 0, 0]);

  await dev.run("dev node kill 3");
  await page.reload();
  // The charts show the puts, although nothing was written while this page was open.
  const extent = (chart, side) =>
    page.locator(chart).evaluate((it, side) => it.querySelector(".line.o1")?.getBBox()[side] ?? 0, side);
  await expect.poll(() => extent("#c-rate", "height")).toBeGreaterThan(0);
  await expect.poll(() => extent("#c-latency", "width")).toBeGreaterThan(0);
  expect(await totals()).toEqual([20, 70, 0, 0, 0]);
  await ui.shows("#by-node [data-node=n3]", "no report");
  await ui.shows("#load-gaps", "its requests are missing");
});

test("bucket browser shows sizes, keys, items and siblings", async ({ dev, page, ui }) => {
  await dev.start();
  await dev.run("bucket create orders --sorted");
  await ui.open();
  await expectSize(page, "default", ["0", "", "0 B"]);
  await expectSize(page, "orders", ["0", "0", "0 B"]);
  const keys = range(100, 220).map((at) => put(`k${at}`, "v"));
  const items = range(10, 40).map((at) => put("ann", "pen", `${at}`));
  await batch({ dev, page }, "default", keys);
  await dev.run("delete default k100");
  await batch({ dev, page }, "orders", items);
  await batch({ dev, page }, "orders", [put("bob", "tea", "10"), put("ann", "ink", "39")]);

  // The page reads all 31 items, one of which has a sibling, but only a sample of the 119 keys.
  await page.locator("#measure").click();
  await expectSize(page, "orders", ["2", "31", "251 B"]);
  await expectSize(page, "default", ["119", "", "≈ 600 B"]);

  await ui.click("#buckets", "default");
  await ui.shows("#keys", "50 so far");
  await ui.click("#keys", "More");
  await ui.click("#keys", "More");
  await ui.shows("#keys", "119 in all");
  await page.locator("#prefix").focus();
  await ui.submit("k10");
  await expect.poll(() => page.locator("#keys").innerText()).toMatch(/\b9 in all/);
  await page.keyboard.insertText("0");
  await ui.click("#look", "Open");
  await ui.shows("#value", "There is no value");

  await ui.click("#buckets", "orders");
  await ui.shows("#keys", "2 in all");
  await ui.click("#keys", "ann");
  await ui.shows("#items", "25 so far");
  expect(await page.locator("#items").innerText()).not.toContain("39");
  await ui.click("#items", "Last on top");
  await ui.click("#items", /^39\s*2 siblings/);
  await ui.shows("#value", "2 siblings, written concurrently");
  expect((await page.locator("#value pre").allTextContents()).sort()).toEqual(["ink", "pen"]);
  await ui.click("#value", "Where is it?");
  await ui.shows("#path", "2 siblings");

  await dev.run("bucket create users --mode document");
  const line = String.raw`{"key":"eve","siblings":[{"value":"{\"n\":1}"}],"conflicts":{"/n":[[1.10,1e999]]}}`;
  const importing = dev.exec(QUORATE, ["import", "users", "-"]);
  importing.child.stdin.end(line);
  await importing;
  await ui.click("#buckets", "users");
  await ui.click("#keys", "eve");
  await ui.shows("#value", "[1.10,1e999]");
});

test("hostile keys and values are escaped and fit a phone screen", async ({ dev, page, ui }) => {
  await dev.start();
  await page.setViewportSize({ width: 360, height: 740 });
  await ui.open();
  await batch({ dev, page }, "default", [
    put(HOSTILE, HOSTILE),
    put("a\u{202e}b\n", "gnp\u{202e}.exe\nline"),
    put("..", "dots"),
    put("W".repeat(4_000), "W".repeat(20_000)),
    { op: "put", key_base64: "/wBr", value_base64: "AP88Yj4=" },
  ]);
  const html = { method: "PUT", headers: { "Content-Type": "text/html" }, body: HOSTILE };
  await request({ dev, page }, "/kv/default/page", html);

  await page.goto(dev.dashboard(2, await dev.createToken("--role read")));
  await ui.shows("#seen", "seen by n2");
  await expectSize(page, "default", ["6", "", "24 KiB"]);
  await ui.click("#buckets", "default");
  for (const [key, value] of [
    [HOSTILE, HOSTILE],
    ["a\\u{202e}b\\u{a}", "gnp\\u{202e}.exe\nline"],
    ["..", "dots"],
    ["page", "text/html"],
    ["\\xff\\x00k", "00 ff 3c 62 3e"],
    ["WWW", "Only the first 16\u{202f}000 characters are shown."],
  ]) {
    await ui.click("#keys", key);
    await ui.shows("#value", value);
    await ui.click("#value", "Where is it?");
    await ui.shows("#path", key);
    expect(await ui.scrollsSideways(), key).toBe(false);
  }
  expect(await page.evaluate(() => [window.hacked, innerWidth])).toEqual([undefined, 360]);
  expect(await page.locator("body img, body script").count()).toBe(0);
});

test("scoped token shows the cluster but only permitted buckets", async ({ dev, page, ui }) => {
  await dev.start("--nodes", "1");
  await dev.run("bucket create shop");
  await dev.run("bucket create secret");
  await dev.run("access grant ann --read shop");
  await page.goto(dev.dashboard(1, await dev.createToken("--role read --scoped --name ann")));
  await expect(page.locator("#bucket")).toHaveValue("shop");
  await ui.shows("body", "No ring change is in progress");
  expect(await page.locator("body").textContent()).not.toContain("secret");
});
