SELECT max(version) FROM kvcore_fences;
