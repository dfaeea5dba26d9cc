// Runs Keyv's own tests on a node, by way of @keyv/redis.
import * as test from "vitest";
import suite, { keyvIteratorTests } from "@keyv/test-suite";
import Keyv from "keyv";
import KeyvRedis from "@keyv/redis";

const store = () => new KeyvRedis(process.env.CLUSTER_REDIS_URL);
suite(test, Keyv, store);
keyvIteratorTests(test, Keyv, store);
