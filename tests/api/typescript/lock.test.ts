import { once } from "node:events";
import { hostname } from "node:os";
import { setTimeout as sleep } from "node:timers/promises";
import { type Lock, LockLostError, LockTimeoutError } from "kvcore";
import { expect, test, vi } from "vitest";
import { client, type Fault, lose, newKey, pass, refuse, startProxy, STORED } from "./support.js";

const hang: Fault = () => {};
const untilLost = (lock: Lock) => once(lock.lost, "abort");
const read = (key: string) => client.get(key, { fromStore: true });

test("holders take turns, and their fencing tokens rise", async () => {
  const name = newKey();
  const tokens: string[] = [];
  const work = async (lock: Lock) => {
    const count = tokens.push(lock.fencingToken);
    expect((await read(name))?.json()).toBe(lock.holder);
    expect(tokens.length).toBe(count);
    return count;
  };
  // Without the change feed, a waiter would wake only after the timeout of this test.
  const counts = await Promise.all(Array.from({ length: 8 }, () => client.lock(name, work, { ttlSeconds: 600 })));
  expect(counts.sort()).toEqual([1, 2, 3, 4, 5, 6, 7, 8]);
  expect(tokens).toEqual([...new Set(tokens)].sort());
  expect(await read(name)).toBeUndefined();
});

test("a wait ends with its timeout or its signal, and an error of the work releases the lock", async () => {
  const name = newKey();
  const work = vi.fn();
  const held = client.lock(name, async () => {
    for (const timeoutMs of [0, 100]) {
      await expect(client.lock(name, work, { timeoutMs })).rejects.toThrow(LockTimeoutError);
    }
    const signal = AbortSignal.timeout(100);
    await expect(client.lock(name, work, { signal })).rejects.toMatchObject({ name: "TimeoutError" });
    throw new RangeError("of the work");
  });
  await expect(held).rejects.toThrow(RangeError);
  expect([work.mock.calls, await read(name)]).toEqual([[], undefined]);
});

test("a waiter warns only of a key without an expiry", async () => {
  const [held, data] = [newKey(), newKey()];
  await client.put(held, "other", { ...STORED, ttlSeconds: 600 });
  await client.put(data, 12, STORED);
  const warn = vi.spyOn(console, "warn").mockImplementation(() => void client.delete(data, STORED));
  await expect(client.lock(held, () => {}, { timeoutMs: 200 })).rejects.toThrow(LockTimeoutError);
  await client.lock(data, () => {});
  expect(warn.mock.calls).toEqual([[expect.stringContaining(data)]]);
  warn.mockRestore();
});

test("a failed release gives a warning, and the result of the work", async () => {
  const name = newKey();
  const proxy = await startProxy([pass, refuse(503, "unavailable")], { retries: { tries: 1 } });
  const warn = vi.spyOn(console, "warn").mockImplementation(() => {});
  expect(await proxy.client.lock(name, () => "done")).toBe("done");
  expect(warn.mock.calls).toEqual([[expect.stringContaining(`"${name}" may stay until it expires`)]]);
  warn.mockRestore();
});

test("renewals outlast the TTL, despite a failed one and a busy client", async () => {
  const name = newKey();
  const proxy = await startProxy([pass, ...Array(64).fill(hang), lose]);
  const busy = new AbortController();
  const work = async (lock: Lock) => {
    // Transactions are never joined, and take the slots of writes, which a renewal would need.
    const occupy = () => proxy.client.transaction([{ op: "delete", key: newKey() }], { signal: busy.signal });
    for (let count = 0; count < 64; count++) occupy().catch(() => {});
    await sleep(9500); // longer than the TTL
    await client.transaction([lock.check()]);
    return lock;
  };
  // The proxy assigns its faults in order, so all 64 must arrive before the first renewal, at a sixth of the TTL.
  // With the default TTL, they would time out before the lock is lost, and the client would no longer be busy.
  const lock = await proxy.client.lock(name, work, { ttlSeconds: 9 }).finally(() => busy.abort());
  expect([lock.lost.aborted, lock.remainingMs]).toEqual([false, 0]);
});

test.each([
  ["at a renewal", untilLost],
  ["at the release", () => {}],
])("a lock whose key was replaced is lost %s, and leaves that key alone", async (_, wait) => {
  const name = newKey();
  const work = async (lock: Lock) => {
    await client.put(name, "another holder", STORED);
    await expect(client.transaction([lock.check()])).rejects.toMatchObject({ status: 412 });
    await wait(lock);
  };
  await expect(client.lock(name, work, { ttlSeconds: 3 })).rejects.toThrow(/was changed/);
  expect((await read(name))?.json()).toBe("another holder");
});

test("a holder that is cut off learns of the loss before the next one starts", async () => {
  const name = newKey();
  const proxy = await startProxy([pass, ...Array(100).fill(hang)]);
  const work = async (first: Lock) => {
    const { lost } = first;
    const state = await client.lock(name, (second) => [lost.aborted, second.fencingToken > first.fencingToken]);
    expect(state).toEqual([true, true]);
  };
  await expect(proxy.client.lock(name, work, { ttlSeconds: 2 })).rejects.toThrow(LockLostError);
});

