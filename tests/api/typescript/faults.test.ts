import { gzipSync } from "node:zlib";
import { Client, RequestError, UnavailableError } from "kvcore";
import { KeyvStore } from "kvcore/keyv";
import { describe, expect, onTestFinished, test, vi } from "vitest";
import {
  buildProblem,
  client,
  collect,
  type Fault,
  freeze,
  lose,
  newKey,
  pass,
  refuse,
  respond,
  send,
  startProxy,
  STORED,
  truncate,
  url,
} from "./support.js";

const notApplied = refuse(503, "unavailable", "not-applied");
const badGateway: Fault = async (response, forward) => (await forward(), send(response, { status: 502 }));
const WRITES: Record<string, (client: Client, key: string, options?: { idempotencyKey?: false }) => Promise<unknown>> =
  {
    increment: (client, key, options) => client.increment(key, 1, options),
    "conditional put": (client, key, options) => client.put(key, 1, { ifAbsent: true, ...options }),
    transaction: (client, key, options) => client.transaction([{ op: "increment", key }], options),
    "increment in a batch": (client, key, options) => client.batch([{ op: "increment", key, ...options }]).then(first),
    "conditional put in a batch": (client, key, options) =>
      client.batch([{ op: "put", key, value: 1, ifAbsent: true, ...options }]).then(first),
  };

function first([result]: unknown[]): void {
  if (result instanceof Error) throw result;
}

test.each([
  [3, "content-length"],
  [0, "content-length"],
  [3, "content-length|value-size"],
])("a value that ends with its connection after %i bytes is read again, without %s", async (size, dropped) => {
  const key = newKey();
  await client.put(key, 123456);
  const cut: Fault = async (response, forward) => {
    const { headers, body } = await forward();
    const lines = Object.entries(headers!).filter(([name]) => !name.match(`^(${dropped}|connection)$`));
    const head = ["HTTP/1.1 200 OK", "Connection: close", ...lines.map((line) => line.join(": "))].join("\r\n");
    response.socket!.end(`${head}\r\n\r\n${Buffer.from(body!).toString().slice(0, size)}`);
  };
  const proxy = await startProxy([cut, pass]);
  expect([(await proxy.client.get(key))?.text(), proxy.requests.length]).toEqual(["123456", 2]);
});

describe.each(Object.entries(WRITES))("%s", (_, write) => {
  test("counts once if responses are lost", async () => {
    const key = newKey();
    const proxy = await startProxy([lose, truncate, badGateway]);
    await write(proxy.client, key);
    expect([proxy.requests.length, (await client.get(key))?.json()]).toEqual([4, 1]);
  });

  test("is repeated without an idempotency key only if it was not applied", async () => {
    const proxy = await startProxy([notApplied, respond(429), lose]);
    await expect(write(proxy.client, newKey(), { idempotencyKey: false })).rejects.toMatchObject({
      outcome: "unknown",
    });
    expect(proxy.requests.length).toBe(3);
  });

  test.each([
    [[notApplied, notApplied], "not-applied"],
    [[lose, notApplied], "unknown"],
    [[notApplied, lose], "unknown"],
    [[lose, refuse(401, "unauthenticated")], "unknown"],
    [[lose, respond(413)], "unknown"],
  ])("has an outcome that covers all attempts (%#)", async (faults, outcome) => {
    const proxy = await startProxy(faults, { retries: { tries: 2 } });
    await expect(write(proxy.client, newKey())).rejects.toMatchObject({ name: "UnavailableError", outcome });
  });

  test("is not repeated once the store may have forgotten its idempotency key", async () => {
    const later = Date.now() + 600_000;
    const sleepAndLose: Fault = async (response, forward) => {
      vi.spyOn(Date, "now").mockReturnValue(later);
      await lose(response, forward);
    };
    const proxy = await startProxy([sleepAndLose]);
    try {
      await expect(write(proxy.client, newKey())).rejects.toMatchObject({ outcome: "unknown" });
    } finally {
      vi.restoreAllMocks();
    }
    expect(proxy.requests.length).toBe(1);
  });

  test("is not applied if nothing listens", async () => {
    const proxy = await startProxy();
    proxy.stop();
    await expect(write(proxy.client, newKey())).rejects.toMatchObject({ outcome: "not-applied" });
  });
});

