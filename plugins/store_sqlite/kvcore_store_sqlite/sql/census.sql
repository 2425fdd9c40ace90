-- Adds to the counts of a key, for census.py: its rows, its rows with a value, and its names in an index for listings.
INSERT INTO census VALUES (?1, ?2, ?3, ?4)
ON CONFLICT (key) DO UPDATE SET row_count = row_count + ?2, value_count = value_count + ?3, name_count = name_count + ?4;