test("a blocked event loop and a refused renewal lose the lock", async () => {
  const block = () => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 850);
  await expect(client.lock(newKey(), block, { ttlSeconds: 1 })).rejects.toThrow(/not renewed in time/);
  const proxy = await startProxy([pass, refuse(401, "unauthenticated")]);
  await expect(proxy.client.lock(newKey(), untilLost, { ttlSeconds: 3 })).rejects.toThrow(/was refused/);
});

test("lost responses do not lose the lock", async () => {
  const name = newKey();
  const proxy = await startProxy([lose, pass, lose]);
  expect(await proxy.client.lock(name, () => "done", { timeoutMs: 0 })).toBe("done");
  expect(await read(name)).toBeUndefined();
});

test("a request that was given up cannot take the lock later", async () => {
  const name = newKey();
  const controller = new AbortController();
  let deliver: (() => Promise<unknown>) | undefined;
  const proxy = await startProxy([(_, forward) => ((deliver = forward), controller.abort("stop"))]);
  await expect(proxy.client.lock(name, () => {}, { signal: controller.signal })).rejects.toBe("stop");
  await deliver!();
  expect(await read(name)).toBeUndefined();
});

test("a response that comes after the lock has passed on does not start the work", async () => {
  const name = newKey();
  const late: Fault = async (response, forward) => {
    const reply = await forward();
    await client.lock(name, () => {});
    await pass(response, async () => reply);
  };
  const proxy = await startProxy([late]);
  await proxy.client.lock(name, (lock) => client.transaction([lock.check()]), { ttlSeconds: 2 });
});

test("a waiter polls without a change feed, and outlasts an outage", async () => {
  const name = newKey();
  await client.put(name, "another holder", STORED);
  const release: Fault = async (...request) => (await client.delete(name, STORED), pass(...request));
  const faults = [pass, refuse(501, "unsupported"), pass, refuse(503, "unavailable"), release];
  const proxy = await startProxy(faults, { retries: { tries: 1 } });
  expect(await proxy.client.lock(name, () => "done")).toBe("done");
  proxy.stop();
  await expect(proxy.client.lock(name, () => {})).rejects.toMatchObject({ name: "UnavailableError" });
});

test.each([{ ttlSeconds: 0 }, { ttlSeconds: 1.5 }, { timeoutMs: -1 }, { timeoutMs: NaN }, { ttl: 5 }])(
  "%o is refused",
  async (options) => {
    await expect(client.lock("k", () => {}, options as object)).rejects.toThrow(TypeError);
  },
);

test("a waiter does not read the key for each renewal", async () => {
  const name = newKey();
  const proxy = await startProxy();
  let waiting: Promise<void> | undefined;
  const work = async () => {
    waiting = proxy.client.lock(name, () => {});
    await vi.waitUntil(() => proxy.requests.filter(({ method }) => method === "GET").length > 6, { timeout: 30_000 });
    // The first try, and one read.
    expect(proxy.requests.filter(({ method }) => method === "POST").length).toBe(2);
  };
  await client.lock(name, work, { ttlSeconds: 3 });
  await waiting;
});

test("a lock with the default TTL outlasts 15 seconds in which all requests are dropped", async () => {
  // The outage begins just before the first renewal.
  let endsAt: number | undefined;
  const drop: Fault = (response, forward) =>
    performance.now() < (endsAt ??= performance.now() + 15_000) ? undefined : pass(response, forward);
  const proxy = await startProxy([pass, ...Array(30).fill(drop)]);
  await proxy.client.lock(newKey(), () => sleep(26_000));
});

const readAll = async (prefix: string) =>
  Object.fromEntries([...(await client.snapshot(prefix))].map(([key, value]) => [key.slice(prefix.length), value.json()]));

test("a waiter learns who holds the lock, and a failed condition names its key", async () => {
  const name = newKey();
  for (const owner of [undefined, "Zoë's job"]) {
    const work = async ({ holder }: Lock) => {
      expect(holder.startsWith(`${owner ?? `${hostname()}_${process.pid}`}_`)).toBe(true);
      const error = { holder, message: expect.stringContaining(holder) };
      await expect(client.lock(name, () => {}, { timeoutMs: 0 })).rejects.toMatchObject(error);
    };
    await client.lock(name, work, { owner });
  }

  const ifMatch = "*";
  for (const write of [
    () => client.put(name, 1, { ifMatch }),
    () => client.delete(name, { ifMatch }),
    () => client.increment(name, 1, { maximum: 0 }),
    () => client.transaction([{ op: "get", key: "other" }, { op: "check", key: name, ifMatch }]),
    async () => Promise.reject((await client.batch([{ op: "delete", key: name, ifMatch }]))[0]),
  ]) {
    await expect(write()).rejects.toThrow(`(key "${name}")`);
  }
});