test("a retry has succeeded even if its large value is gone", async () => {
  const key = newKey();
  const overwriteAndFail: Fault = async (response, forward) => {
    await forward();
    await client.put(key, "y".repeat(5000), STORED);
    send(response, { status: 502 });
  };
  const proxy = await startProxy([overwriteAndFail, pass, overwriteAndFail]);
  const gone = { name: "ValueGoneError", outcome: "applied" };
  await client.put(key, "x".repeat(5000), STORED);
  await expect(proxy.client.expire(key, 60)).rejects.toMatchObject(gone);
  await client.put(key, "x".repeat(5000), STORED);
  const operations = [
    { op: "get", key },
    { op: "increment", key: `${key}n` },
  ] as const;
  const error = await proxy.client.transaction(operations).catch((error) => error);
  expect(error).toMatchObject({ ...gone, results: [gone, {}] });
  expect(error.results[1].json()).toBe(1);
});

test("a batch repeats only the operations that failed", async () => {
  const key = newKey();
  const failSecond: Fault = async (response, forward) => {
    const { data } = JSON.parse(String((await forward()).body));
    data[1] = { status: 503, key: data[1].key, problem: buildProblem(503, "unavailable", "unknown") };
    send(response, { status: 200, body: JSON.stringify({ data }) });
  };
  const proxy = await startProxy([failSecond]);
  await proxy.client.batch([
    { op: "increment", key: `${key}a`, idempotencyKey: false },
    { op: "increment", key: `${key}b` },
  ]);
  const values = await client.getMany([`${key}a`, `${key}b`]);
  expect([proxy.requests.length, ...values.map((value) => value?.json())]).toEqual([2, 1, 1]);
});

test("a refused operation of a batch may have been applied by a lost attempt", async () => {
  const key = newKey();
  const data = [{ status: 403, key, problem: buildProblem(403, "forbidden") }];
  const refuseOperation: Fault = async (response) => send(response, { status: 200, body: JSON.stringify({ data }) });
  const proxy = await startProxy([lose, refuseOperation]);
  const results = await proxy.client.batch([{ op: "increment", key }]);
  expect(results).toMatchObject([{ name: "UnavailableError", outcome: "unknown" }]);
});

describe("a snapshot", () => {
  /** Answer with the node's page, but with other members and headers. */
  const rewrite =
    (members: object, headers = {}): Fault =>
    async (response, forward) => {
      const body = JSON.stringify({ ...JSON.parse(String((await forward()).body)), ...members });
      send(response, { status: 200, headers, body });
    };

  test("has the changes during its listing, in the order of the keys' bytes", async () => {
    const key = newKey();
    await client.putMany([..."bc\uFFFD"].map((name) => [key + name, "old"] as const), STORED);
    const change: Fault = async (response, forward) => {
      const reply = await forward();
      const puts = [..."😀ba"].map((name) => ({ op: "put", key: key + name, value: "new" }) as const);
      await client.transaction([...puts, { op: "delete", key: `${key}c` }]);
      send(response, reply);
    };
    const snapshot = await (await startProxy([pass, change])).client.snapshot(key);
    const items = [...snapshot].map(([name, value]) => `${name.slice(key.length)}=${value.json()}`);
    expect(items).toEqual(["a=new", "b=new", "\uFFFD=old", "😀=new"]);
  });

  test("drops a key only if it has expired by the time of the last page", async () => {
    const key = newKey();
    await client.put(key, 1, { ttlSeconds: 600, ...STORED });
    const later = new Date(Date.now() + 3_600_000);
    const count = async (last: Fault) => (await (await startProxy([pass, pass, last])).client.snapshot(key)).size;
    expect(await count(rewrite({ time: later }))).toBe(0);

    const clock = vi.spyOn(Date, "now").mockReturnValue(later.getTime());
    onTestFinished(() => clock.mockRestore());
    expect(await count(rewrite({}, { Date: later.toUTCString() }))).toBe(1);
  });

  test("fails after a gap in the log, and if it cannot catch up", async () => {
    const gap = await startProxy([pass, pass, refuse(410, "cursor-expired")]);
    await expect(gap.client.snapshot(newKey())).rejects.toThrow(/failed over/);
    const faults = [pass, pass, ...Array(10_000).fill(rewrite({ more: true }))];
    const busy = await startProxy(faults, { retries: { deadlineMs: 3000 } });
    await expect(busy.client.snapshot(newKey())).rejects.toThrow(/faster than this client can follow/);
  });
});

