/**
 * Leaving dead connections and addresses behind, in Node.js. `failures.py` of the Python client has the reasons.
 *
 * `fetch` can neither drop its connections nor choose an address. With HTTP/2, which it uses over TLS, even a timeout
 * does not end a dead connection. But its dispatcher, an `Agent` of undici, keeps a pool for each text that names an
 * origin. So a *route* hands requests to that same agent under another text, and keeps the agent's certificates.
 *
 * `fetch` does not tell which address has failed either. So after a failure, the client asks all addresses at once, and
 * takes the first that responds. The address that has probably failed is asked last.
 */

import { setAlarm, sleep } from "./waiting.js";

/** The part of undici's `Dispatcher` that `fetch` uses. */
export interface Dispatcher {
  dispatch(options: any, handler: any): boolean;
}

/** How requests reach the node. Without `address`, a new connection chooses among the addresses of the name. */
export interface Route {
  dispatcher: Dispatcher | undefined;
  address?: string | undefined;
}

type Lookup = (name: string, options: { all: true }, done: (error: unknown, found?: { address: string }[]) => void) => void;

/** A node and our configuration of NGINX serve this without a token or a backend. Any other response is as good. */
const PROBE_TARGET = "/problems/unavailable";
const PROBE_TIMEOUT_MS = 2000;
/** The probe of the address that has failed starts this much later than the others, or when they have failed. */
const HEAD_START_MS = 500;
const DOUBT_INTERVAL_MS = 5000;
const LOOKUP_INTERVAL_MS = 30_000;
const LOOKUP_TIMEOUT_MS = 500;
const MAX_CHOICE_MS = 2 * PROBE_TIMEOUT_MS;

/** Clients share the connections of their dispatcher. So they share what they learn, even if each lasts for one call. */
const routers = new WeakMap<object, Map<string, Router>>();

/** Return the router for the origin of a URL. Without `agent`, requests use the global dispatcher. */
export function getRouter(url: string, agent: Dispatcher | undefined): Router {
  const { origin } = new URL(url);
  const byOrigin = routers.get(agent ?? routers) ?? new Map<string, Router>();
  const router = byOrigin.get(origin) ?? new Router(origin, agent);
  routers.set(agent ?? routers, byOrigin.set(origin, router));
  return router;
}

/** The route to one origin. */
export class Router {
  readonly #origin: string;
  readonly #agent: Dispatcher | undefined;
  #route: Route | Promise<Route>;
  #addresses: string[] = [];
  #leftAt = -Infinity;
  #nextDoubtAt = -Infinity;
  #lookedUpAt = -Infinity;

  constructor(origin: string, agent: Dispatcher | undefined) {
    this.#origin = origin;
    this.#agent = agent;
    this.#route = { dispatcher: agent };
  }

