// Redlock: two clients read, pause and write under one lock.
const Redis = require("ioredis");
const Redlock = require("redlock");
const { url, name, check, sleep, midway, main } = require("./kit.cjs");

const open = (retryCount) => {
  const redlock = new Redlock([new Redis(url)], { retryCount, retryDelay: 50 });
  // Fail on errors, which Redlock would otherwise treat as a held lock and retry.
  return redlock.on("clientError", (error) => Promise.reject(error));
};
main(async () => {
  const redis = new Redis(url);
  const count = async () => {
    const redlock = open(-1);
    for (let turn = 0; turn < 5; turn++) {
      const lock = await redlock.lock(`${name}:lock`, 60_000);
      const seen = Number(await redis.get(`${name}:count`));
      await sleep(10);
      await redis.set(`${name}:count`, seen + 1);
      await lock.unlock();
    }
  };
  await Promise.all([count(), count()]);
  const held = await open(0).lock(name, 3_600_000);
  await midway();
  check("a second holder", await open(0).lock(name, 60_000).catch((error) => error.name), "LockError");
  await (await held.extend(60_000)).unlock();
  await Promise.all([count(), count()]);
  check("4 x 5 changes", await redis.get(`${name}:count`), "20");
});
