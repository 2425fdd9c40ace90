import { inspect } from "node:util";
import { Client, ConditionFailedError, RequestError, type Value, type Written } from "kvcore";
import { expect, expectTypeOf, test } from "vitest";
import { client, collect, newKey, STORED, url } from "./support.js";

test("a JSON value is written, read, described and deleted", async () => {
  const key = newKey();
  const { version, stored } = await client.put(
    key,
    { a: [1, null, "é😀"], b: undefined },
    { ttlSeconds: 600, ...STORED },
  );
  const value = await client.get(key, { minVersion: version });
  expect([stored, value?.version, value?.json()]).toStrictEqual([true, version, { a: [1, null, "é😀"] }]);
  expect(value!.expiresAt!.getTime()).toBeGreaterThan(Date.now());
  expect(await client.head(key)).toEqual((await client.page(key)).items[0]);
  await client.delete(key, STORED);
  expect([await client.get(key, { fromStore: true }), await client.head(key)]).toEqual([undefined, undefined]);
});

test("a client can ask what it may do", async () => {
  expect(await client.whoami()).toStrictEqual({ name: "anybody", scopes: ["read", "write", "admin"], prefixes: [""] });
});

test("bytes are stored unchanged, from any kind of buffer", async () => {
  const key = newKey();
  const all = Uint8Array.from({ length: 300_000 }, (_, index) => index);
  const cases = [
    [all, all],
    [all.buffer, all],
    [Buffer.from("ab"), [97, 98]],
    [new DataView(all.buffer, 5, 2), [5, 6]],
    [new Uint8Array(), []],
  ] as const;
  for (const [value, expected] of cases) {
    await client.put(`${key}a`, value, { mediaType: "image/png", ...STORED });
    await client.batch([{ op: "put", key: `${key}b`, value, mediaType: "image/png" }], STORED);
    for (const read of [await client.get(`${key}b`), ...(await client.getMany([`${key}a`]))]) {
      expect([read?.mediaType, Buffer.from(expected).equals(read!.bytes)]).toEqual(["image/png", true]);
    }
  }
});

test.each(["..", "a/../b", "a//b", "/", " a+b ", "%2F%", "?#&key=x;", "\\\n\t", "\uFEFF😀", "__proto__", '"value":'])(
  "the key %j arrives unchanged",
  async (key) => {
    await client.put(key, 1, STORED);
    await client.increment(key);
    expect([await client.get(key), ...(await client.getMany([key]))].map((value) => value?.json())).toEqual([2, 2]);
    expect((await client.page(key, { limit: 1 })).items[0]?.key).toBe(key);
    await client.delete(key, STORED);
    expect(await client.get(key)).toBeUndefined();
  },
);

test("JSON inside a response keeps its exact text", async () => {
  const key = newKey();
  const texts = ['{"value": {"value":"\\"},\\\\"}, "__proto__":[1.50,12345678901234567890]}', "null", '"value"', "[]"];
  for (const text of texts) {
    await client.put(key, Buffer.from(text), { mediaType: "application/json", ...STORED });
    expect((await client.getMany([key]))[0]?.text()).toBe(text);
    expect((await collect(client.keys(key, { values: true })))[0]?.value?.text()).toBe(text);
  }
  await client.put(key, JSON.parse('{"__proto__":1}'), STORED);
  expect((await client.merge(key, { at: 0 })).text()).toBe('{"__proto__":1,"at":0}');
});

test("a counter beyond 2^53 is exact, and is never rounded silently", async () => {
  const key = newKey();
  await client.put(key, 2n ** 53n, STORED);
  const value = await client.increment(key);
  expect(value.bigint()).toBe(2n ** 53n + 1n);
  expect(() => value.json()).toThrow(RangeError);
  const [sum] = await client.transaction([{ op: "increment", key, by: 2n ** 62n }]);
  expect(sum.bigint()).toBe(2n ** 62n + 2n ** 53n + 1n);
  await expect(client.increment(key, 2n ** 62n)).rejects.toMatchObject({ type: "/problems/counter-overflow" });
});

