import { setImmediate } from "node:timers/promises";
import { inspect } from "node:util";
import { Client, CursorExpiredError, RequestError, UnavailableError } from "kvcore";
import { expect, onTestFinished, test, vi } from "vitest";
import { client, newKey, refuse, startProxy, STORED, url } from "./support.js";

const waitFor = (check: () => unknown) => vi.waitFor(check, { timeout: 20_000, interval: 10 });

function toNumber(json: unknown): number {
  if (typeof json !== "number") throw new Error("not a number");
  return json;
}

/** Return a client whose requests a test can replace, and the calls of a callback. */
function connect() {
  const link = { replace: undefined as (() => Promise<Response>) | undefined };
  const fetch: typeof globalThis.fetch = (...args) => link.replace?.() ?? globalThis.fetch(...args);
  const calls: unknown[][] = [];
  return { link, calls, own: new Client(url, { fetch }), onChange: (...call: unknown[]) => calls.push(call) };
}

function respondWith(status: number, name: string) {
  return async () => Response.json({ type: `/problems/${name}`, status, detail: name }, { status });
}

function silenceWarnings() {
  const warn = vi.spyOn(console, "warn").mockImplementation(() => {});
  onTestFinished(() => warn.mockRestore());
  return warn;
}

test("it opens with a snapshot, and reports joins, changes and leaves, but no renewal", async () => {
  const [key, { own, calls, onChange }] = [newKey(), connect()];
  await client.putMany([..."abc"].map((name) => [key + name, 1] as const), STORED);
  using mirror = await own.mirror(key, { type: toNumber, onChange });
  const before = mirror.copy();

  await client.transaction([
    { op: "put", key: `${key}a`, value: 1, ttlSeconds: 600 },
    { op: "put", key: `${key}b`, value: 2 },
    { op: "delete", key: `${key}c` },
    { op: "put", key: `${key}d`, value: 4, ttlSeconds: 2 },
  ]);
  await waitFor(() => expect(calls.length).toBe(4));
  const [b, c, d] = [..."bcd"].map((name) => key + name);
  expect(calls).toEqual([[b, 1, 2], [c, 1, undefined], [d, undefined, 4], [d, 4, undefined]]);
  expect([[...mirror.values()], mirror.size, mirror.get(b!), mirror.has(c!)]).toEqual([[1, 2], 2, 2, false]);
  expect([...before.values()]).toEqual([1, 1, 1]);
  expect(() => (before as Map<string, number>).clear()).toThrow(/read-only/);

  mirror.close();
  expect(() => mirror.size).toThrow(/closed/);
});

test("it shows no part of a transaction, and judges expiry only by the time of a page", async () => {
  const key = newKey();
  await client.putMany([[`${key}a`, 0], [`${key}b`, 0]], { ttlSeconds: 600, ...STORED });
  let time: string | undefined = undefined;
  const fetchOneChange = async (target: string | URL | Request, init?: RequestInit) => {
    const page = (await (await fetch(`${target}&limit=1`, init)).json()) as { time: string };
    return Response.json({ ...page, time: time ?? page.time });
  };
  using mirror = await new Client(url, { fetch: fetchOneChange }).mirror(key, { type: toNumber });

  const totals = new Set<number>();
  for (let step = 1; step <= 10; step++) {
    await client.transaction([{ op: "increment", key: `${key}a`, by: -1 }, { op: "increment", key: `${key}b`, by: 1 }]);
    while (mirror.get(`${key}a`) !== -step) await setImmediate();
    totals.add([...mirror.values()].reduce((a, b) => a + b));
  }
  expect([...totals]).toEqual([0]);

  time = new Date(Date.now() + 3_600_000).toISOString();
  await waitFor(() => expect(mirror.size).toBe(0));
});

test("an old copy throws, and after a gap only the differences are reported", async () => {
  silenceWarnings();
  const [key, { own, link, calls, onChange }] = [newKey(), connect()];
  await client.putMany([..."abc"].map((name) => [key + name, 1] as const), STORED);
  using mirror = await own.mirror(key, { type: toNumber, onChange });
  using patient = await own.mirror(key, { staleIfErrorSeconds: 600 });

  link.replace = respondWith(503, "unavailable");
  await waitFor(() => expect(() => mirror.size).toThrow(UnavailableError));
  expect([mirror.ageSeconds > 5, patient.get(`${key}a`)?.json()]).toEqual([true, 1]);
  patient.close();
  await client.transaction([{ op: "put", key: `${key}b`, value: 2 }, { op: "delete", key: `${key}c` }]);

  link.replace = () => ((link.replace = undefined), respondWith(410, "cursor-expired")());
  await waitFor(() => expect([...mirror.values()]).toEqual([1, 2]));
  expect(calls).toEqual([[`${key}b`, 1, 2], [`${key}c`, 1, undefined]]);
});

test("a slow or failing callback does not hold up the copy, and gets merged changes", async () => {
  const warn = silenceWarnings();
  const [key, calls] = [newKey(), [] as unknown[]];
  let fail = () => {};
  const onChange = (_: string, before?: number, after?: number) => {
    calls.push([before, after]);
    return new Promise((_, reject) => (fail = reject));
  };
  using mirror = await client.mirror(key, { type: toNumber, onChange });
  for (const value of [1, 2, 3]) {
    await client.put(key, value, STORED);
    await waitFor(() => expect(mirror.get(key)).toBe(value));
  }
  fail();
  await waitFor(() => expect(calls).toEqual([[undefined, 1], [1, 3]]));
  expect(warn).toHaveBeenCalledOnce();
});

