/**
 * Reading `/metrics`, in the text format of Prometheus.
 */

/** @typedef {{labels: Record<string, string>, value: number}} Sample */
/** @typedef {Map<string, Sample[]>} Metrics samples by name */

const SAMPLE = /^(\w+)(?:\{(.*)\})? (\S+)$/gm;
const LABEL = /(\w+)="([^"]*)"/g;

/**
 * @param {string} text
 * @returns {Metrics}
 */
export function parseMetrics(text) {
  /** @type {Metrics} */
  const metrics = new Map();
  for (const [, name, labels = "", value] of text.matchAll(SAMPLE)) {
    const samples = metrics.get(name) ?? [];
    samples.push({
      labels: Object.fromEntries([...labels.matchAll(LABEL)].map(([, label, text]) => [label, text])),
      value: Number(value),
    });
    metrics.set(name, samples);
  }
  return metrics;
}

/**
 * Return by how much counters have grown since an earlier snapshot of the same process.
 *
 * @param {Metrics} before
 * @param {Metrics} now
 * @param {string} name
 * @returns {Sample[]}
 */
export function getIncreases(before, now, name) {
  const earlier = new Map((before.get(name) ?? []).map(({ labels, value }) => [JSON.stringify(labels), value]));
  return (now.get(name) ?? []).map(({ labels, value }) => ({
    labels,
    value: value - (earlier.get(JSON.stringify(labels)) ?? 0),
  }));
}

/**
 * Add up samples by a name that is made from their labels. Samples without a name are left out.
 *
 * @param {Sample[]} samples
 * @param {(labels: Record<string, string>) => string | undefined} getName
 * @returns {Map<string, number>}
 */
export function sumBy(samples, getName) {
  /** @type {Map<string, number>} */
  const totals = new Map();
  for (const { labels, value } of samples) {
    const name = getName(labels);
    if (name !== undefined) totals.set(name, (totals.get(name) ?? 0) + value);
  }
  return totals;
}

/**
 * Estimate a quantile from the buckets of histograms, or return null if they are empty.
 *
 * @param {Sample[]} buckets increases of `…_bucket`
 * @param {number} quantile 0 to 1
 * @returns {number | null}
 */
export function estimateQuantile(buckets, quantile) {
  const counts = [...sumBy(buckets, ({ le }) => le)].map(([bound, count]) => ({
    bound: bound === "+Inf" ? Infinity : Number(bound),
    count,
  }));
  counts.sort((a, b) => a.bound - b.bound);
  const rank = quantile * (counts.at(-1)?.count ?? 0);
  if (rank === 0) return null;
  const index = counts.findIndex(({ count }) => count >= rank);
  const [lower, upper] = [counts[index - 1] ?? { bound: 0, count: 0 }, counts[index]];
  if (upper.bound === Infinity) return lower.bound;
  return lower.bound + ((upper.bound - lower.bound) * (rank - lower.count)) / (upper.count - lower.count);
}