test("an increment stays within its bounds", async () => {
  const key = newKey();
  await expect(client.increment(key, -1, { minimum: 0 })).rejects.toThrow(ConditionFailedError);
  await expect(client.increment(key, 1, { maximum: 0 })).rejects.toThrow("the count is 0");
  const limit = 2n ** 62n + 1n;
  expect((await client.increment(key, limit, { minimum: limit, maximum: limit })).bigint()).toBe(limit);

  const order = client.transaction([{ op: "increment", key, maximum: limit }]);
  await expect(order).rejects.toMatchObject({ operations: [{ index: 0, key }] });
  const [refused] = await client.batch([{ op: "increment", key, by: -1, minimum: limit }]);
  expect(refused).toBeInstanceOf(ConditionFailedError);
});

test("an idempotency key belongs to its first request", async () => {
  const key = newKey();
  const options = { idempotencyKey: crypto.randomUUID() };
  await client.increment(key, 1, options);
  await expect(client.increment(key, 2, options)).rejects.toMatchObject({
    name: "RequestError",
    type: "/problems/idempotency-key-reused",
    status: 422,
    outcome: "not-applied",
  });
  expect((await client.increment(key, 1, options)).json()).toBe(1);
});

test("an invalid argument throws TypeError, and nothing is sent", async () => {
  let sent = 0;
  const loose: any = new Client(url, { fetch: async () => (sent++, new Response()) });
  const cycle: unknown[] = [];
  cycle.push(cycle);
  const values = [undefined, NaN, [Infinity], [undefined], new Map(), () => 1, "\ud800", { "\udc00": 1 }, cycle];
  const calls = [
    ...[...values, new Date(NaN), { a: Buffer.alloc(1) }, new Blob([]), Promise.resolve()].flatMap((value) => [
      () => loose.put("k", value),
      () => loose.merge("k", value),
      () =>
        loose.putMany([
          ["k", 1],
          ["k", value],
        ]),
    ]),
    ...[undefined, null, 1, "\ud800"].flatMap((key) =>
      ["get", "head", "delete", "increment", "deletePrefix"].map((method) => () => loose[method](key)),
    ),
    () => loose.getMany(["\ud800"]),
    () => loose.deleteMany("abc"),
    () => loose.putMany(["ab"]),
    () => loose.put("k", 1, 60),
    () => loose.put("k", 1, { ttl: 60 }),
    () => loose.put("k", 1, { ifMatch: null }),
    () => loose.put("k", 1, { ifMatch: "a\r\nb" }),
    () => loose.put("k", "text", { mediaType: "text/plain" }),
    () => loose.increment("k", 2 ** 53),
    () => loose.increment("k", 1, { minimum: null }),
    () => loose.increment("k", 1, { maximum: 2 ** 53 }),
    () => loose.merge("k", {}, { minimum: 0 }),
    () => loose.expire("k"),
    () => loose.expire("k", NaN),
    () => loose.batch([{ op: "put", key: "k", value: 1, if_match: "*" }]),
    () => loose.batch([{ op: "check", key: "k", ifAbsent: true }]),
    () => loose.transaction([{ op: "constructor", key: "k" }]),
    () => loose.watch("k", { after: null }).next(),
  ];
  for (const call of calls) await expect(call(), String(call)).rejects.toThrow(TypeError);
  expect(sent).toBe(0);
});

test("conditions protect a write", async () => {
  const key = newKey();
  const { version } = await client.put(key, 1, { ifAbsent: true });
  const failure = { name: "ConditionFailedError", version, outcome: "not-applied" };
  await expect(client.put(key, 2, { ifAbsent: true })).rejects.toMatchObject(failure);
  await client.increment(key, 1, { ifMatch: version });
  await expect(client.delete(key, { ifMatch: version })).rejects.toThrow(ConditionFailedError);
  await expect(client.delete(key, { ifMatch: "" })).rejects.toThrow(RequestError);
  await client.delete(key, { ifMatch: "*" });
});

