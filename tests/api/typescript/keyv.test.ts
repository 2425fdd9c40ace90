/** What Keyv's suite does not test, and Keyv 6, for which it has no release. */

import Keyv5, { type KeyvStoreAdapter } from "keyv";
import Keyv6 from "keyv6";
import { KeyvStore } from "kvcore/keyv";
import { describe, expect, onTestFinished, test, vi } from "vitest";
import { buildProblem, client, collect, type Fault, newKey, pass, send, startProxy, url } from "./support.js";

const VERSIONS = {
  5: (store: KeyvStore, namespace?: string) =>
    new Keyv5(store satisfies KeyvStoreAdapter, { namespace, throwOnErrors: true }),
  6: (store: KeyvStore, namespace?: string) => new Keyv6({ store, namespace }),
};

test.each([
  ["get", ["k"]],
  ["getMany", [["k"]]],
  ["set", ["k", 1]],
  ["setMany", [[{ key: "k", value: 1 }]]],
  ["delete", ["k"]],
  ["clear", []],
])("%s gives up after 5 s for all its requests", async (method, values) => {
  vi.useFakeTimers({ toFake: ["setTimeout", "clearTimeout", "performance"] });
  onTestFinished(() => void vi.useRealTimers());
  const store: any = new KeyvStore(url, { fetch: () => new Promise(() => {}) });
  const onError = vi.fn();
  store[method](...values).catch(onError);

  await vi.advanceTimersByTimeAsync(4990);
  expect(onError).not.toHaveBeenCalled();

  await vi.advanceTimersByTimeAsync(20);
  expect(onError.mock.calls).toMatchObject([[{ name: "UnavailableError" }]]);
});

test("namespaces of Keyv 5 on one store see only their own entries, or throw", async () => {
  const prefix = newKey();
  const store = new KeyvStore(url, { prefix });
  const names = ["a", "ab", "c"];
  const all = names.map((name) => VERSIONS[5](store, name));
  for (const keyv of all) await keyv.set("k", keyv.namespace);
  for (const keyv of all) await expect(keyv.clear()).rejects.toThrow(/a KeyvStore for each Keyv/);
  for (const [index, keyv] of all.entries()) {
    const name = names[index];
    expect(await collect(keyv.iterator!(undefined))).toEqual([["k", name]]);
    expect(await VERSIONS[5](new KeyvStore(url, { prefix }), name).get("k")).toBe(name);
    expect([await keyv.getMany(["k", "c:k"]), await keyv.delete("k")]).toEqual([[name, undefined], true]);
  }
  const unprefixed = new Keyv5({ store, namespace: "d", useKeyPrefix: false, throwOnErrors: true });
  await expect(unprefixed.set("k", 1)).rejects.toThrow(/a KeyvStore for each Keyv/);
  await expect(unprefixed.get("k")).rejects.toThrow(/a KeyvStore for each Keyv/);
});

test.each([1n, new Date(0)])("without Keyv's serializer, %o is refused and leaves no old value", async (value) => {
  const store = new KeyvStore(url, { prefix: newKey() });
  await store.set("k", "old");
  await expect(store.set("k", { value })).rejects.toThrow(TypeError);
  await expect(store.setMany([{ key: "k", value }])).rejects.toThrow(TypeError);
  expect(await store.get("k")).toBeUndefined();
});

