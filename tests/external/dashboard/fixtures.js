// Gives each test its own `quorate dev` cluster, and fails a dashboard test if its page logs an error.

import { execFile } from "node:child_process";
import { createSocket } from "node:dgram";
import { once } from "node:events";
import { existsSync, mkdtempSync, readFileSync, rmSync } from "node:fs";
import { connect } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { promisify } from "node:util";
import { test as base, expect } from "@playwright/test";

export const QUORATE = process.env.QUORATE ?? "quorate";
export const range = (from, to) => Array.from({ length: to - from }, (_, at) => from + at);
const succeeds = (promise) => promise.then(() => true).catch(() => false);

export function isListening(port) {
  const socket = connect(port, "127.0.0.1");
  return succeeds(once(socket, "connect")).finally(() => socket.destroy());
}

/** Reserves a block of 20 ports by binding its last UDP port, as tests/process/harness/ports.rs does. */
async function reservePorts() {
  for (let first = 11_000; first < 31_000; first += 20) {
    const reservation = createSocket("udp4");
    if (await succeeds(once(reservation.bind(first + 19, "127.0.0.1"), "listening"))) {
      const httpAndRedis = range(first, first + 10).flatMap((quic) => [quic + 10, quic - 1_000]);
      if (!(await Promise.all(httpAndRedis.map(isListening))).includes(true)) return { first, reservation };
    }
    reservation.close();
  }
  throw new Error("no block of ports is free");
}

/** A cluster in a temporary directory. Its nodes are numbered from 1. */
class DevCluster {
  dir = mkdtempSync(join(tmpdir(), "quorate-browser-"));

  constructor(firstPort) {
    this.firstPort = firstPort;
  }

  httpPort = (node) => this.firstPort + 9 + node;
  url = (node) => `http://127.0.0.1:${this.httpPort(node)}`;
  path = (name) => join(this.dir, "quorate-dev", name);
  dashboard = (node, token = this.token) => `${this.url(node)}/#token=${token}`;

  async start(...flags) {
    await this.run(`dev --detach --base-port ${this.firstPort} --base-http ${this.httpPort(1)}`, ...flags);
    this.token = readFileSync(this.path("http.token"), "utf8").trim();
  }

  /** Runs any program in the cluster's directory, without the user's profile. Rejects if it fails. */
  exec(program, args) {
    const isolated = { XDG_STATE_HOME: this.dir, XDG_CONFIG_HOME: this.dir, QUORATE_PROFILE: undefined };
    return promisify(execFile)(program, args, { cwd: this.dir, env: { ...process.env, ...isolated } });
  }

  /** Runs `quorate` with the words of `line` followed by `more`, and returns its output. */
  async run(line, ...more) {
    return (await this.exec(QUORATE, [...line.split(" "), ...more])).stdout;
  }

  async json(line, ...more) {
    return JSON.parse(await this.run(`--output json ${line}`, ...more));
  }

  /** Runs a command that sends all its requests to one node. */
  through(node, line) {
    return this.run(`--pin --node 127.0.0.1:${this.firstPort + node - 1} ${line}`);
  }

  async createToken(flags) {
    return (await this.json(`tls token --ca quorate-dev/ca ${flags}`)).token;
  }

  printLogs() {
    const logs = range(1, 11).map((node) => this.path(`node${node}/node.log`));
    for (const log of logs.filter(existsSync))
      console.error([`--- ${log}`, ...readFileSync(log, "utf8").split("\n").slice(-15)].join("\n"));
  }
}

export const test = base.extend({
  dev: async ({}, use, { errors }) => {
    const { first, reservation } = await reservePorts();
    const dev = new DevCluster(first);
    await use(dev);
    if (errors.length > 0) dev.printLogs();
    if (existsSync(dev.path("client.toml"))) await dev.run("dev stop");
    rmSync(dev.dir, { recursive: true, maxRetries: 5 });
    reservation.close();
  },

  /** Uncaught exceptions and policy violations. Network errors are expected, because tests kill nodes. */
  pageErrors: async ({ page }, use) => {
    const errors = [];
    page.on("pageerror", (error) => errors.push(error.stack));
    page.on("console", (message) => {
      const text = message.text();
      if (message.type() === "error" && !text.startsWith("Failed to load resource")) errors.push(text);
    });
    await use(errors);
  },

  /** Shorthands for the dashboard. A test that uses them fails if its page has any error. */
  ui: async ({ page, dev, pageErrors }, use) => {
    const shows = (selector, text) =>
      expect.poll(() => page.locator(selector).first().innerText()).toContain(text);
    const summary = (text) => expect(page.locator("#summary")).toHaveText(text);
    await use({
      shows,
      summary,
      counts: (selector, count) => expect(page.locator(selector)).toHaveCount(count),
      click: (selector, label) => page.locator(`${selector} button`, { hasText: label }).first().click(),
      async open(url = dev.dashboard(1)) {
        await page.goto(url);
        await summary("All 3 nodes up");
      },
      /** Types into the focused element, and presses Enter. */
      async submit(text) {
        await page.keyboard.insertText(text);
        await page.keyboard.press("Enter");
      },
      scrollsSideways: () => page.locator("html").evaluate((root) => root.scrollWidth > root.clientWidth),
    });
    expect(pageErrors).toEqual([]);
  },
});
