// rate-limiter-flexible: five calls an hour, over two connections.
const Redis = require("ioredis");
const { RateLimiterRedis } = require("rate-limiter-flexible");
const { url, name, check, midway, main } = require("./kit.cjs");

main(async () => {
  const open = () => new RateLimiterRedis({ storeClient: new Redis(url), points: 5, duration: 3600 });
  const limiters = [open(), open()];
  const onRejected = (why) => (why instanceof Error ? Promise.reject(why) : false);
  const passed = [];
  for (let call = 0; call < 6; call++) {
    if (call === 3) await midway();
    passed.push(await limiters[call % 2].consume(name).then(() => true, onRejected));
  }
  check("the sixth is rejected", passed, [true, true, true, true, true, false]);
});