test("an invalid value throws for its key alone", async () => {
  const warn = silenceWarnings();
  const key = newKey();
  await client.putMany([[`${key}bad`, "text"], [`${key}good`, 1]], STORED);
  using mirror = await client.mirror(key, { type: toNumber });
  for (const map of [mirror, mirror.copy()]) {
    expect(() => map.get(`${key}bad`)).toThrow(/bad" does not match the type: Error: not a number/);
    expect([map.has(`${key}bad`), map.size, [...map.values()]]).toEqual([true, 1, [1]]);
  }
  expect([[...mirror.errors.keys()], warn.mock.calls.length]).toEqual([[`${key}bad`], 1]);
  await expect(client.snapshot(key, { type: toNumber })).rejects.toThrow(/bad" does not match/);
  expect([...(await client.snapshot(`${key}g`, { type: toNumber })).values()]).toEqual([1]);

  await client.put(`${key}bad`, 2, STORED);
  await waitFor(() => expect([mirror.get(`${key}bad`), mirror.errors.size]).toEqual([2, 0]));
});

test("a refused token ends it, and a prefix that is too large gets a clear error", async () => {
  silenceWarnings();
  const [key, { own, link }] = [newKey(), connect()];
  using refused = await own.mirror(key, { staleIfErrorSeconds: 600 });
  link.replace = respondWith(403, "forbidden");
  await waitFor(() => expect(() => refused.size).toThrow(RequestError));

  using mirror = await client.mirror(key, { maxBytes: 1000 });
  await client.put(key, "x".repeat(1000), STORED);
  await waitFor(() => expect(() => mirror.size).toThrow(/raise maxBytes/));
  await expect(client.mirror(key, { maxBytes: 1000 })).rejects.toThrow(/raise maxBytes/);
});

test("a watch throws CursorExpiredError, which is a RequestError", async () => {
  const proxy = await startProxy([refuse(410, "cursor-expired")]);
  const error = await proxy.client.watch(newKey()).next().catch((error: unknown) => error);
  expect([error instanceof CursorExpiredError, error instanceof RequestError]).toEqual([true, true]);
});

test("refresh returns with the own write, although the poll hangs, and its late page changes nothing", async () => {
  const [key, calls] = [newKey(), [] as unknown[]];
  const held: (() => void)[] = [];
  const holdPolls: typeof fetch = async (target, init) => {
    const response = await fetch(target, init);
    if (String(target).includes("wait=1")) await new Promise<void>((resolve) => held.push(resolve));
    return response;
  };
  const onChange = (_: string, __?: number, after?: number) => calls.push(after);
  using mirror = await new Client(url, { fetch: holdPolls }).mirror(key, { type: toNumber, onChange });
  await client.put(key, 1);
  await waitFor(() => expect(held.length).toBe(1));

  await client.put(key, 2);
  await Promise.all([mirror.refresh(), mirror.refresh()]);
  expect(mirror.get(key)).toBe(2);
  held[0]!();
  await waitFor(() => expect(held.length).toBe(2));
  expect([mirror.get(key), calls]).toEqual([2, [2]]);
});

test("refresh starts again after a gap, and throws in an outage", async () => {
  const [key, { own, link }] = [newKey(), connect()];
  const mirror = await own.mirror(key, { type: toNumber, staleIfErrorSeconds: 60 });
  await client.put(key, 1);
  link.replace = () => ((link.replace = undefined), respondWith(410, "cursor-expired")());
  await mirror.refresh();
  expect(inspect(mirror, { breakLength: Infinity })).toBe(`Mirror("${key}") Map(1) { '${key}' => 1 }`);

  link.replace = respondWith(503, "unavailable");
  await expect(mirror.refresh()).rejects.toThrow(UnavailableError);
  mirror.close();
  await expect(mirror.refresh()).rejects.toThrow(/closed/);
  expect(inspect(mirror)).toMatch(/is closed>$/);
});

test("a value appears once the node can read it", async () => {
  silenceWarnings();
  const key = newKey();
  await client.put(key, 7, STORED);
  const hideValues: typeof fetch = async (target, init) => {
    const response = await fetch(target, init);
    if (!String(target).includes("/changes")) return response;
    const page = (await response.json()) as { data: object[] };
    return Response.json({ ...page, data: page.data.map((change) => ({ ...change, value: undefined, unreadable: "no key" })) });
  };
  using mirror = await new Client(url, { fetch: hideValues }).mirror(key, { type: toNumber });
  expect(() => mirror.get(key)).toThrow("no key");
  await waitFor(() => expect([mirror.get(key), mirror.errors.size]).toEqual([7, 0]));
});

test("an iterator as a value is named", async () => {
  await expect(client.put("k", (function* () {})())).rejects.toThrow(/^Generator would not .*\[\.\.\.iterator]/);
  await expect(client.put("k", new Map().keys())).rejects.toThrow(/^Iterator would not .*\[\.\.\.iterator]/);
  await expect(client.put("k", ([1].values() as any).map(String))).rejects.toThrow(/^Iterator would not .*\[\.\.\.iterator]/);
});
