// The node has a token that covers only the keys of `newKey`.
import { AsyncLocalStorage } from "node:async_hooks";
import { execFileSync } from "node:child_process";
import { createHash } from "node:crypto";
import { once } from "node:events";
import { setImmediate } from "node:timers";
import { Client, type ClientOptions, KvcoreError, Value } from "kvcore";
import { KeyvStore } from "kvcore/keyv";
import { describe, expect, onTestFinished, test, vi } from "vitest";
import { buildProblem, type Fault, lose, newKey, pass, refuse, respond, send, startProxy, url } from "./support.js";

const token = process.env.KVCORE_TOKEN!;
const direct = new Client(url, { token });
const connect = (faults: Fault[] = [], options: ClientOptions = {}) => startProxy(faults, { token, ...options });
const range = (count: number) => Array.from({ length: count }, (_, index) => index);
const listPaths = (proxy: { requests: { url?: string | undefined }[] }) =>
  proxy.requests.map((request) => request.url!.replace(/^\/prefix|\?.*/g, ""));

/** Return a fault that holds its request back, and forwards it on `release` unless the client has left, as a node does. */
function hold() {
  const { promise: released, resolve: release } = Promise.withResolvers<void>();
  const { promise: arrived, resolve: arrive } = Promise.withResolvers<{ closed: Promise<unknown> }>();
  const { promise: ended, resolve: end } = Promise.withResolvers<void>();
  const fault: Fault = async (response, forward) => {
    arrive({ closed: once(response, "close") });
    await released;
    if (!response.destroyed) await pass(response, forward);
    end();
  };
  return { fault, arrived, release: () => (release(), ended) };
}