test("a call of several requests stops at a failure, and does not claim that nothing was applied", async () => {
  const key = newKey();
  const forbidden = refuse(403, "forbidden");
  const proxy = await startProxy([pass, forbidden, pass, forbidden]);
  const results = await proxy.client.batch(Array(3).fill({ op: "increment", key }));
  expect(results).toMatchObject([{}, { status: 403 }, { name: "UnavailableError", outcome: "not-applied" }]);
  await client.putMany(
    Array.from({ length: 1001 }, (_, index) => [key + index, 1]),
    STORED,
  );
  await expect(proxy.client.deletePrefix(key)).rejects.toMatchObject({ status: 403, outcome: "unknown" });
});

test("a refusal after a deletion has begun keeps its outcome", async () => {
  const proxy = await startProxy([refuse(409, "history-full", "unknown")]);
  await expect(proxy.client.deletePrefix(newKey())).rejects.toMatchObject({ name: "RequestError", outcome: "unknown" });
});

test.each([refuse(400, "invalid-request"), refuse(501, "unsupported"), refuse(503, "version-not-reached")])(
  "a refusal is not repeated (%#)",
  async (fault) => {
    const proxy = await startProxy([fault]);
    await expect(proxy.client.get("k")).rejects.toMatchObject({ outcome: "not-applied" });
    expect(proxy.requests.length).toBe(1);
  },
);

test("the client waits for Retry-After", async () => {
  const proxy = await startProxy([refuse(429, "rate-limited", undefined, { "Retry-After": "1" })]);
  const start = performance.now();
  await proxy.client.get("k");
  expect(performance.now() - start).toBeGreaterThan(990);
});

test("a frozen attempt is repeated, and the deadline also ends calls that wait for a slot", async () => {
  const key = newKey();
  const proxy = await startProxy([freeze], { retries: { tryTimeoutMs: 1000, tries: 30 } });
  expect((await proxy.client.increment(key)).json()).toBe(1);
  const frozen = await startProxy(
    Array(200).fill(() => {}),
    { retries: { deadlineMs: 200 } },
  );
  const errors = await Promise.all(Array.from({ length: 200 }, () => frozen.client.get(key).catch((error) => error)));
  expect(errors.filter((error) => !(error instanceof UnavailableError))).toEqual([]);
});

test("the connection of an attempt is closed before its retry, and when its signal aborts", async () => {
  const controller = new AbortController();
  let wasClosed = false;
  const retry: Fault = (response, forward) => ((wasClosed = proxy.requests[0]!.socket.destroyed), pass(response, forward));
  const retries = { tryTimeoutMs: 500, initialDelayMs: 100 };
  const proxy = await startProxy([() => {}, retry, () => controller.abort()], { retries });
  await proxy.client.put(newKey(), 1);
  expect(wasClosed).toBe(true);
  await expect(proxy.client.put(newKey(), 1, { signal: controller.signal })).rejects.toThrow();
  await vi.waitFor(() => expect(proxy.requests[2]!.socket.destroyed).toBe(true));
});

test("a signal ends requests, pauses and waits for a slot, and the client stays usable", async () => {
  const faults = [refuse(503, "overloaded", "not-applied", { "Retry-After": "600" }), ...Array(64).fill(() => {})];
  const retries = { deadlineMs: Infinity, tryTimeoutMs: Infinity, maxDelayMs: Infinity };
  const proxy = await startProxy(faults, { retries });
  const controller = new AbortController();
  const { signal } = controller;
  // Each `head` takes a slot. The reads after them wait for one as a batch.
  const read = (index: number) => proxy.client[index < 80 ? "head" : "get"]("k", { signal });
  const calls = Array.from({ length: 100 }, (_, index) => read(index).catch((error) => error));
  await vi.waitFor(() => expect(proxy.requests.length).toBe(65), { timeout: 30_000 });
  controller.abort("stop");
  expect(new Set(await Promise.all(calls))).toEqual(new Set(["stop"]));
  await expect(proxy.client.putMany([["k", 1]], { signal })).rejects.toBe("stop");
  expect([await proxy.client.get(newKey()), proxy.requests.length]).toEqual([undefined, 66]);
});

