// The JavaScript client in a browser. The test is here so that building the client needs no Playwright.

import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import { expect } from "@playwright/test";
import { test } from "./fixtures.js";

const server = createServer(({ url }, response) => {
  const isScript = url.endsWith(".js");
  response.setHeader("content-type", isScript ? "text/javascript" : "text/html");
  response.end(isScript ? readFileSync(new URL(`../../../client/js/dist${url}`, import.meta.url)) : "");
});
test.beforeAll(() => once(server.listen(0, "127.0.0.1"), "listening"));
test.afterAll(() => server.close().closeAllConnections());

test("JavaScript client works cross-origin in Chromium", async ({ dev, page }) => {
  await dev.start("--http-origins", "*");
  await dev.run("bucket create strong --mode strong");
  await page.goto(`http://127.0.0.1:${server.address().port}`);
  const useClient = async ([urls, token]) => {
    const { Client } = await import("/index.js");
    const db = new Client(urls, { token, timeout: 60_000 });
    await db.putMany("strong", Object.entries({ "..": "café", binary: new Uint8Array([255, 0]) }));
    const work = () => db.update("strong", "..", (values) => values + "!");
    await db.withLock("strong", "page", work, { lease: 600_000 });
    const [text, binary] = await db.getMany("strong", ["..", "binary"]);
    const error = await db.put("strong", "..", "v", { ifAbsent: true }).catch((error) => error);
    return [text.values, ...binary.values[0], error.code].join(" ");
  };
  expect(await page.evaluate(useClient, [[1, 2, 3].map(dev.url), dev.token])).toBe("café! 255 0 conflict");
});