test("its keys come, stay and go with it, unless somebody else writes them", async () => {
  const warn = vi.spyOn(console, "warn").mockImplementation(() => {});
  const prefix = newKey();
  const keys = new Map(["kept", "changed", "deleted"].map((name) => [prefix + name, { by: "holder" }]));
  const work = async (lock: Lock) => {
    await Promise.all([1, 2, 3].map((load) => lock.put(`${prefix}load`, load)));
    await client.put(`${prefix}changed`, "other");
    await client.delete(`${prefix}deleted`);
    await sleep(4000); // longer than the TTL
    expect(await readAll(prefix)).toEqual({ kept: { by: "holder" }, changed: "other", load: 3 });
    expect(lock.carriedKeys).toEqual(new Set([`${prefix}kept`, `${prefix}load`]));
    return lock;
  };
  const lock = await client.lock(newKey(), work, { ttlSeconds: 3, keys });
  expect(await readAll(prefix)).toEqual({ changed: "other" });
  expect(warn).toHaveBeenCalledWith(expect.stringContaining("no longer carries"));
  await expect(lock.put(`${prefix}late`, 1)).rejects.toThrow(/until the work/);
  warn.mockRestore();
});

test.each(["lost", "late"])("a put whose request or response is %s leaves no key behind", async (kind) => {
  const prefix = newKey();
  let deliver: (() => Promise<unknown>) | undefined;
  const late: Fault = (response, forward) => ((deliver = forward), response.destroy());
  // The requests acquire the lock, read the new key, and write it.
  const proxy = await startProxy([pass, pass, kind === "lost" ? lose : late], { retries: { tries: 1 } });
  const work = async (lock: Lock) => {
    await expect(lock.put(`${prefix}b`, 2)).rejects.toMatchObject({ outcome: "unknown" });
    await lock.put(`${prefix}a`, 3);
    await deliver?.();
    const values = [...(await client.snapshot(prefix)).values()];
    expect([values.length, new Set(values.map(({ expiresAt }) => Number(expiresAt))).size]).toEqual([kind === "lost" ? 3 : 2, 1]);
  };
  await proxy.client.lock(`${prefix}lock`, work, { keys: { [`${prefix}a`]: 1 } });
  expect(await readAll(prefix)).toEqual({});
});

test.each([pass, lose])("large values of others cost no lock (%#)", async (fault) => {
  const warn = vi.spyOn(console, "warn").mockImplementation(() => {});
  const prefix = newKey();
  const names = Array.from({ length: 10 }, (_, number) => prefix + number);
  const proxy = await startProxy([pass, fault], { retries: { tries: 1 } });
  const work = async (lock: Lock) => {
    await lock.put(names[0]!, 2).catch(() => {});
    await client.putMany(names.slice(1).map((name) => [name, "x".repeat(1_000_000)] as const), STORED);
    await lock.put(names[0]!, 3);
    expect([...lock.carriedKeys]).toEqual([names[0]]);
  };
  await proxy.client.lock(newKey(), work, { ttlSeconds: 600, keys: new Map(names.map((name) => [name, 1])) });
  expect((await client.deletePrefix(prefix, { undo: false })).deleted).toBe(9);
  warn.mockRestore();
});

test("a deposed holder leaves the keys of its successor", async () => {
  const prefix = newKey();
  const [name, keys] = [newKey(), { [`${prefix}leader`]: "same" }];
  const work = async (deposed: Lock) => {
    await client.delete(name);
    const succeed = async () => {
      await expect(deposed.put(`${prefix}leader`, "deposed")).rejects.toThrow(LockLostError);
      expect([deposed.lost.aborted, await readAll(prefix)]).toEqual([true, { leader: "same" }]);
    };
    await client.lock(name, succeed, { keys });
  };
  await expect(client.lock(name, work, { keys })).rejects.toThrow(LockLostError);
});

test("refused keys leave nothing, and cost no lock", async () => {
  const prefix = newKey();
  const [name, large] = [`${prefix}lock`, "x".repeat(2 ** 20)];
  const many = new Map(Array.from({ length: 500 }, (_, number) => [prefix + number, 1]));
  await expect(client.lock(name, () => {}, { keys: many })).rejects.toThrow(/at most 499/);
  await expect(client.lock(name, () => {}, { keys: [name] as never })).rejects.toThrow(/object or a Map/);
  await expect(client.lock(name, () => {}, { keys: { [`${prefix}a`]: large } })).rejects.toMatchObject({ status: 413 });
  expect(await readAll(prefix)).toEqual({});

  await client.lock(name, async (lock) => {
    const message = expect.stringContaining(`the key "${prefix}a": `);
    await expect(lock.put(`${prefix}a`, large)).rejects.toMatchObject({ status: 413, message });
    await expect(lock.put(name, 1)).rejects.toThrow(/its own key/);
    await lock.put(`${prefix}b`, 1);
    expect(Object.keys(await readAll(prefix))).toEqual(["b", "lock"]);
  });
});