test.each(["an edge runtime", "another fetch"])("with %s, no call waits for calls that were dropped", async (kind) => {
  const realFetch = fetch;
  let dropped = 0;
  const drop = (target: string, init: RequestInit) =>
    `${target}${init.body}`.includes("dropped") ? new Promise<never>(() => dropped++) : realFetch(target, init);
  onTestFinished(() => void vi.unstubAllGlobals());
  if (kind === "an edge runtime") {
    vi.stubGlobal("navigator", { userAgent: "Cloudflare-Workers" }).stubGlobal("fetch", drop);
  }
  const retries = { deadlineMs: Infinity, tryTimeoutMs: Infinity };
  const client = new Client(url, { retries, fetch: kind === "another fetch" ? drop : undefined });
  for (let count = 0; count < 200; count++) void client[count % 2 ? "head" : "get"]("dropped");
  await vi.waitFor(() => expect(dropped).toBe(64));
  expect(await client.get(newKey(), { signal: AbortSignal.timeout(10_000) })).toBeUndefined();
});

test("a call ends in time even if fetch ignores its signal", async () => {
  const client = new Client(url, { retries: { deadlineMs: 50 }, fetch: () => new Promise(() => {}) });
  await expect(client.put("k", 1)).rejects.toMatchObject({ name: "UnavailableError", outcome: "unknown" });
});

test.each([
  respond(200),
  respond(204),
  respond(200, "{}"),
  respond(200, '{"data":[{}]}', { ETag: '"abc"' }),
])("a success that is not from a node is an outage, but ends a watch that has never worked (%#)", async (fault) => {
  const { client } = await startProxy(Array(40).fill(fault), { retries: { tries: 2, initialDelayMs: 1 } });
  const reads = [client.get("k"), client.head("k"), client.getMany(["k"]), client.page(), client.whoami()];
  const history = [client.history("k"), client.deletions().next()];
  const writes = [client.put("k", 1), client.increment("k"), client.deleteMany(["k"]), client.deletePrefix("k")];
  await Promise.all([
    ...[...reads, ...history].map((call) => expect(call).rejects.toThrow(UnavailableError)),
    ...writes.map((call) => expect(call).rejects.toMatchObject({ name: "UnavailableError", outcome: "unknown" })),
    expect(client.watch().next()).rejects.toThrow(RequestError),
  ]);
});

test("the message for a foreign 404 points to error pages", async () => {
  const { client } = await startProxy([respond(404)], { retries: { tries: 1 } });
  await expect(client.get("k")).rejects.toThrow("its own error pages");
});

test.each([
  respond(403),
  respond(307, "", { Location: "/prefix/elsewhere" }),
])("a response that is not from a node is an error, and no redirect is followed (%#)", async (fault) => {
  const proxy = await startProxy(Array(20).fill(fault));
  const { client } = proxy;
  const reads = [client.get("k"), client.head("k"), client.getMany(["k"]), client.page(), client.watch().next()];
  const writes = [client.put("k", 1), client.increment("k"), client.deleteMany(["k"]), client.deletePrefix("k")];
  await Promise.all([...reads, ...writes].map((call) => expect(call).rejects.toThrow(RequestError)));
  expect(proxy.requests.filter(({ url }) => url!.includes("elsewhere"))).toEqual([]);
});

test.each([
  respond(404),
  respond(404, '{"type":"about:blank","status":404}', { "Content-Type": "application/problem+json" }),
  respond(429),
])("a proxy that passes nothing on is an outage (%#)", async (fault) => {
  const { client } = await startProxy(Array(40).fill(fault), { retries: { tries: 2, initialDelayMs: 1 } });
  const reads = [client.get("k"), client.head("k"), client.getMany(["k"]), client.page()];
  const writes = [client.put("k", 1), client.increment("k"), client.deleteMany(["k"]), client.deletePrefix("k")];
  const message = expect.stringContaining("is the URL right");
  const outage = { name: "UnavailableError", outcome: "not-applied", message };
  await Promise.all([...reads, ...writes].map((call) => expect(call).rejects.toMatchObject(outage)));
});