describe("generated calls", () => {
  /** A call on the keys below `prefix`. `versions` has what that side has last seen of each key. */
  type Step = (client: Client, prefix: string, versions: Map<string, string>) => Promise<unknown>;

  const encode = (text: string) => new TextEncoder().encode(text);
  const VALUES: [unknown, string?][] = [
    [7],
    [{ value: 'a "value": }', text: "ü\u2028😀", list: [1.5, null] }],
    ["x".repeat(10_000)],
    ["x".repeat(40_000)],
    [new Uint8Array([0, 255, 34])],
    [new Uint8Array()],
    [encode("tea"), "text/plain; charset=utf-8"],
    [encode(" 1.10\n"), "application/json"],
    [encode('{"a" : 12345678901234567890}'), "application/json"],
  ];
  // These are rare, because one of them can send all calls of its batch alone.
  const REFUSED_VALUES: typeof VALUES = [[encode("{"), "application/json"], [encode("a"), "no type"], [encode("a"), "a/b;\tc=d"], [new Uint8Array(2e6)]];
  const REFUSED_KEYS = ["", "nul\0", "k".repeat(70_000), "other/a"];
  const STALE = "019ab3f2c4d80000a1b2c3d4";

  function generateRound(random: (below: number) => number): Step[] {
    const pick = <T>(items: T[]) => items[random(items.length)]!;
    const names = range(60).map((number) => `k${number}`);
    const takeName = () => names.splice(random(names.length), 1)[0]!;
    const unwritten = [takeName(), takeName()];

    return range(8 + random(45)).map((): Step => {
      const [kind, name, ttlSeconds] = [random(12), takeName(), pick([undefined, 600])];
      const [value, mediaType] = pick(random(25) ? VALUES : REFUSED_VALUES);
      const [refusedKey, condition, readName] = [random(25) ? undefined : pick(REFUSED_KEYS), random(8), pick(unwritten)];
      const [ending, fromStore] = [random(12), !random(4)];

      const step = (client: Client, prefix: string, versions: Map<string, string>, signal?: AbortSignal) => {
        const key = refusedKey ?? prefix + name;
        const ifMatch = [versions.get(key) ?? STALE, STALE, "*"][condition];
        if (kind < 3) return client.get(key, { fromStore, signal });
        if (kind < 4) return client.get(prefix + readName, { signal });
        if (kind < 8) return client.put(key, value, { mediaType, ttlSeconds, ifMatch, ifAbsent: condition === 3, signal });
        if (kind < 9) return client.delete(key, { ifMatch, signal });
        if (kind < 10) return client.increment(key, 2, { maximum: 5, ttlSeconds, signal });
        return client.increment(`${prefix}shared`, 1, { signal }).then(() => "counted"); // the order is free
      };
      return (client, prefix, versions) => {
        const controller = ending < 3 ? new AbortController() : undefined;
        if (ending === 0) controller?.abort("before");
        const result = step(client, prefix, versions, controller?.signal);
        if (ending === 1) controller?.abort("at once");
        return result;
      };
    });
  }

  /** Return what must be equal on both sides. */
  function describeResult(result: any, prefix: string): unknown {
    if (result instanceof Value) {
      const digest = createHash("sha256").update(result.bytes).digest("hex");
      return [digest, result.bytes.buffer.byteLength, result.mediaType, Boolean(result.expiresAt)];
    }
    if (!(result instanceof KvcoreError)) return result?.key ? [result.key.replace(prefix, ""), result.stored] : result;

    // After a lost response, a refusal cannot speak for the first attempt, so it becomes the cause of an outage.
    const error: any = result.cause instanceof KvcoreError ? result.cause : result;
    const message = error.message.replace(prefix, "").replace(/^http:\S+ |[0-9a-f]{24,}/g, "");
    return [error.name, error.type, error.status, error.outcome, Boolean(error.version), message];
  }

  async function readState(prefix: string): Promise<Map<string, Value>> {
    const keys = [...range(60).map((number) => `${prefix}k${number}`), `${prefix}shared`];
    const state = new Map<string, Value>();
    for (const key of keys) {
      const value = await direct.get(key);
      if (value) state.set(key, value);
    }
    return state;
  }

  test.each(range(Number(process.env.KVCORE_SEEDS ?? 4)))("give the same results alone and joined, seed %i", async (seed) => {
    let state = seed + 1;
    const random = (below: number) => Math.floor(((state = (state * 48_271) % 2_147_483_647) / 2_147_483_647) * below);
    const FAULTS = [lose, lose, refuse(503, "unavailable", "not-applied"), refuse(413, "batch-too-large")];
    // A single call would not be refused as a batch.
    const meet = (fault: Fault): Fault => (response, forward) =>
      (fault === FAULTS[3] && !response.req.url!.includes("/batch") ? pass : fault)(response, forward);
    const faults = range(5000).map(() => meet(FAULTS[random(24)] ?? pass));
    const proxy = await connect(faults, { retries: { tries: 20 } });
    const sides = [newKey(), newKey()].map((prefix) => ({ prefix, versions: new Map<string, string>() }));
    const [alone, joined] = sides as [(typeof sides)[0], (typeof sides)[0]];

    for (const _ of range(12)) {
      const steps = generateRound(random);
      const run = (step: Step, client: Client, { prefix, versions }: typeof alone) =>
        step(client, prefix, versions).then(
          (result) => describeResult(result, prefix),
          (error) => describeResult(error, prefix),
        );

      const expected = [];
      for (const step of steps) expected.push(await run(step, direct, alone));
      expect(await Promise.all(steps.map((step) => run(step, proxy.client, joined)))).toEqual(expected);

      const states = [];
      for (const side of sides) {
        const entries = [...(await readState(side.prefix))];
        side.versions = new Map(entries.map(([key, value]) => [key, value.version]));
        states.push(entries.map(([key, value]) => [key.replace(side.prefix, ""), describeResult(value, "")]));
      }
      expect(states[1]).toEqual(states[0]);
    }
    expect(listPaths(proxy).filter((path) => path === "/batch").length).toBeGreaterThan(12);
  });
});

test.each([
  [7, Array(7).fill("/raw")],
  [8, ["/batch"]],
  [64, Array(2).fill("/batch")],
  [1000, Array(7).fill("/batch")],
])("%i reads at once need these requests", async (count, paths) => {
  const proxy = await connect();
  const prefix = newKey();
  await Promise.all(range(count).map((number) => proxy.client.get(prefix + number)));
  expect(listPaths(proxy)).toEqual(paths);
});

test("readers of one key get their own bytes", async () => {
  const key = newKey();
  await direct.put(key, 1);
  const values = await Promise.all(range(8).map(() => direct.get(key)));
  expect(new Set(values.map((value) => value!.bytes.buffer)).size).toBe(8);
});

test("reads of large values go alone, until the values are small again", async () => {
  const proxy = await connect();
  const [large, small] = [newKey(), newKey()];
  await direct.putMany([[large, "x".repeat(100_000)], [small, 1]]);
  const read = async (key: string) => {
    proxy.requests.length = 0;
    await Promise.all(range(64).map(() => proxy.client.get(key)));
    return proxy.requests.length;
  };
  expect([await read(large), await read(large), await read(small), await read(small)]).toEqual([2, 64, 64, 2]);
});

