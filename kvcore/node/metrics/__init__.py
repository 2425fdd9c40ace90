"""The metrics of a process: `families` declares them, and `types` has counters, gauges and histograms."""
