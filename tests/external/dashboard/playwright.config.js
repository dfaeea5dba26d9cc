// Browser tests against real clusters. `QUORATE` names the binary, and Chromium must be on the PATH.

import { execSync } from "node:child_process";

/** The limit for any one wait. It only ends a test that hangs, so it allows for a heavily loaded machine. */
const WAIT_MAX = 180_000;
const BROWSERS = ["chromium", "chromium-browser", "google-chrome", "google-chrome-stable"];
const findBrowser = BROWSERS.map((name) => `command -v ${name}`).join(" || ");

export default {
  projects: [
    { name: "dashboard", testMatch: /(cluster|data)\.spec\.js/ },
    { name: "proxies", testMatch: "proxies.spec.js" },
    { name: "js", testMatch: "client.spec.js" },
  ],
  fullyParallel: true,
  workers: 2,
  forbidOnly: true,
  reporter: "list",
  timeout: 5 * WAIT_MAX,
  expect: { timeout: WAIT_MAX, toPass: { timeout: WAIT_MAX } },
  use: {
    actionTimeout: WAIT_MAX,
    viewport: { width: 1280, height: 900 },
    launchOptions: {
      executablePath: execSync(findBrowser, { encoding: "utf8" }).trim(),
      args: ["--disable-gpu", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"],
    },
  },
};
