import { isNextJsInterruption, isSuccess, isTemporary, KvcoreError, RequestError, UnavailableError } from "./errors.js";
import { type Join, Joiner } from "./join.js";
import { buildHeaders, checkOptions } from "./requests.js";
import { getRetryAfterMs, type Reply } from "./responses.js";
import { Attempts, coverAttempts, type Effect, isRetryable, resolveRetries } from "./retry.js";
import { getRouter, type Route, type Router } from "./routes.js";
import type { ClientOptions, Retries } from "./types.js";
import type { Bytes } from "./value.js";
import { Semaphore, setAlarm } from "./waiting.js";

/** A request. `parse` returns the result from the response, or throws the error in it. */
export interface Call<T> {
  method: string;
  target: string;
  headers?: Record<string, string | undefined>;
  body?: string | Bytes | undefined;
  /** How long the node may wait before it responds. */
  waitMs?: number;
  /** Send it without waiting for a slot. */
  isUrgent?: boolean;
  /** How it can share a request with concurrent calls. */
  join?: Join | undefined;
  parse(reply: Reply): T;
}

interface Exchange {
  reply: Reply;
  route: Route | undefined;
}

interface Slots {
  /** Reads have slots of their own, so that they never wait for writes. */
  reads: Semaphore;
  writes: Semaphore;
  joiner: Joiner;
  lockWatches: Semaphore;
  /** For each key, the last of the updates that have lined up. It is released when that update ends. */
  lastUpdateTurns: Map<string, Semaphore>;
}

// Node.js opens a connection for each concurrent fetch, until it or the node has none left.
const MAX_REQUESTS = 64;
const MAX_LOCK_WATCHES = 50;
// A shorter silence before a timeout, or before the caller's abort, does not show that a connection is dead.
const MIN_TIMEOUT_MS = 200;
const MIN_ABORT_MS = 1000;
// A busy node needs this long to check and store a large body. Sending it again too early would only add to its work.
const LARGE_VALUE_BYTES = 4 * 2 ** 20;
const NODE_BYTES_PER_MS = (2 * 2 ** 20) / 1000;
// Node.js gives these before it has sent anything. Browsers do not say why a request failed.
const NOT_CONNECTED = ["ECONNREFUSED", "ENOTFOUND", "EAI_AGAIN", "UND_ERR_CONNECT_TIMEOUT"];
// The codes or messages with which Node.js refuses to send a request, and what to do. A retry cannot help.
const REFUSAL_HINTS: [RegExp, string][] = [
  [/^UND_ERR_INVALID_ARG$/, "if you pass a dispatcher, take it from the latest undici, or use the `fetch` of its own package"],
  [/^UND_ERR_CLOSED$/, "do not close its dispatcher before the last call"],
  [/^ERR_ACCESS_DENIED$/, "start Node.js with --allow-net"],
  [/^bad port$/, "let the node listen on a port that fetch allows, such as 8000"],
];
// The codes of Node.js for a failed TLS handshake, and what to do. The node has read no request then.
const TLS_HINTS: [RegExp, string][] = [
  [/^UNABLE_TO_(VERIFY_LEAF|GET_ISSUER)|SELF_SIGNED_CERT/, "name the certificate of its CA in NODE_EXTRA_CA_CERTS"],
  [/^ERR_TLS_CERT_ALTNAME_INVALID$/, "use a name or an address from the subjectAltName of its certificate, or add this one there"],
  [/^ERR_SSL_.*_ALERT_(CERTIFICATE_|BAD_CERTIFICATE|UNKNOWN_CA)/, "pass a `dispatcher` with a client certificate that the node accepts"],
];

/** Sends requests to one URL. */
export class Transport {
  readonly retries: Retries;
  /** A moving average of the sizes of the values that were read. It stands in for the size of the next. */
  readBytes = 0;
  /** Until this time of `performance.now()`, calls go alone, because a proxy has refused a batch. */
  aloneUntil = 0;
  readonly #url: string;
  readonly #headers: Record<string, string>;
  readonly #fetch: ClientOptions["fetch"];
  /** Browsers manage their connections themselves, and so does a program with its own `fetch`. */
  readonly #router: Router | undefined;
  #slots: Slots | undefined;

