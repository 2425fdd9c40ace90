/**
 * A search for a part of a name, or for a pattern. The node lists keys only by prefix, so the page compares the names.
 *
 * The page keeps only the matches, and the search pauses after every 100 of them. So a million keys cost time, but
 * neither memory nor rows.
 */

import { byId, setText } from "./elements.js";
import { readKeyPage } from "./folders.js";
import { formatCount } from "./format.js";
import { Glob } from "./glob.js";
import { showError } from "./notices.js";

/** @typedef {import("./entries.js").KeyMetadata} KeyMetadata */

const MATCHES_PER_RUN = 100;

export class Search {
  isRunning = false;
  /** The page may have missed changes since the search began. */
  isStale = false;
  /** A key that matches was written while the list was full. */
  #hasMissed = false;
  #searchedCount = 0;
  #maxMatches = 0;
  /** Where the search continues. @type {{start?: string, cursor?: string}} */
  #position = {};
  #controller = new AbortController();

  /**
   * @param {string} prefix of the keys to search
   * @param {NonNullable<import("./address.js").Query>} query `search` ignores case, and `match` does not
   * @param {Map<string, any>} matches receives the metadata of each match
   * @param {() => void} onChange called when there are new matches, and when the search starts or ends
   */
  constructor(prefix, query, matches, onChange) {
    this.query = query;
    this.isGlob = "match" in query;
    this.text = query.match ?? query.search;
    this.pattern = this.isGlob ? new Glob(this.text) : new RegExp(this.text.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&"), "iu");
    // For `user:*:profile`, it is enough to list the keys that begin with `user:`.
    this.prefix = this.isGlob && this.pattern.prefix.startsWith(prefix) ? this.pattern.prefix : prefix;
    /** No key can match, as with the pattern `user:*` in the folder `orders/`. */
    this.isOutsidePrefix = this.isGlob && !this.prefix.startsWith(this.pattern.prefix);
    this.isComplete = this.isOutsidePrefix;
    this.matches = matches;
    this.onChange = onChange;
  }

  get isFull() {
    return this.matches.size >= this.#maxMatches;
  }

  /**
   * Return true if a key that was just written belongs in the list. If only the room is lacking, offer to continue.
   *
   * @param {string} key
   */
  admit(key) {
    if (!this.pattern.test(key)) return false;
    this.#hasMissed ||= this.isFull;
    return !this.isFull;
  }

  /** Start or continue the search. */
  async run() {
    // The missed keys can be anywhere, also before the position.
    if (this.#hasMissed) [this.#position, this.#searchedCount, this.isComplete, this.#hasMissed] = [{}, 0, false, false];
    this.#controller = new AbortController();
    this.#maxMatches = this.matches.size + MATCHES_PER_RUN;
    this.isRunning = true;
    byId("list-alert").hidden = true;
    this.onChange();

    const { signal } = this.#controller;
    try {
      if (this.#searchedCount === 0 && !this.isGlob) await this.#findBeginnings(signal);
      while (!this.isComplete && !this.isFull) await this.#searchPage(signal);
    } catch (error) {
      if (!signal.aborted) showError("list-alert", error);
    }

    this.isRunning = false;
    this.onChange();
  }

  stop() {
    this.#controller.abort();
  }

  /** Show how far the search has come, and the button that stops or continues it. */
  showProgress() {
    const found = `${formatCount(this.matches.size, "key")} found`;
    const searched = `${this.#searchedCount.toLocaleString("en")} searched${this.isComplete ? "" : " so far"}`;
    setText(byId("search-status"), this.#hasMissed ? `More keys match than these ${this.matches.size}` : `${found}, ${searched}`);
    byId("search-bar").ariaBusy = String(this.isRunning);
    setText(byId("search-toggle"), this.isRunning ? "Stop" : "Continue");
    byId("search-toggle").hidden = this.isComplete && !this.#hasMissed;
  }

  /**
   * Most people type the beginning of a name. The node finds such keys at once, even if they are the last of a million.
   *
   * @param {AbortSignal} signal
   */
  async #findBeginnings(signal) {
    const prefix = this.text.startsWith(this.prefix) ? this.text : this.prefix + this.text;
    const page = await readKeyPage({ prefix, limit: MATCHES_PER_RUN / 2 }, { signal });
    page.data.forEach((metadata) => this.#addIfMatching(metadata));
    this.onChange();
  }

  /** @param {AbortSignal} signal */
  async #searchPage(signal) {
    const page = await readKeyPage({ prefix: this.prefix, ...this.#position }, { signal });
    const previousCount = this.matches.size;
    for (const metadata of page.data) {
      if (this.isFull) {
        this.#position = { start: metadata.key };
        return;
      }
      this.#searchedCount += 1;
      this.#addIfMatching(metadata);
    }

    this.#position.cursor = page.cursor;
    this.isComplete = page.cursor === null;
    if (this.matches.size > previousCount) this.onChange();
    else this.showProgress();
  }

  /** @param {KeyMetadata} metadata */
  #addIfMatching(metadata) {
    if (this.pattern.test(metadata.key) && !this.matches.has(metadata.key)) this.matches.set(metadata.key, metadata);
  }
}