describe.each(Object.entries(VERSIONS))("Keyv %s", (version, create) => {
  const open = (namespace?: string, prefix = newKey()): any => create(new KeyvStore(url, { prefix }), namespace);

  test("clear and iterator cover one namespace only", async () => {
    const prefix = newKey();
    const [first, ...others] = [undefined, "a", "a/b", "a:b", "a%2Fb", "ab"].map((name) => open(name, prefix));
    for (const keyv of [first, ...others]) await keyv.set("b/k", 1);
    await first.clear();
    expect(await collect(others[0].iterator())).toEqual([["b/k", 1]]);
    await others[0].clear();
    expect((await collect(client.deletions())).filter((deletion) => deletion.prefix.startsWith(prefix))).toEqual([]);
    expect(await Promise.all([first, ...others].map((keyv) => keyv.has("b/k")))).toEqual([
      false,
      false,
      true,
      true,
      true,
      true,
    ]);
  });

  test("many keys are written, read and deleted", async () => {
    const keyv = open();
    const entries = [
      { key: "a", value: "\ud800" },
      { key: "..", value: Buffer.from("b"), ttl: 600_000 },
    ];
    expect(await keyv.setMany(entries)).toEqual([true, true]);
    expect(await keyv.getMany(["a", "x", "..", "a"])).toEqual(["\ud800", undefined, Buffer.from("b"), "\ud800"]);
    expect(await keyv.hasMany(["a", "x"])).toEqual([true, false]);
    expect(await keyv.deleteMany(["a", "x"])).toEqual([true, false]);
    expect(await keyv.deleteMany([".."])).toEqual(version === "5" ? true : [true]);
  });

  test("a TTL is exact, although kvcore rounds it up", async () => {
    const prefix = newKey();
    const keyv = open("a", prefix);
    const start = Date.now();
    vi.useFakeTimers({ toFake: ["Date"], now: start });
    onTestFinished(() => void vi.useRealTimers());
    await keyv.set("k", 1, 600_001);
    expect((await client.page(prefix)).items[0]!.expiresAt!.getTime()).toBeGreaterThanOrEqual(start + 601_000);
    expect(await keyv.has("k")).toBe(true);
    vi.setSystemTime(start + 600_002);
    expect([await keyv.has("k"), await keyv.hasMany(["k"]), await keyv.delete("k")]).toEqual([false, [false], false]);
    for (const ttl of [0.5, -1, 0, 1e15, Infinity]) expect(await keyv.set("k", 1, ttl)).toBe(true);
  });

  test("only one of concurrent deletes returns true", async () => {
    const keyv = open();
    await keyv.set("k", 1);
    const results = await Promise.all(Array.from({ length: 10 }, () => keyv.delete("k")));
    expect(results.filter(Boolean)).toEqual([true]);
  });

  test("a slow delete leaves a newer value alone", async () => {
    const prefix = newKey();
    const keyv = open("a", prefix);
    await keyv.set("k", 1);
    const proxy = await startProxy([pass, async (...request) => (await keyv.set("k", 2), pass(...request))]);
    await create(new KeyvStore(proxy.url, { prefix }), "a").delete("k");
    expect(await keyv.get("k")).toBe(2);
  });

  test("a store refuses a second namespace that it cannot tell from the first", async () => {
    const pairs = [[undefined, "b"], ["a", "a:b"], ["a:b", "a"], version === "5" ? ["a", undefined] : ["a", "b"]];
    for (const [first, second] of pairs) {
      const store = new KeyvStore(url, { prefix: newKey() });
      const keyv: any = create(store, first);
      expect(() => create(store, second)).toThrow(/a KeyvStore for each Keyv/);
      await keyv.set("k", 1);
      expect([store.namespace, await (create(store, first) as any).get("k")]).toEqual([first, 1]);
    }
  });

  test("the only Keyv of a store can change its namespace", async () => {
    const prefix = newKey();
    const store = new KeyvStore(url, { prefix }).on("error", () => {});
    const keyv: any = create(store, "a");
    keyv.namespace = "b";
    await keyv.set("k", 1);
    expect(await open("b", prefix).get("k")).toBe(1);
  });

  test("a prefix does not run into the namespace", async () => {
    const prefix = newKey();
    const keyv = open("bc", `${prefix}a`);
    await keyv.set("k", 1);
    await open("c", `${prefix}ab`).clear();
    expect(await keyv.get("k")).toBe(1);
  });

  const CALLS: Record<string, (keyv: any) => Promise<unknown>> = {
    get: (keyv) => keyv.get("k"),
    getMany: (keyv) => keyv.getMany(["k", "l"]),
    has: (keyv) => keyv.has("k"),
    hasMany: (keyv) => keyv.hasMany(["k", "l"]),
    set: (keyv) => keyv.set("k", 1),
    setMany: (keyv) => keyv.setMany([{ key: "k", value: 1 }]),
    delete: (keyv) => keyv.delete("k"),
    deleteMany: (keyv) => keyv.deleteMany(["k", "l"]),
    clear: (keyv) => keyv.clear(),
    iterator: (keyv) => collect(keyv.iterator()),
  };

  describe.each([
    ["is down", "http://127.0.0.1:2", { name: "UnavailableError" }],
    ["refuses the token", process.env.KVCORE_LIMITED_URL!, { status: 401 }],
  ])("if the node %s", (_, url, error) => {
    const openStore = () => new KeyvStore(url, { token: "wrong", retries: { tries: 1 } });

    test.each(Object.entries(CALLS))("%s throws", async (_, call) => {
      await expect(call(create(openStore()))).rejects.toMatchObject(error);
    });

    test("a get that Keyv turns into a miss emits its error once", async () => {
      const keyv: any = version === "5" ? new Keyv5(openStore()) : create(openStore());
      const listener = vi.fn();
      keyv.on("error", listener);
      await keyv.get("k");
      expect(listener.mock.calls).toMatchObject([[error]]);
    });
  });

  test.each([2 ** 20, 9 * 2 ** 20])("a value of %i bytes is refused, and leaves no old one", async (size) => {
    const keyv = open();
    const large = { key: "k", value: "".padEnd(size) };
    const writes = [
      () => keyv.set(large.key, large.value),
      () => keyv.setMany([large]),
      () => keyv.setMany([large, { key: "l", value: "new" }]),
    ];
    for (const write of writes) {
      await keyv.set("k", "old");
      await expect(write()).rejects.toMatchObject({ status: 413 });
      expect(await keyv.has("k")).toBe(false);
    }
    expect(await keyv.get("l")).toBe("new");
  });

  const failSecond: Fault = async (response, forward) => {
    const { data } = JSON.parse(String((await forward()).body));
    data[1] = { status: 503, key: data[1].key, problem: buildProblem(503, "unavailable", "unknown") };
    send(response, { status: 200, body: JSON.stringify({ data }) });
  };

  test.each([
    ["getMany", ["k", "l"], [failSecond], [1, 1]],
    ["hasMany", ["k", "l"], [failSecond], [1, 1]],
    ["setMany", ["k", "l"].map((key) => ({ key, value: 2 })), [failSecond], [2, undefined]],
    ["deleteMany", ["k", "l"], [failSecond], [1, 1]],
    ["deleteMany", ["k", "l"], [pass, failSecond], [undefined, undefined]],
  ])("%s throws if a part of it fails (%#)", async (method, argument, faults, left) => {
    const prefix = newKey();
    const keyv = open("a", prefix);
    await keyv.setMany(["k", "l"].map((key) => ({ key, value: 1 })));
    const proxy = await startProxy(faults);
    const failing: any = create(new KeyvStore(proxy.url, { prefix, retries: { tries: 1 } }), "a");
    await expect(failing[method](argument)).rejects.toMatchObject({ name: "UnavailableError" });
    expect(await keyv.getMany(["k", "l"])).toEqual(left);
  });
});
