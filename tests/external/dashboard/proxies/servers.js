// Runs nginx and HAProxy in front of a cluster, configured as the documentation recommends.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { expect } from "@playwright/test";
import { isListening } from "../fixtures.js";

const GUIDE = new URL("../../../../node/docs/http.md", import.meta.url);

/** Returns the guide's configuration for a proxy, with the addresses of this test. */
function documented(program, dev, port) {
  const [, block] = readFileSync(GUIDE, "utf8").match(new RegExp("```" + program + "([^]*?)```"));
  return block
    .replace(/(listen|bind) :?8080/g, `$1 127.0.0.1:${port}`)
    .replace(/10\.0\.0\.(\d):8400/g, (_, node) => `127.0.0.1:${dev.httpPort(Number(node))}`);
}

/** Starts a proxy, waits until it listens, and returns a function that stops it. */
async function start(dev, port, command, configuration) {
  const [program, ...args] = command.split(" ");
  writeFileSync(join(dev.dir, `${program}.conf`), configuration);
  const child = spawn(program, [...args, `${program}.conf`], { cwd: dev.dir, stdio: "inherit" });
  const exited = once(child, "exit");
  await expect.poll(() => child.exitCode !== null || isListening(port)).toBe(true);
  expect(child.exitCode, `the exit code of ${program}`).toBeNull();
  return async () => {
    child.kill("SIGKILL");
    await exited;
  };
}

/** Compression is on for every response, because it weakens entity tags and may delay events. */
export function nginx(dev, port, moreServers) {
  const configuration = `daemon off; master_process off; pid pid; events {} http {
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
    access_log requests; gzip on; gzip_types *; gzip_min_length 1;
    ${moreServers} ${documented("nginx", dev, port)} }`;
  return start(dev, port, "nginx -p . -e stderr -c", configuration);
}

/** The defaults are those of Debian's `haproxy.cfg`. */
export function haproxy(dev, port) {
  const defaults = "defaults\n mode http\n timeout connect 5s\n timeout client 50s\n timeout server 50s\n";
  return start(dev, port, "haproxy -db -n 256 -f", defaults + documented("haproxy", dev, port));
}

export const nginxAccessLog = (dev) => readFileSync(join(dev.dir, "requests"), "utf8");