test("a read and the renewal of a lock wait for no write", async () => {
  const holds = range(64).map(hold);
  const proxy = await connect([pass, ...holds.map(({ fault }) => fault)]);
  const key = newKey();
  await proxy.client.lock(
    newKey(),
    async (lock) => {
      const writes = Promise.all(range(100).map((number) => proxy.client.put(key, number)));
      await Promise.all(holds.map(({ arrived }) => arrived));
      expect(await Promise.all(range(10).map(() => proxy.client.get(key)))).toEqual(Array(10).fill(undefined));
      await lock.put(`${key}carried`, 1);
      await Promise.all([...holds.map(({ release }) => release()), writes]);
    },
    { keys: { [`${key}carried`]: 0 } },
  );
});

test("an aborted read leaves its batch to the others", async () => {
  const held = hold();
  const proxy = await connect([held.fault]);
  const controller = new AbortController();
  const aborted = proxy.client.get(newKey(), { signal: controller.signal }).catch((reason) => reason);
  const others = Promise.all(range(8).map(() => proxy.client.get(newKey())));

  await held.arrived;
  controller.abort("left");
  expect(await aborted).toBe("left");
  await held.release();
  expect([await others, listPaths(proxy)]).toEqual([Array(8).fill(undefined), ["/batch"]]);
});

test.each([1, 8])("%i aborted writes do not overwrite later ones", async (count) => {
  const holds = [hold(), hold()];
  const proxy = await connect(holds.map(({ fault }) => fault), { retries: { tries: 1 } });
  const keys = range(count).map(newKey);
  const controller = new AbortController();
  const aborted = Promise.allSettled(keys.map((key) => proxy.client.put(key, "old", { signal: controller.signal })));
  const others = Promise.all(range(8).map(() => proxy.client.put(newKey(), 1)));

  const requests = await Promise.all(holds.map(({ arrived }) => arrived));
  controller.abort();
  await Promise.all([aborted, Promise.race(requests.map(({ closed }) => closed))]);
  await Promise.all(keys.map((key) => proxy.client.put(key, "new")));
  await Promise.all([...holds.map(({ release }) => release()), others]);
  expect((await direct.getMany(keys)).map((value) => value?.json())).toEqual(keys.map(() => "new"));
});

test.each([403, 404, 405, 413])("calls go alone if a proxy responds to a batch with %i", async (status) => {
  const proxy = await connect([respond(status)], { retries: { tries: 1 } });
  const key = newKey();
  await Promise.all(range(8).map(() => proxy.client.increment(key, 1, { idempotencyKey: false })));
  expect((await direct.get(key))?.json()).toBe(8);

  await Promise.all(range(8).map(() => proxy.client.get(newKey())));
  expect(listPaths(proxy).filter((path) => path === "/batch")).toHaveLength(1);
});

test("reads go alone if a proxy has lost the node of their batch, because it would repeat a GET", async () => {
  const proxy = await connect([respond(502)], { retries: { tries: 1 } });
  expect(await Promise.all(range(8).map(() => proxy.client.get(newKey())))).toEqual(Array(8).fill(undefined));
});

test.each(["x", "茶"])("no batch of %s is so large that a node treats it as heavy", async (letter) => {
  const proxy = await connect();
  await Promise.all(range(64).map(() => proxy.client.put(newKey(), letter.repeat(15_000))));
  expect(listPaths(proxy)).toContain("/batch");
  expect(Math.max(...proxy.requests.map(({ headers }) => Number(headers["content-length"])))).toBeLessThan(256 << 10);
});

test("timers that are faked before the import hold no batch back", () => {
  const program = `globalThis.setImmediate = () => {};
    const client = new (require("kvcore").Client)("${url}", { token: "${token}" });
    Promise.all(Array.from({ length: 8 }, () => client.get("${newKey()}"))).then(({ length }) => console.log(length + ""));
    globalThis.fetch = async () => Response.json({ data: [{ status: 404, problem: { type: "/problems/key-not-found" } }] });`;
  expect(execFileSync("node", ["--input-type=commonjs", "-e", program], { encoding: "utf8" })).toBe("8\n");
});

test("a lost batch is not repeated for calls that could count twice", async () => {
  const proxy = await connect([lose]);
  const key = newKey();
  const increment = (number: number) => proxy.client.increment(key, 1, number % 2 ? { idempotencyKey: false } : {});
  const results = await Promise.all(range(8).map((number) => increment(number).catch((error) => error)));
  expect(results.map((result) => result.outcome)).toEqual(range(8).map((number) => (number % 2 ? "unknown" : undefined)));
  expect([new Set(results).size, (await direct.get(key))?.json()]).toEqual([8, 8]);
});

