// Runs Keyv's own tests on a node, by way of @keyv/redis.
import * as test from "vitest";
import suite, { keyvIteratorTests } from "@keyv/test-suite";
import Keyv from "keyv";
import KeyvRedis from "@keyv/redis";

// The tests that a call "returns a Promise" do not await it. Each test has its own connection, so their
// write could take effect in the middle of a later test, which uses the same key.
const writes = [];
test.afterEach(() => Promise.allSettled(writes.splice(0)));

class AwaitedKeyv extends Keyv {
  set(...args) {
    writes.push(super.set(...args));
    return writes.at(-1);
  }

  delete(...args) {
    writes.push(super.delete(...args));
    return writes.at(-1);
  }
}

const store = () => new KeyvRedis(process.env.CLUSTER_REDIS_URL);
suite(test, AwaitedKeyv, store);
keyvIteratorTests(test, AwaitedKeyv, store);
