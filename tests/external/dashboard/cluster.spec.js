// The dashboard's view of the cluster: nodes, the ring, tokens, and the busiest keys.

import { cpSync, readFileSync, rmSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { expect } from "@playwright/test";
import { test } from "./fixtures.js";

test("dashboard shows node failures and restarts", async ({ dev, page, ui }) => {
  await dev.start();
  await ui.open();
  expect(await page.evaluate(() => location.hash), "the token is removed from the URL").toBe("");
  await ui.counts("#ring .arc", 3 * 256);
  await ui.counts("#ring .arc.down", 0);
  const notices = page.locator("#notices");

  await dev.run("dev node kill 3");
  await ui.summary("2 of 3 nodes up");
  await ui.counts("#ring .arc.down", 256);
  await ui.shows("#nodes .node.down", "n3");
  await ui.shows("#events", "n3 is down");
  await ui.shows("#notices", "n3 is down");
  await ui.shows("#notices", "quorate ring stage remove n3");
  await ui.shows("#notices", "All keys are still served");
  expect(await notices.innerText()).not.toContain("replace");
  await expect(page).toHaveTitle(/^2\/3 up/);

  await dev.run("dev node kill 2");
  await ui.shows("#notices", "n2 is down");
  await ui.shows("#notices", "fail in bucket default: reads, writes");
  await ui.shows("#notices", "may be a network partition");
  expect(await notices.innerText()).not.toContain("--dead");
  expect(await page.locator("#sync").innerText()).not.toContain("never");
  await expect(page.locator("#nodes .node").last()).toBeInViewport();
  expect(await notices.innerText()).not.toContain("served");

  await dev.run("dev node start 2");
  await dev.run("dev node start 3");
  await ui.summary("All 3 nodes up");
  await expect(notices).toHaveText("");

  // When the node that serves the page stops, the page says so and keeps showing the last known state.
  await dev.run("dev node kill 1");
  await ui.summary("n1 is not responding");
  await ui.shows("#notices", "Showing data from");
  await ui.counts("#nodes .node", 3);
  await dev.run("dev node start 1");
  await ui.summary("All 3 nodes up");
});

test("node keeps its colour when the membership changes", async ({ dev, page, ui }) => {
  await dev.start();
  await ui.open();
  const n3 = page.locator("#nodes .node", { hasText: "n3" });
  const colour = new RegExp((await n3.getAttribute("class")).match(/o\d+/)[0]);
  await dev.run("ring stage leave n2");
  await dev.run("ring commit", (await dev.json("ring plan")).digest);
  await dev.run("ring wait");
  await ui.counts("#nodes .node", 2);
  await expect(n3).toHaveClass(colour);
  await page.goto(dev.dashboard(3));
  await expect(n3).toHaveClass(colour);
});

test("quarantine notice shows the salvage command", async ({ dev, ui }) => {
  await dev.start();
  await dev.run("put default k first");
  // From epoch 2 on, the ring records the ids of the data directories.
  await expect(async () => expect((await dev.json("ring show")).epoch).toBeGreaterThan(1)).toPass();
  await dev.run("cluster wait-converged --timeout 2m");
  const [data, saved] = ["node3/data", "saved"].map(dev.path);
  // The running node may delete a file during the copy.
  await expect(() => cpSync(data, saved, { recursive: true })).toPass();
  await dev.run("put default k second --context", (await dev.json("get default k")).context);
  await sleep(5_000); // The cluster recognises a stale copy only if it is more than four seconds old.
  await dev.run("dev node kill 3");
  rmSync(data, { recursive: true });
  cpSync(saved, data, { recursive: true });
  await dev.run("dev node start 3");
  await ui.open();
  await ui.shows("#nodes", "1 record in quarantine");
  await ui.shows("#notices", "quorate salvage n3");
});

test("key lookup works by keyboard, with screen readers and on phones", async ({ dev, page, ui }) => {
  await dev.start();
  for (const value of ["one", "another"]) await dev.run("put default", "a/b c", value);
  await ui.open();
  await page.keyboard.press("/");
  await ui.submit("a/b c");
  await ui.counts("#path .stop", 3);
  const { token, replicas } = await dev.json("ring show --key default", "a/b c");
  await ui.shows("#path", token);
  await ui.shows("#path", "2 siblings");
  const stops = page.locator("#path .stop h3");
  expect(await stops.evaluateAll((all) => all.map((it) => it.childNodes[1].textContent))).toEqual(replicas);
  await ui.counts("#ring circle.token", 1);

  // A key that does not exist still has a position on the ring.
  await page.locator("#key").selectText();
  await ui.submit("nobody");
  await ui.shows("#path", "No replica has this key");

  const ring = page.locator("#ring");
  await ring.press("End");
  await expect(ring).toHaveAttribute("aria-valuetext", /^partition 255 of 256: n/);
  await ring.press("ArrowRight");
  await expect(ring).toHaveAttribute("aria-valuetext", /^partition 0 of 256: n/);
  for (const role of ["button", "textbox", "combobox", "slider", "img", "meter", "log"])
    expect(await page.getByRole(role, { name: /^$/ }).count(), `unnamed ${role}`).toBe(0);

  await page.setViewportSize({ width: 400, height: 800 });
  await expect.poll(ui.scrollsSideways).toBe(false);
});

test("token prompt explains why a token is rejected", async ({ dev, page, ui }) => {
  await dev.start();
  await page.goto(dev.url(2));
  await expect(page.locator("#ask-token")).toBeVisible();
  await expect(page.locator("#token-why")).toBeEmpty();
  await expect(page.locator("#main")).toBeHidden();
  await ui.submit(await dev.createToken("--role read --expires 1ms"));
  await ui.shows("#token-why", "expired");
  await ui.submit("quorate1.nonsense");
  await ui.shows("#token-why", "not valid for this cluster");
  await ui.submit(await dev.createToken("--role read"));
  await ui.summary("All 3 nodes up");
  await expect(page.locator("#sync")).not.toBeEmpty();
  await expect(page.locator("#ask-token")).toBeHidden();
});

test("ring change is shown from staging to completion", async ({ dev, page, ui }) => {
  await dev.start();
  await ui.open();
  await dev.run("dev add --dir quorate-dev");
  await ui.shows("#notices", "ring stage join n4");
  await dev.run("ring stage join n4");
  const { digest } = await dev.json("ring plan");
  await ui.shows("#change", `quorate ring commit ${digest}`);
  await ui.shows("#change", "n4");
  await ui.shows("#change", "– → 1");
  await ui.shows("#change", "receives");
  await dev.run("ring commit", digest);
  await dev.run("ring wait");
  await ui.shows("#events", "is moving");
  await expect(page.locator("#ring .arc[data-node=n4]")).not.toHaveCount(0);
  await ui.shows("#change", "Nothing is staged");
  await ui.shows("#facts", "stable");
  await ui.counts("#ring .moving", 0);
});

test("slow and large keys are escaped and shown only to admins", async ({ dev, page, ui }) => {
  await dev.start();
  await dev.run("dev node kill 3");
  await expect(dev.through(1, "get default lost --pr 3 --timeout 2s")).rejects.toThrow();
  await page.goto(dev.dashboard(1));
  await ui.shows("#slow", "lost");
  await ui.shows("#activity-note", "No response from n3");
  await expect(() => dev.run("put default", "<img src=x>\u{202e}", "larger")).toPass();
  await ui.shows("#top-largest", "<img src=x>\\u{202e}");
  await expect(page.locator("main h2").first()).toHaveId("h-nodes");

  await page.goto(dev.dashboard(2, await dev.createToken("--role read")));
  await ui.shows("#activity-note", "the role admin");
  await ui.summary("2 of 3 nodes up");
});

test("100-node cluster is shown in summarised form", async ({ dev, page, ui }) => {
  await dev.start();
  await ui.open();
  await page.evaluate(`(() => { ${readFileSync(new URL("large-cluster.js", import.meta.url))} })()`);
  await ui.summary("90 of 100 nodes up");
  await ui.counts("#sync tbody tr", 9);
  await ui.shows("#notices", '10 nodes with "node down": n10, n20');
  await ui.counts("#notices li", 1);
  await ui.counts("#nodes .node", 100);
  await ui.counts("#by-node li", 8);
  await ui.counts("#hints tbody tr", 9);
  expect((await page.locator("#nodes").boundingBox()).height).toBeLessThan(600);
});