test("expire sets and removes the expiry", async () => {
  const key = newKey();
  await expect(client.expire(key, 600)).rejects.toMatchObject({ type: "/problems/key-not-found", status: 404 });
  await client.put(key, Buffer.from("a"), STORED);
  expect((await client.expire(key, 600)).expiresAt).toBeInstanceOf(Date);
  expect((await client.expire(key, null)).expiresAt).toBeUndefined();
});

test("each operation of a batch has its own result, and those of one key run in order", async () => {
  const key = newKey();
  const results = await client.batch(
    [
      { op: "get", key },
      { op: "put", key, value: 1 },
      { op: "put", key, value: 9, ifAbsent: true },
      { op: "increment", key, by: 2 },
    ],
    STORED,
  );
  expect(results).toMatchObject([undefined, { stored: true }, expect.any(ConditionFailedError), {}]);
  expect((results[3] as Value).json()).toBe(3);
  await expect(
    client.putMany([
      [key, 4],
      ["", 5],
    ]),
  ).rejects.toMatchObject({ type: "/problems/invalid-key", outcome: "unknown" });
  expect([await client.batch([]), await client.transaction([])]).toEqual([[], []]);
});

test("a transaction does all or nothing", async () => {
  const key = newKey();
  const run = () =>
    client.transaction([
      { op: "increment", key: `${key}count` },
      { op: "check", key, ifAbsent: true },
      { op: "put", key, value: null },
      { op: "check", key, value: null },
    ]);
  const results = await run();
  expectTypeOf(results).toEqualTypeOf<[Value, undefined, Written, undefined]>();
  await expect(run()).rejects.toMatchObject({ operations: [{ index: 1, key, version: results[2].version }] });
  expect((await client.get(`${key}count`))?.json()).toBe(1);
});

test("more keys than fit into a request are written, read, listed and deleted", async () => {
  const prefix = newKey();
  const keys = Array.from({ length: 2100 }, (_, index) => `${prefix}${index % 2}/${index}`).sort();
  await client.putMany(new Map(keys.map((key) => [key, key])), STORED);
  expect((await client.getMany(keys)).map((value) => value?.json())).toEqual(keys);
  expect((await collect(client.keys(prefix))).map(({ key }) => key)).toEqual(keys);
  const range = await collect(client.keys(prefix, { start: keys[1], end: keys[3], reverse: true }));
  expect(range.map(({ key }) => key)).toEqual([keys[2], keys[1]]);
  expect((await client.page(prefix, { delimiter: "/" })).prefixes).toEqual([`${prefix}0/`, `${prefix}1/`]);
  await client.deleteMany(keys.slice(0, 100), STORED);
  const { deleted, deletionId } = await client.deletePrefix(prefix);
  expect(deleted).toBe(2000);
  const deletion = { id: deletionId, prefix, own: true, keys: 2000, complete: true };
  expect((await client.deletions().next()).value).toMatchObject(deletion);
  await client.put(keys[100], "later", STORED);
  const counts = { restored: 1999, skipped: 1, refused: 0, skippedKeys: [{ key: keys[100], reason: "changed" }] };
  expect(await client.undo(deletionId!, { dryRun: true })).toMatchObject(counts);
  expect(await client.undo(deletionId!)).toMatchObject(counts);
  expect(await client.deletePrefix(prefix, { undo: false, ...STORED })).toEqual({ deleted: 2000 });
});

test("versions are listed, read, reverted and erased", async () => {
  const own = new Client(process.env.KVCORE_LIMITED_URL!, { token: process.env.KVCORE_TOKEN });
  const key = `config/${newKey()}`;
  const first = await own.put(key, 1);
  const deleted = await own.delete(key);
  expect(await own.history(key)).toMatchObject({
    enabled: true,
    versions: [
      { version: deleted.version, author: "app", deleted: true },
      { version: first.version, sizeBytes: 1, time: expect.any(Date) },
    ],
  });
  expect(await own.getVersion(key, deleted.version)).toBeUndefined();
  expect((await own.getVersion(key, first.version))?.json()).toBe(1);
  await expect(own.revert(key, first.version, { ifMatch: "*" })).rejects.toThrow(ConditionFailedError);
  const { version } = await own.revert(key, first.version);
  expect((await own.get(key))?.version).toBe(version);
  expect(await own.eraseHistory({ key })).toBeGreaterThan(0);
  await expect(own.getVersion(key, first.version)).rejects.toMatchObject({ type: "/problems/not-in-history" });
});

