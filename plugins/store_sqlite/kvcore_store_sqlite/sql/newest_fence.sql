SELECT max(version) FROM fences;
