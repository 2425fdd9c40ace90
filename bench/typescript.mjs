// Makes calls for some seconds with several callers that share one client, and prints the totals as JSON.
import { Etcd3 } from "etcd3";
import { Client } from "kvcore";
import { createClient } from "redis";

const { library, url, method, keys, value, callers, seconds } = JSON.parse(process.argv[2]);

const libraries = {
  kvcore() {
    const client = new Client(url);
    const text = JSON.parse(value);
    return { get: (key) => client.get(key), put: (key) => client.put(key, text) };
  },
  etcd3() {
    const client = new Etcd3({ hosts: url });
    return { get: (key) => client.get(key).buffer(), put: (key) => client.put(key).value(value).exec() };
  },
  async redis() {
    const client = await createClient({ url }).connect();
    return { get: (key) => client.get(key), put: (key) => client.set(key, value) };
  },
};
const call = (await libraries[library]())[method];

async function run(seconds) {
  const [startedAt, cpuBefore] = [performance.now(), process.cpuUsage()];
  let calls = 0;
  let succeeded = 0;
  async function work() {
    while (performance.now() - startedAt < 1000 * seconds) {
      if (await call(keys[calls++ % keys.length]).catch(() => undefined)) succeeded++;
    }
  }
  await Promise.all(Array.from({ length: callers }, work));

  const { user, system } = process.cpuUsage(cpuBefore);
  return { calls, succeeded, seconds: (performance.now() - startedAt) / 1000, cpu_s: (user + system) / 1e6 };
}

await run(2 * seconds); // lets Node.js optimise the code
console.log(JSON.stringify(await run(seconds)));
process.exit();
