// Reads one job from each line of stdin, does it with the TypeScript client, and prints the number of keys that it got.
import { createInterface } from "node:readline";

const [module, url] = process.argv.slice(2);
const { Client } = await import(module);
const client = new Client(url);

async function countItems(items, limit) {
  let count = 0;
  for await (const _ of items) if (++count === limit) break;
  return count;
}

const methods = {
  get: async ({ keys }) => Number((await client.get(keys[0])) !== undefined),
  put: ({ keys, value }) => client.put(keys[0], value),
  increment: ({ keys }) => client.increment(keys[0]),
  transaction: ({ keys, value }) => client.transaction(keys.map((key) => ({ op: "put", key, value }))),
  list_keys: ({ prefix, count }) => countItems(client.keys(prefix), count),
  delete_prefix: ({ prefix }) => client.deletePrefix(prefix),
  export: ({ prefix, count }) => countItems(client.keys(prefix, { values: true }), count),
  import_keys: ({ keys, value }) => client.putMany(keys.map((key) => [key, value])),
  watch: ({ prefix, count, cursor }) => countItems(client.watch(prefix, { after: cursor, values: true }), count),
};

for await (const line of createInterface({ input: process.stdin })) {
  const job = JSON.parse(line);
  const keys = Array.from({ length: job.count }, (_, number) => job.prefix + number);
  const result = await methods[job.method]({ ...job, keys });
  console.log(typeof result === "number" ? result : 0);
}