  constructor(url: string | URL, options: ClientOptions) {
    checkOptions(options, "token", "retries", "fetch", "dispatcher");
    if (options.dispatcher && (options.fetch || !isNodeJs())) {
      throw new TypeError("dispatcher works only in Node.js, and not together with fetch");
    }
    this.retries = resolveRetries(options.retries);
    this.#url = parseUrl(url);
    this.#headers = buildHeaders({ Authorization: options.token ? `Bearer ${options.token}` : undefined });
    this.#fetch = options.fetch;
    this.#router = !options.fetch && isNodeJs() ? getRouter(this.#url, options.dispatcher) : undefined;
  }

  /**
   * Return the slots for a call that starts now.
   *
   * An edge runtime drops the calls of a request that has ended: they never settle, and their timers never fire. They
   * would keep their slots forever. So only calls that start together, and thus belong to one request, share slots.
   * The `fetch` of Node.js always settles, so there all calls share them. The same holds for batches.
   */
  getSlots(): Slots {
    if (this.#slots) return this.#slots;

    const isShared = !this.#fetch && isNodeJs();
    if (!isShared) void Promise.resolve().then(() => (this.#slots = undefined));
    return (this.#slots = {
      reads: new Semaphore(MAX_REQUESTS),
      writes: new Semaphore(MAX_REQUESTS),
      joiner: new Joiner(this, isShared ? waitForEvents : undefined),
      lockWatches: new Semaphore(MAX_LOCK_WATCHES),
      lastUpdateTurns: new Map(),
    });
  }

  /** Return the result of a call, and retry it when that is safe. */
  async run<T>(call: Call<T>, effect: Effect, signal: AbortSignal | undefined, retries = this.retries): Promise<T> {
    const attempts = new Attempts(retries, signal);
    let failure: KvcoreError | undefined;
    for (;;) {
      try {
        if (!call.join || failure || !this.#mayJoin()) return await this.attempt(call, attempts, effect === "read");
        return await this.getSlots().joiner.attempt(call, call.join, attempts);
      } catch (error) {
        signal?.throwIfAborted();
        if (!(error instanceof KvcoreError)) throw error;
        failure = coverAttempts(error, failure, effect);
        attempts.window.recordFailure(error, effect);
        if (!isRetryable(error, effect) || !(await attempts.pause(error))) throw failure;
      }
    }
  }

  /** A program's own `fetch` may depend on its caller, for example to add the token of the current user. */
  #mayJoin(): boolean {
    return !this.#fetch && !isNextJs() && performance.now() >= this.aloneUntil;
  }

  /** Send a call once, as soon as a slot is free. */
  async attempt<T>(call: Call<T>, attempts: Attempts, isRead: boolean): Promise<T> {
    const send = () => {
      attempts.window.recordAttempt();
      return this.send(call, attempts.signal, attempts.remainingMs);
    };
    return call.isUrgent ? send() : this.withSlot(this.chooseSlots(attempts, isRead), attempts, send);
  }

  /** Return the slots for a request. Its retries keep those of its first attempt. */
  chooseSlots(attempts: Attempts, isRead: boolean): Semaphore {
    return (attempts.slots ??= isRead ? this.getSlots().reads : this.getSlots().writes);
  }

  /** Run `send` as soon as a slot is free. */
  async withSlot<T>(slots: Semaphore, attempts: Attempts, send: () => Promise<T>): Promise<T> {
    if (!(await slots.acquire(attempts.remainingMs, attempts.signal))) {
      attempts.signal?.throwIfAborted();
      const message = `not sent, because ${MAX_REQUESTS} other requests were waiting for ${this.#url}`;
      throw new UnavailableError(message, { outcome: "not-applied" });
    }
    try {
      return await send();
    } finally {
      slots.release();
    }
  }

  /** Send a call once. A watch uses this directly, so that it does not occupy a slot. */
  async send<T>(call: Call<T>, signal: AbortSignal | undefined, remainingMs = Infinity): Promise<T> {
    const size = call.body?.length ?? 0;
    const bodyMs = size > LARGE_VALUE_BYTES ? size / NODE_BYTES_PER_MS : 0;
    const timeoutMs = Math.min(remainingMs, this.retries.tryTimeoutMs + (call.waitMs ?? 0) + bodyMs);
    const { reply, route } = await this.#exchange(call, signal, timeoutMs);
    try {
      const result = call.parse(reply);
      // A batch succeeds as a whole, and has the errors of its operations among its results.
      if (route && Array.isArray(result) && result.some(mayBeLocalOutage)) this.#router?.doubt(route);
      return result;
    } catch (error) {
      const failure = error instanceof KvcoreError ? this.#explain(error) : this.#buildForeignError(reply);
      if (route && mayBeLocalOutage(failure)) this.#router?.doubt(route);
      throw failure;
    }
  }

  async #exchange(call: Call<unknown>, signal: AbortSignal | undefined, timeoutMs: number): Promise<Exchange> {
    const controller = new AbortController();
    const init: RequestInit = {
      method: call.method,
      // Without a Cache-Control header, "no-store" makes fetch send "no-cache", which bypasses the cache of the node.
      // Cloudflare Workers with a compatibility date before 2024-11-11 refuse the option.
      ...(globalThis.Request && !("cache" in Request.prototype) ? {} : { cache: "no-store" }),
      headers: { "Cache-Control": "no-store", ...this.#headers, ...buildHeaders(call.headers ?? {}) },
      body: call.body ?? null,
      redirect: "manual",
      signal: controller.signal,
    };
    const cancel = setAlarm(timeoutMs, signal, () => controller.abort());
    const startedAt = performance.now();
    let route: Route | undefined;
    const receive = async () => {
      const next = this.#router?.get();
      route = next instanceof Promise ? await next : next;
      if (route?.dispatcher) Object.assign(init, { dispatcher: route.dispatcher });

      const response = await (this.#fetch ?? fetch)(this.#url + call.target, init);
      const body = new Uint8Array(await response.arrayBuffer());
      return { reply: { status: response.status, headers: response.headers, body }, route };
    };
    try {
      return await new Promise((resolve, reject) => {
        controller.signal.addEventListener("abort", reject); // a replaced fetch may ignore the signal
        receive().then(resolve, reject);
      });
    } catch (error) {
      const { cause } = Object(error) as { cause?: { code?: string; message?: string } };
      // A healthy node may hold a poll for longer than its caller waits, and callers abort for reasons of their own.
      const silentMs = performance.now() - startedAt - (call.waitMs ?? 0);
      const hasTimedOut = controller.signal.aborted && !signal?.aborted;
      const isDead = controller.signal.aborted ? silentMs > (hasTimedOut ? MIN_TIMEOUT_MS : MIN_ABORT_MS) : cause?.code;
      if (route && isDead) this.#router?.leave(route);
      else if (route && hasTimedOut && !call.waitMs) this.#router?.doubt(route);

      signal?.throwIfAborted();
      if (isNextJsInterruption(error)) throw error;
      if (controller.signal.aborted) {
        throw new UnavailableError(`${this.#url} did not respond in time`, { outcome: "unknown" });
      }
      const remedy = REFUSAL_HINTS.find(([pattern]) => pattern.test(cause?.code ?? cause?.message ?? ""))?.[1];
      if (remedy) {
        const message = `fetch refuses to send a request to ${this.#url}: ${cause?.message?.trim()}; ${remedy}`;
        throw new RequestError(message, { outcome: "not-applied", cause: error });
      }
      const hint = TLS_HINTS.find(([pattern]) => pattern.test(cause?.code ?? ""))?.[1];
      const outcome = hint || NOT_CONNECTED.includes(cause?.code ?? "") ? "not-applied" : "unknown";
      let message = `no response from ${this.#url}: ${cause?.message?.trim() || cause?.code || error}`;
      if (hint) message += `; ${hint}`;
      throw new UnavailableError(message, { outcome, cause: error });
    } finally {
      cancel();
    }
  }

  /** Return an error with a better message than the node's, if the token or the URL may be the cause. */
  #explain(error: KvcoreError): KvcoreError {
    const name = error.type?.replace("/problems/", "");
    const path = new URL(this.#url).pathname.replace(/^\/$/, "");
    const isUnknownPath = name === "no-such-resource" || name === "method-not-allowed";
    let message = `${this.#url}: ${error.message}`;
    if (name === "unauthenticated") {
      message = this.#headers["Authorization"]
        ? `${this.#url} does not accept the token: it is wrong, expired or revoked`
        : `${this.#url} requires a token: pass \`token\` to the client`;
    } else if (path && (isUnknownPath || (name === "invalid-request" && path.endsWith("/kv")))) {
      message += `; if the node is not mounted at ${path}, remove that from the URL`;
    } else if (!isUnknownPath && !(path && (name === "invalid-request" || name === "forbidden"))) {
      // A node takes a path below /kv for a key, and refuses an unknown path to a token with prefixes.
      return error;
    }
    return new RequestError(message, { ...error });
  }

  /** Return the error for a response of a proxy or another server. It does not quote the body, which can echo the token. */
  #buildForeignError(reply: Reply): KvcoreError {
    const { status } = reply;
    const isRedirect = status === 0 || (status >= 300 && status < 400); // browsers hide its status
    let message = isRedirect
      ? `${this.#url} responded with a redirect; use the URL that it leads to`
      : `${this.#url} responded with ${status}, but not as kvcore does; is the URL right, and is it a node?`;
    if (status === 404) message += " Or does a proxy replace kvcore's errors with its own error pages?";
    // Envoy can respond with 408 after it has passed the request on.
    const outcome = status >= 400 && status < 500 && status !== 408 ? "not-applied" : "unknown";
    // Without a route to a node, Traefik responds with 404, and Caddy with an empty 200.
    const isOutage = isTemporary(status) || status === 404 || isSuccess(status);
    if (!isOutage) return new RequestError(message, { status, outcome });
    return new UnavailableError(message, { status, outcome, retryAfterMs: getRetryAfterMs(reply) });
  }
}

/** Return true if a node cannot reach its servers, or a proxy its nodes. New connections would add to an overload. */
function mayBeLocalOutage(error: unknown): boolean {
  if (!(error instanceof UnavailableError) || error.isFailover) return false;
  return error.type === "/problems/unavailable" || (error.type === undefined && error.status! >= 502);
}

/**
 * Next.js learns from each `fetch` that a page is dynamic, and interrupts it during a prerender. So a call must not
 * travel in the `fetch` of another page.
 */
function isNextJs(): boolean {
  return Symbol.for("next-patch") in globalThis;
}

/**
 * Resolve when Node.js has handled the events that are due, such as other requests that a server has received. It uses
 * no `setImmediate`, because a program's tests may have faked that, which would hold each batch back.
 */
function waitForEvents(): Promise<void> {
  return (globalThis as any).process.getBuiltinModule("node:timers/promises").scheduler.yield();
}

/** Other runtimes imitate `process`, but have their own user agent. */
export function isNodeJs(): boolean {
  const { navigator } = globalThis as { navigator?: Navigator };
  return navigator?.userAgent?.startsWith("Node.js") ?? false;
}

/** Return a URL without its final slash. The error does not quote it, because it can have a password. */
function parseUrl(text: string | URL): string {
  let url: URL | undefined;
  try {
    url = new URL(text, String(text).startsWith("/") ? globalThis.location?.href : undefined);
  } catch {
    // thrown below
  }
  if (!url || !/^https?:$/.test(url.protocol) || url.username || url.password || url.search || url.hash) {
    throw new TypeError("the URL must look like http://host:8000 or https://host/path, without a password or a query");
  }
  return url.origin + url.pathname.replace(/\/+$/, "");
}
