// Uses libraries for Node.js from concurrent callers, and prints what they counted. The argument is a Redis URL.
const IORedis = require("ioredis");
const { createClient } = require("redis");
const Redlock = require("redlock");
const { RateLimiterRedis } = require("rate-limiter-flexible");
const { RedisStore } = require("rate-limit-redis");

const CALLERS = 4, CALLS = 10, LIMIT = 25;

async function use(url, caller) {
  const io = new IORedis(url), node = await createClient({ url }).connect();
  const redlock = new Redlock([io], { retryCount: -1, retryDelay: 5, retryJitter: 5 });
  const client = caller % 2 ? { storeClient: io } : { storeClient: node, useRedisPackage: true };
  const limiter = new RateLimiterRedis({ ...client, points: LIMIT, duration: 1000 });
  const store = new RedisStore({ sendCommand: (...words) => node.sendCommand(words) });
  await store.init({ windowMs: 1e6 });
  const counts = { admitted: 0, hits: [] };
  for (let call = 0; call < CALLS; call++) {
    const lock = await redlock.lock("lock", 1e5);
    await io.set("locked", Number(await io.get("locked")) + 1);
    await (await lock.extend(1e5)).unlock();
    counts.admitted += await limiter.consume("user").then(() => 1, (refusal) => {
      if (refusal instanceof Error) throw refusal;
      return 0;
    });
    counts.hits.push((await store.increment("user")).totalHits);
  }
  await Promise.all([io.quit(), node.quit()]);
  return counts;
}

Promise.all(Array.from({ length: CALLERS }, (_, caller) => use(process.argv[2], caller))).then((counts) => {
  const admitted = counts.reduce((sum, each) => sum + each.admitted, 0);
  console.log(JSON.stringify({ admitted, hits: counts.flatMap((each) => each.hits) }));
});