test("an operation that meets an outage has the error of a single request", async () => {
  const problem = { ...buildProblem(503, "unavailable", "unknown"), failover: true };
  const body = JSON.stringify({ data: range(8).map(() => ({ status: 503, problem })) });
  const proxy = await connect([(response) => send(response, { status: 200, body })], { retries: { tries: 1 } });
  const errors = await Promise.all(range(8).map(() => proxy.client.put(newKey(), 1).catch((error) => error)));
  expect(errors[7]).toMatchObject({ name: "UnavailableError", outcome: "unknown", isFailover: true, retryAfterMs: 1000 });
});

test("in Node.js, calls of different events share a batch, also with fake timers", async () => {
  const proxy = await connect();
  const reads = range(30).map(() => new Promise((resolve) => setImmediate(() => resolve(proxy.client.get(newKey())))));
  await Promise.all(reads);
  expect(listPaths(proxy).sort()).toEqual(["/batch", ...Array(7).fill("/raw")]);

  vi.useFakeTimers({ toFake: ["setImmediate"] });
  onTestFinished(() => void vi.useRealTimers());
  const client = new Client(url, { token });
  const fetch = vi.spyOn(globalThis, "fetch").mockRejectedValue(Object.assign(new Error(), { digest: "NEXT_" }));
  onTestFinished(() => fetch.mockRestore());
  await Promise.allSettled(range(8).map(() => client.get("a")));
  expect(fetch).toHaveBeenCalledOnce();
});

test("outside Node.js, only the calls that start together share a batch", async () => {
  vi.stubGlobal("navigator", { userAgent: "Cloudflare-Workers" });
  onTestFinished(() => void vi.unstubAllGlobals());
  const proxy = await connect();
  const readAll = () => Promise.all(range(8).map(() => proxy.client.get(newKey())));
  await Promise.all(range(3).map(() => new Promise((resolve) => setImmediate(() => resolve(readAll())))));
  expect(listPaths(proxy)).toEqual(Array(3).fill("/batch"));
});

test("another fetch runs in the context of each caller, so nobody borrows a token", async () => {
  const tokens = new AsyncLocalStorage<string>();
  const addToken = (target: string | URL | Request, init?: RequestInit) =>
    fetch(target, { ...init, headers: { ...init?.headers, Authorization: `Bearer ${tokens.getStore()}` } });
  const client = new Client(url, { fetch: addToken });
  const read = () => client.get(newKey()).catch((error) => error.status);
  const results = await Promise.all(range(8).map((number) => tokens.run(number ? "wrong" : token, read)));
  expect(results).toEqual([undefined, ...Array(7).fill(401)]);
});

test("outside Node.js, the retries of a batch keep the limit of concurrent requests", async () => {
  let [active, peak] = [0, 0];
  const fail = async () => {
    peak = Math.max(peak, ++active);
    await new Promise((resolve) => setTimeout(resolve, 20));
    active--;
    return new Response("", { status: 503 });
  };
  vi.stubGlobal("navigator", { userAgent: "Cloudflare-Workers" });
  vi.stubGlobal("fetch", fail);
  onTestFinished(() => void vi.unstubAllGlobals());
  const client = new Client(url, { retries: { tries: 2, initialDelayMs: 5 } });
  await Promise.allSettled(range(200).map((number) => client.get(`k${number}`)));
  expect(peak).toBe(64);
});

test("in Next.js, each call has a fetch of its own", async () => {
  const mark = Symbol.for("next-patch");
  Reflect.set(globalThis, mark, true);
  onTestFinished(() => void Reflect.deleteProperty(globalThis, mark));
  const proxy = await connect();
  await Promise.all(range(8).map(() => proxy.client.get(newKey())));
  expect(listPaths(proxy)).toEqual(Array(8).fill("/raw"));
});

test("the calls of Keyv are joined too", async () => {
  const proxy = await connect();
  const store = new KeyvStore(proxy.url, { token, prefix: newKey() });
  const forAll = (call: (key: string) => Promise<unknown>) => Promise.all(range(20).map((number) => call(`k${number}`)));

  await forAll((key) => store.set(key, key));
  expect((await forAll((key) => store.get(key)))[19]).toBe("k19");
  expect(await forAll((key) => store.delete(key))).toEqual(Array(20).fill(true));
  expect(listPaths(proxy)).toEqual(Array(4).fill("/batch"));
});
