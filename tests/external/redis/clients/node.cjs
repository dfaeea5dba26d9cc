// The trials of clients.py with ioredis and node-redis, from version 4 on.
const assert = require("node:assert/strict");
const { setTimeout: sleep } = require("node:timers/promises");

const [libraryName, mode, trial] = process.argv.slice(2);
const library = require(libraryName);
const { REDIS_URL: url, NAME: name } = process.env;
const { hostname: host, port, password } = new URL(url);
const nodes = [0, 1, 2].map((number) => ({ host, port: Number(port) + number }));
const keys = Array.from({ length: 500 }, (_, number) => `${name}:${number}`);
const log = (error) => console.error(String(error));

// The plain clients reconnect every 5 ms, so that they reach a node that is still starting.
const ioredis = {
  plain: () => new library(url, { enableReadyCheck: false, retryStrategy: () => 5 }),
  cluster: () => new library.Cluster([nodes[0]], { redisOptions: { password } }),
  sentinel: () => new library({ sentinels: nodes, name: "quorate", password, sentinelPassword: password }),
  send: async (client, fill) => (await fill(client.pipeline()).exec()).map(([error, reply]) => error ?? reply),
  scan: (client, match) => client.scanStream({ match, count: 100 }),
};
const nodeRedis = {
  plain: () => library.createClient({ url, socket: { reconnectStrategy: () => 5 } }),
  cluster: () => library.createCluster({ rootNodes: [{ url }], defaults: { password } }),
  sentinel: () =>
    library.createSentinel({
      name: "quorate",
      sentinelRootNodes: nodes,
      nodeClientOptions: { password },
      sentinelClientOptions: { password },
    }),
  send: (client, fill) => fill(client.multi()).execAsPipeline(),
  scan: (client, MATCH) => client.scanIterator({ MATCH, COUNT: 100 }),
};
const calls = libraryName.startsWith("ioredis") ? ioredis : nodeRedis;

const trials = {
  async count(client) {
    for (let responses = 0; ; ) {
      try {
        await client.incr(keys[responses % 12]);
        responses += 1;
        console.log(String(Date.now()));
      } catch (error) {
        log(error);
      }
      await sleep(30);
    }
  },
  async pipeline(client) {
    const text = (key) => key.padEnd(40_000);
    const fill = (commands) => keys.reduce((all, key) => all.set(key, "1").echo(text(key)), commands);
    const expected = keys.flatMap((key) => ["OK", text(key)]);
    assert.deepEqual(await calls.send(client, fill), expected, "wrong responses");
  },
  async scan(client) {
    const steps = [];
    for await (const step of calls.scan(client, `${name}:*`)) steps.push(step);
    const found = new Set(steps.flat());
    assert.deepEqual(found, new Set(keys), `found ${found.size} keys`);
  },
};

async function main() {
  const client = calls[mode]().on("error", log);
  if (calls === nodeRedis) await client.connect();
  await trials[trial](client);
}

process.exitCode = 1; // Fail if Node.js exits early because a promise can never settle.
main().then(
  () => process.exit(0),
  (error) => {
    log(error);
    process.exit(1);
  },
);