test("thousands of calls with one signal succeed beside a hundred watches", async () => {
  // The last call waits for all the others. On a busy machine, that can take longer than the default deadline.
  const client = new Client(url, { retries: { deadlineMs: 90_000 } });
  const key = newKey();
  const warnings: Error[] = [];
  process.on("warning", (warning) => warnings.push(warning));
  const { signal } = new AbortController();
  const { cursor: after } = await client.changes(key);
  const watches = Array.from({ length: 100 }, () => client.watch(key, { after, signal }).next());
  await Promise.all(Array.from({ length: 2000 }, () => client.get(key, { signal })));
  await client.put(key, 1);
  expect(new Set((await Promise.all(watches)).map(({ value }) => value?.key))).toEqual(new Set([key]));
  expect(warnings.filter(({ name }) => name !== "ExperimentalWarning")).toEqual([]);
});

const { KVCORE_LIMITED_URL: limitedUrl, KVCORE_TOKEN: token } = process.env;

test("a batch adapts to the lower limits of a node", async () => {
  const limited = new Client(limitedUrl!, { token });
  const prefix = newKey();
  const entries = Array.from({ length: 25 }, (_, index) => [prefix + index, `${index}`.padEnd(900_000)] as const);
  await limited.putMany(entries);
  const values = await limited.getMany(entries.map(([key]) => key));
  expect(values.map((value) => value?.json<string>().trim())).toEqual(entries.map(([, value]) => value.trim()));
  const results = await limited.batch([
    { op: "put", key: `${prefix}a`, value: "".padEnd(9_000_000) },
    { op: "put", key: `${prefix}b`, value: 1 },
  ]);
  expect(results[1]).toMatchObject({ stored: true });
  expect(results[0]).toMatchObject({ status: 413 });
});

test("neither errors nor the client show a token or a password", async () => {
  const secret = "hunter2";
  const wrong = new Client(limitedUrl!, { token: secret });
  const errors = await Promise.all(
    [
      () => wrong.head("k"),
      () => wrong.getMany(["k"]),
      () => wrong.watch().next(),
      () => new Client("http://127.0.0.1:2", { token: secret, retries: { tries: 1 } }).get("k"),
      async () => new Client(url, { token: `${secret}\nx` }),
      async () => new Client(`http://me:${secret}@host`),
      async () => new Client(`http://me:${secret}@[`),
    ].map((call) => call().catch((error) => error)),
  );
  expect(errors.map((error) => error.type ?? error.name)).toEqual([
    ...Array(3).fill("/problems/unauthenticated"),
    "UnavailableError",
    ...Array(3).fill("TypeError"),
  ]);
  expect(inspect([wrong, errors], { depth: 10, showHidden: true })).not.toContain(secret);
});

test("a 401 says whether the token is missing or wrong", async () => {
  const limitedUrl = process.env.KVCORE_LIMITED_URL!;
  await expect(new Client(limitedUrl).get("k")).rejects.toThrow("pass `token`");
  await expect(new Client(limitedUrl, { token: "wrong" }).get("k")).rejects.toThrow("wrong, expired or revoked");
});

test.each(["/api", "/kv"])("an error shows a URL with the wrong path %s", async (path) => {
  const wrong = new Client(url + path);
  const calls = [wrong.get("k"), wrong.head("k"), wrong.put("k", 1), wrong.delete("k"), wrong.page(), wrong.changes()];
  for (const error of await Promise.all(calls.map((call) => call.catch((error) => error)))) {
    expect(error).toBeInstanceOf(RequestError);
    expect(error.message).toContain(url + path);
  }
});

class Point {
  x = 1;
}

