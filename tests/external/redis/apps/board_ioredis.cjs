// A leaderboard and counters with nothing but ioredis, from four connections.
const Redis = require("ioredis");
const { url, name, check, midway, main } = require("./kit.cjs");

main(async () => {
  const play = async () => {
    const redis = new Redis(url);
    for (let player = 1; player <= 25; player++) {
      await redis.pipeline().zincrby(`${name}:board`, player, `p${player}`).incr(`${name}:games`).exec();
    }
  };
  await Promise.all([play(), play()]);
  await midway();
  await Promise.all([play(), play()]);
  const redis = new Redis(url);
  const top = await redis.zrevrange(`${name}:board`, 0, 1, "WITHSCORES");
  check("the best two", top.flat().map(String), ["p25", "100", "p24", "96"]);
  check("a rank", await redis.zrevrank(`${name}:board`, "p1"), 24);
  check("games", await redis.get(`${name}:games`), "100");
});
