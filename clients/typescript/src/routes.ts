/**
 * Leaving dead connections and addresses behind, in Node.js. The rules are those of the Python client.
 *
 * `fetch` can neither drop its connections nor choose an address. With HTTP/2, which it uses over TLS, even a timeout
 * does not end a dead connection. But its dispatcher, an `Agent` of undici, keeps a pool for each text that names an
 * origin. So a *route* hands requests to that same agent under another text, and keeps the agent's certificates.
 *
 * `fetch` does not tell which address has failed either. So after a failure, the client asks all addresses at once, and
 * takes the first that responds.
 */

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
const OUTAGE_INTERVAL_MS = 5000;
const LOOKUP_INTERVAL_MS = 30_000;

/** The route to one URL. */
export class Router {
  readonly #url: string;
  readonly #agent: Dispatcher | undefined;
  #route: Route | Promise<Route>;
  #leftOutageAt = -Infinity;
  #lookedUpAt = -Infinity;

  /** Without `agent`, requests use the global dispatcher. */
  constructor(url: string, agent: Dispatcher | undefined) {
    this.#url = url;
    this.#agent = agent;
    this.#route = { dispatcher: agent };
  }

  /** Return the route for a request that starts now. */
  get(): Route | Promise<Route> {
    const route = this.#route;
    if ("address" in route && performance.now() - this.#lookedUpAt > LOOKUP_INTERVAL_MS) {
      // The name may have moved to other machines.
      void this.#lookUp().then((addresses) => addresses.length && !addresses.includes(route.address!) && this.leave(route));
    }
    return route;
  }

  /** Replace a route after a timeout or a broken connection, unless another request has done so. */
  leave(route: Route, { isResponding = false } = {}): void {
    if (route !== this.#route) return;
    this.#route = this.#choose(isResponding ? route : undefined).then((next) => (this.#route = next));
  }

  /** Replace a route whose machine may be cut off from the other servers. All respond alike if the database is down. */
  leaveOutage(route: Route): void {
    if (route !== this.#route || performance.now() - this.#leftOutageAt < OUTAGE_INTERVAL_MS) return;
    this.#leftOutageAt = performance.now();
    this.leave(route, { isResponding: true });
  }

  /** Return a route with new connections. It avoids the address of `responding` if another address responds. */
  async #choose(responding: Route | undefined): Promise<Route> {
    const addresses = isPlainAgent(this.#agent ?? getGlobalAgent(2)) ? await this.#lookUp() : [];
    if (addresses.length < 2) return this.#build();

    const avoided = responding && (responding.address ?? addresses[0]);
    const controller = new AbortController();
    const timer = setTimeout(() => controller.abort(), PROBE_TIMEOUT_MS);
    const probe = async (route: Route) => {
      const init = { method: "HEAD", redirect: "manual", dispatcher: route.dispatcher, signal: controller.signal } as const;
      await fetch(this.#url + PROBE_TARGET, init);
      return route;
    };

    try {
      const routes = addresses.filter((address) => address !== avoided).map((address) => this.#build(address));
      return await Promise.any(routes.map(probe));
    } catch {
      return responding ?? this.#build();
    } finally {
      clearTimeout(timer);
      controller.abort();
    }
  }

  #build(address?: string): Route {
    const { protocol, host, hostname, port } = new URL(this.#url);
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

  /** Return the addresses of the name, or none if that fails. */
  #lookUp(): Promise<string[]> {
    this.#lookedUpAt = performance.now();
    return new Promise<string[]>((resolve) => {
      const { lookup } = (globalThis as any).process.getBuiltinModule("node:dns") as { lookup: Lookup };
      lookup(new URL(this.#url).hostname, { all: true }, (_, found = []) => resolve(found.map(({ address }) => address)));
    }).catch(() => []);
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