  /** Return the route for a request that starts now. */
  get(): Route | Promise<Route> {
    // A choice never ends if a replaced `fetch` ignores its signal, or a test has dropped its timers.
    if (this.#route instanceof Promise && performance.now() - this.#leftAt > MAX_CHOICE_MS) this.#route = this.#build();

    const route = this.#route;
    if ("address" in route && performance.now() - this.#lookedUpAt > LOOKUP_INTERVAL_MS) {
      // The name may have moved to other machines.
      void this.#lookUp().then((addresses) => addresses.includes(route.address!) || this.leave(route));
    }
    return route;
  }

  /** Replace a route after a timeout or a broken connection, unless another request has done so. */
  leave(route: Route): void {
    if (route !== this.#route) return;

    this.#leftAt = performance.now();
    this.#route = this.#choose(route).then((next) => (this.#route = next));
  }

  /** Replace a route after a failure that all addresses may have, such as a 503. Requests use it until then. */
  doubt(route: Route): void {
    if (route !== this.#route || performance.now() < this.#nextDoubtAt) return;

    this.#nextDoubtAt = performance.now() + DOUBT_INTERVAL_MS;
    void this.#choose(route).then((next) => {
      if (route === this.#route) this.#route = next;
      // The failed address was only a guess, so the next failure must count too.
      if (next.address && !route.address) this.#nextDoubtAt = -Infinity;
    });
  }

  /** Return a route with new connections, if possible to another address. */
  async #choose(failed: Route): Promise<Route> {
    const addresses = isPlainAgent(this.#agent ?? getGlobalAgent(2)) ? await this.#lookUp() : [];
    if (addresses.length < 2) return this.#build();

    const controller = new AbortController();
    const { signal } = controller;
    const cancel = setAlarm(PROBE_TIMEOUT_MS, undefined, () => controller.abort());
    const probe = async (address: string) => {
      const route = this.#build(address);
      const init = { method: "HEAD", redirect: "manual", dispatcher: route.dispatcher, signal } as const;
      await fetch(this.#origin + PROBE_TARGET, init);
      return route;
    };

    const suspect = failed.address ?? addresses[0]!;
    const probes = addresses.filter((address) => address !== suspect).map(probe);
    if (addresses.includes(suspect)) {
      const headStart = Promise.race([sleep(HEAD_START_MS, signal), Promise.allSettled(probes)]);
      probes.push(headStart.then(() => probe(suspect)));
    }

    try {
      return await Promise.any(probes);
    } catch {
      return this.#build();
    } finally {
      cancel();
      controller.abort();
    }
  }

  #build(address?: string): Route {
    const { protocol, host, hostname, port } = new URL(this.#origin);
    const target = address === undefined ? hostname : address.includes(":") ? `[${address}]` : address;
    // The user makes the text unique, and is not sent. The header `Host` also decides which certificate is valid.
    const origin = `${protocol}//${crypto.randomUUID()}@${target}${port && `:${port}`}`;

    const dispatch: Dispatcher["dispatch"] = (options, handler) => {
      // A program can replace the global `fetch` with that of an older undici, which has a global agent of its own.
      const agent = this.#agent ?? getGlobalAgent("onRequestStart" in handler ? 2 : 1)!;
      if (!isPlainAgent(agent)) return agent.dispatch(options, handler);
      return agent.dispatch({ ...options, origin, headers: { ...options.headers, host } }, handler);
    };
    const dispatcher = isPlainAgent(this.#agent ?? getGlobalAgent(2)) ? { dispatch } : this.#agent;
    return address === undefined ? { dispatcher } : { dispatcher, address };
  }

  /** Return the addresses of the name. If the resolver fails or is slow, return those of its last response. */
  async #lookUp(): Promise<string[]> {
    this.#lookedUpAt = performance.now();
    const { lookup } = (globalThis as any).process.getBuiltinModule("node:dns") as { lookup: Lookup };

    let cancel = () => {};
    await new Promise<void>((resolve) => {
      cancel = setAlarm(LOOKUP_TIMEOUT_MS, undefined, resolve);
      lookup(new URL(this.#origin).hostname, { all: true }, (_, found) => {
        this.#addresses = found?.map(({ address }) => address) ?? this.#addresses;
        resolve();
      });
    }).catch(() => {});
    cancel();
    return this.#addresses;
  }
}

function getGlobalAgent(version: 1 | 2): Dispatcher | undefined {
  return (globalThis as any)[Symbol.for(`undici.globalDispatcher.${version}`)];
}

/**
 * Return true if a dispatcher connects to the origin that it gets, at the address that the system has for it.
 *
 * A proxy, a mock, an interceptor or a `lookup` of the program decides by the name, so their requests must stay as they
 * are. undici has no public way to read an agent's options. If its symbols change, no agent counts as plain.
 */
function isPlainAgent(agent: any): boolean {
  if (agent?.constructor?.name !== "Agent" || agent.dispatch !== agent.constructor.prototype.dispatch) return false;

  const read = (name: string) => agent[Object.getOwnPropertySymbols(agent).find(({ description }) => description === name)!];
  const { connect, lookup, maxOrigins } = read("options") ?? {};
  const choosesAddress = typeof connect === "function" || Boolean(connect?.lookup ?? lookup);
  return read("factory")?.name === "defaultFactory" && maxOrigins === Infinity && !choosesAddress;
}
