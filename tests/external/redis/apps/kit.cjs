// Helpers for the Node.js applications.
const { deepStrictEqual } = require("node:assert");
const { once } = require("node:events");
const { inspect } = require("node:util");

exports.url = process.env.REDIS_URL;
exports.name = process.env.NAME;
exports.sleep = require("node:timers/promises").setTimeout;

exports.check = (what, found, expected) =>
  deepStrictEqual(found, expected, `${what}: ${inspect(found)}, not ${inspect(expected)}`);

/** Pauses until standard input closes, so that the test can kill a node. */
exports.midway = () => {
  console.log("midway");
  return once(process.stdin.resume(), "end");
};

/** Starts a server on a free port. Returns its address. */
exports.serve = async (server) => {
  const open = server.listen(0, "127.0.0.1");
  await once(open, "listening");
  return `http://127.0.0.1:${open.address().port}`;
};

exports.main = (run) => {
  process.exitCode = 1; // Fail if Node.js exits early because a promise can never settle.
  run().then(
    () => process.exit(0),
    (error) => {
      console.error(String(error));
      process.exit(1);
    },
  );
};