test.each([new Date(0), new Set([1]), new Map(), new Point(), new URL("http://a"), NaN])(
  "%o is refused with a remedy, because it would come back as something else",
  async (member) => {
    const key = newKey();
    const remedy = /from JSON: (use|convert)/;
    await expect(client.put(key, { member })).rejects.toThrow(remedy);
    await expect(client.merge(key, { member })).rejects.toThrow(remedy);
    await expect(client.update(key, (old) => old, { default: { member } })).rejects.toThrow(remedy);
    await expect(client.update<object>(key, () => ({ member }), { default: {} })).rejects.toThrow(remedy);
    expect(await client.get(key)).toBeUndefined();
  },
);

test("numbers are exact at any depth, or are refused", async () => {
  const key = newKey();
  await expect(client.update(key, (old) => old + 1n, { default: 0n })).rejects.toThrow("increment()");
  await expect(client.update<unknown>(key, () => 1n, { default: 0 })).rejects.toThrow("increment()");
  expect((await client.increment(key, -0)).json()).toBe(0);

  const exact = [-0, 1e20, 1e300, 0.1 + 0.2, "12345678901234567891"];
  await client.put(key, exact, STORED);
  expect((await client.get(key))?.json()).toStrictEqual(exact);

  await client.put(key, { id: 2n ** 63n - 1n }, STORED);
  const value = await client.get(key);
  expect(() => value?.json()).toThrow(RangeError);
});

test("an update keeps the text of all that it does not change", async () => {
  const key = newKey();
  const kept = '"a\\":,":[ ],"__proto__":1.0,"rate":0.10000000000000000001';
  const text = ` {${kept}, "gone" : 1, "rows": [1.0, {"n": 1, "price": 19.50}, 1e2]}\n`;
  await client.put(key, Buffer.from(text), { mediaType: "application/json", ...STORED });

  await client.update<any>(key, ({ gone, rows: [first, row, last], ...others }) => {
    return { ...others, rows: [last, { ...row, n: 2 }, first, gone] };
  });
  expect((await client.get(key))?.text()).toBe(`{${kept},"rows":[1e2,{"n":2,"price":19.50},1.0,1]}`);
});

test("JSON.rawJSON is stored as its text, and an update refuses it", async () => {
  const client = new Client(url);
  const price = (JSON as any).rawJSON("19.90");
  const key = `raw/${crypto.randomUUID()}`;
  await client.put(key, { price });
  expect((await client.get(key))?.text()).toBe('{"price":19.90}');
  expect((await client.merge(key, { old: [price] })).text()).toBe('{"price":19.90,"old":[19.90]}');
  await expect(client.update(key, () => ({ price }))).rejects.toThrow("use a number or a string");
});

test("an option of the wrong type gets its own advice", async () => {
  const loose: any = new Client(url, { fetch: () => expect.unreachable() });
  const { Duration, Now } = (globalThis as any).Temporal;
  const ttlSeconds = Duration.from({ minutes: 1 });
  for (const call of [
    () => loose.put("k", 1, { ttlSeconds }),
    () => loose.increment("k", 1, { ttlSeconds }),
    () => loose.expire("k", ttlSeconds),
    () => loose.batch([{ op: "put", key: "k", value: 1, ttlSeconds }]),
  ]) {
    await expect(call()).rejects.toThrow('ttlSeconds must be a number, not Temporal.Duration: use duration.total("s');
  }
  await expect(loose.increment("k", 1, { ttlSeconds: Infinity })).rejects.toThrow("ttlSeconds must be a finite");
  await expect(loose.put("k", 1, { expiresAt: Now.instant() })).rejects.toThrow("use new Date(");
});

test("a request that fetch refuses is not applied, and is not retried", async () => {
  const cause = Object.assign(new Error("invalid onError method"), { code: "UND_ERR_INVALID_ARG" });
  let calls = 0;
  const refuse = () => (calls++, Promise.reject(new TypeError("fetch failed", { cause })));
  for (const client of [new Client(url, { fetch: refuse }), new Client("http://127.0.0.1:6000")]) {
    await expect(client.put("k", 1)).rejects.toMatchObject({ name: "RequestError", outcome: "not-applied" });
  }
  expect(calls).toBe(1);
});
