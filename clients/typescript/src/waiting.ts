/** Timers, abort signals, and the limit of concurrent requests. */

const MAX_TIMER_MS = 2 ** 31 - 1; // a longer timer fires at once
const callbacksBySignal = new WeakMap<AbortSignal, Set<() => void>>();

/**
 * Call `callback` when the time is up or the signal aborts. Return a function that cancels this.
 * @throws the signal's reason if it has already aborted.
 */
export function setAlarm(ms: number, signal: AbortSignal | undefined, callback: () => void): () => void {
  signal?.throwIfAborted();
  const timer = setTimeout(callback, Math.min(Math.max(ms, 0), MAX_TIMER_MS));
  const forget = signal && onAbort(signal, callback);
  return () => {
    clearTimeout(timer);
    forget?.();
  };
}

/** Call `callback` when the signal aborts. Return a function that cancels this. */
export function onAbort(signal: AbortSignal, callback: () => void): () => void {
  const callbacks = getCallbacks(signal).add(callback);
  return () => void callbacks.delete(callback);
}

// Calls that share a signal share one listener, because Node.js warns of more than ten.
function getCallbacks(signal: AbortSignal): Set<() => void> {
  if (!callbacksBySignal.has(signal)) {
    const callbacks = new Set<() => void>();
    signal.addEventListener("abort", () => callbacks.forEach((callback) => callback()));
    callbacksBySignal.set(signal, callbacks);
  }
  return callbacksBySignal.get(signal)!;
}

/** Wait. Throw the signal's reason if it aborts. */
export async function sleep(ms: number, signal: AbortSignal | undefined): Promise<void> {
  let cancel = () => {};
  await new Promise<void>((resolve) => (cancel = setAlarm(ms, signal, resolve)));
  cancel();
  signal?.throwIfAborted();
}

export class Semaphore {
  #free: number;
  readonly #waiters = new Set<() => void>();

  constructor(size: number) {
    this.#free = size;
  }

  /** Take a slot. Return false if the time is up or the signal aborts first. */
  async acquire(ms: number, signal: AbortSignal | undefined): Promise<boolean> {
    if (this.#free > 0) {
      this.#free--;
      return true;
    }
    return new Promise((resolve) => {
      const end = (acquired: boolean) => {
        cancel();
        this.#waiters.delete(wake);
        resolve(acquired);
      };
      const wake = () => end(true);
      const cancel = setAlarm(ms, signal, () => end(false));
      this.#waiters.add(wake);
    });
  }

  release(): void {
    const [wake] = this.#waiters;
    if (wake) wake();
    else this.#free++;
  }
}