test.each(['W/"$1"', '"$1-gzip"'])("versions and sizes are right if a proxy compresses to the ETag %s", async (form) => {
  const key = newKey();
  const compress: Fault = async (response, forward) => {
    const { status, headers, body } = await forward();
    const compressed = gzipSync(body!);
    const changes = {
      etag: `${headers!.etag}`.replace(/"(.*)"/, form),
      "content-encoding": "gzip",
      "content-length": `${compressed.length}`,
    };
    send(response, { status, headers: { ...headers, ...changes }, body: compressed });
  };
  const { version } = await client.put(key, 123, STORED);
  const proxy = await startProxy(Array(3).fill(compress));
  expect(await proxy.client.get(key)).toMatchObject({ version });
  expect(await proxy.client.head(key)).toMatchObject({ version, sizeBytes: 3 });
});

test("only fromStore bypasses the cache of the node", async () => {
  const proxy = await startProxy();
  await proxy.client.get("k");
  await proxy.client.get("k", { fromStore: true });
  expect(proxy.requests.map(({ headers }) => headers["cache-control"])).toEqual(["no-store", "no-cache"]);
});

test("a watch misses nothing during an outage, and ends with its signal", async () => {
  const prefix = newKey();
  const faults = [pass, lose, respond(502), respond(404), respond(200), truncate, notApplied, respond(429)];
  const proxy = await startProxy(faults, { retries: { tries: 1 } });
  const controller = new AbortController();
  const onRetry = vi.fn();
  const pages = proxy.client.watchPages(prefix, { values: true, onRetry, signal: controller.signal });
  await pages.next();
  await client.put(`${prefix}a`, 1, STORED);
  await client.delete(`${prefix}b`, STORED);
  const changes = [];
  while (changes.length < 2) changes.push(...(await pages.next()).value!.changes);
  expect(changes.map(({ key, deleted, value }) => [key, deleted, value?.json()])).toEqual([
    [`${prefix}a`, false, 1],
    [`${prefix}b`, true, undefined],
  ]);
  expect(onRetry).toHaveBeenCalledTimes(7);
  const next = pages.next();
  controller.abort("stop");
  await expect(next).rejects.toBe("stop");
});

test("a watch throws at a gap", async () => {
  const proxy = await startProxy([pass, refuse(410, "cursor-expired")]);
  await expect(proxy.client.watch(newKey()).next()).rejects.toMatchObject({ type: "/problems/cursor-expired" });
});

describe("update", () => {
  test("counts once, however many responses are lost", async () => {
    const key = newKey();
    const proxy = await startProxy([pass, lose, truncate, badGateway, lose, notApplied]);
    const count: number = await proxy.client.update(key, (old) => old + 1, { default: 0, ttlSeconds: 600 });
    const value = await client.get(key);
    expect([count, value?.json(), value?.expiresAt]).toEqual([1, 1, expect.any(Date)]);
  });

  test("lets concurrent calls take turns, each with a copy of the default", async () => {
    const [key, options] = [newKey(), { default: [] as number[] }];
    const append = vi.fn(async (items: number[]) => (items.push(items.length), items));
    await Promise.all(Array.from({ length: 50 }, () => client.update(key, append, options)));
    expect([(await client.get(key))?.json(), options.default]).toEqual([[...Array(50).keys()], []]);
    expect(append.mock.calls.length).toBeLessThan(125);
  });

  test("keeps the expiry and the media type, and takes null for a value", async () => {
    const [key, kept] = [newKey(), { mediaType: "application/geo+json", expiresAt: new Date(4e12 + 123) }];
    await client.put(key, Buffer.from("null"), kept);
    expect(await client.update<unknown>(key, (old) => [old], { default: 1, ttlSeconds: 5 })).toEqual([null]);
    expect(await client.get(key)).toMatchObject(kept);
  });

  test("refuses to lose data, and gives up at the deadline", async () => {
    const key = newKey();
    await expect(client.update(key, () => 1)).rejects.toMatchObject({ type: "/problems/key-not-found" });
    await expect(client.update<unknown>(key, () => {}, { default: 1 })).rejects.toThrow("must return");
    await client.put(key, { id: 2n ** 63n - 1n });
    await expect(client.update(key, (old) => old)).rejects.toThrow(RangeError);

    await client.put(key, 1);
    const hasty = new Client(url, { retries: { deadlineMs: 2000 } });
    await expect(hasty.update(key, () => client.put(key, 1, STORED))).rejects.toThrow("kept changing");
  });
});

