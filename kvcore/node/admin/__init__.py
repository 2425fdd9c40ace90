"""What administrators use: operations on the tiers, statistics of the cache, the doctor and migrations."""