describe.each([
  { digest: "DYNAMIC_SERVER_USAGE" },
  { digest: "HANGING_PROMISE_REJECTION" },
  { digest: "NEXT_REDIRECT;replace;/login;307;" },
  { code: "NEXT_STATIC_GEN_BAILOUT" },
])("the error %j of Next.js", (members) => {
  const calls: Record<string, (client: Client, store: KeyvStore) => Promise<unknown>> = {
    get: (client) => client.get("a"),
    head: (client) => client.head("a"),
    getMany: (client) => client.getMany(["a", "b"]),
    put: (client) => client.put("a", 1),
    transaction: (client) => client.transaction([{ op: "increment", key: "a" }]),
    update: (client) => client.update("a", () => 1),
    keys: (client) => collect(client.keys("a")),
    deletePrefix: (client) => client.deletePrefix("a"),
    watch: (client) => collect(client.watch("a", { onRetry: () => expect.unreachable() })),
    lock: (client) => client.lock("a", () => {}),
    "Keyv's get": (_, store) => store.get("a"),
    "Keyv's set": (_, store) => store.set("a", 1),
    "Keyv's setMany": (_, store) => store.setMany([{ key: "a", value: 1 }]),
    "Keyv's delete": (_, store) => store.delete("a"),
  };

  test.each(Object.entries(calls))("passes through %s, and is not taken for an outage", async (_, call) => {
    const error = Object.assign(new Error("rendering was interrupted"), members);
    const fetch = vi.fn(() => Promise.reject(error));
    const onError = vi.fn();
    const store = new KeyvStore(url, { fetch }).on("error", onError);

    await expect(call(new Client(url, { fetch }), store)).rejects.toBe(error);
    expect(fetch).toHaveBeenCalledOnce();
    expect(onError).not.toHaveBeenCalled();
  });
});

test("a network error is retried although Next.js has given it a digest", async () => {
  const error = Object.assign(new TypeError("fetch failed"), { digest: "2471398563" });
  const fetch = vi.fn(() => Promise.reject(error));
  const failing = new Client(url, { fetch, retries: { initialDelayMs: 1 } });

  await expect(failing.get("a")).rejects.toThrow(UnavailableError);
  expect(fetch).toHaveBeenCalledTimes(4);
});

describe("a failover", () => {
  const problem = { ...buildProblem(503, "unavailable", "not-applied"), failover: true };
  const failover = respond(503, JSON.stringify(problem), { "Content-Type": "application/problem+json" });
  const inBatch = respond(200, JSON.stringify({ data: [{ status: 503, key: "k", problem }] }));

  test.each(Object.entries(WRITES))("does not fail %s", async (name, write) => {
    const faults = [name.endsWith("batch") ? inBatch : failover, notApplied, notApplied];
    const proxy = await startProxy([...faults, ...faults, ...faults]);
    await write(proxy.client, newKey());
    expect(proxy.requests.length).toBe(10);
  });

  test("extends neither explicit tries nor the deadline", async () => {
    const counted = await startProxy(Array(9).fill(failover), { retries: { tries: 4 } });
    await expect(counted.client.increment("k")).rejects.toMatchObject({ isFailover: true, outcome: "not-applied" });
    expect(counted.requests.length).toBe(4);

    const timed = await startProxy(Array(1000).fill(failover), { retries: { deadlineMs: 500, initialDelayMs: 20 } });
    await expect(timed.client.increment("k")).rejects.toThrow(UnavailableError);
  });

  test("that turns into another outage ends after three more attempts", async () => {
    const proxy = await startProxy([failover, ...Array(9).fill(notApplied)]);
    await expect(proxy.client.increment("k")).rejects.toMatchObject({ isFailover: false });
    expect(proxy.requests.length).toBe(4);
  });
});
