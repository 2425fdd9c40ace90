-- Replaces the data of those saved results that still have their old data, and returns a row for each.
UPDATE kvcore_results
SET result = edited.new_result
FROM unnest(%(digests)b::bytea[], %(old_results)b::bytea[], %(new_results)b::bytea[])
    AS edited (digest, old_result, new_result)
WHERE kvcore_results.digest = ANY (%(digests)b::bytea[])
    AND kvcore_results.digest = edited.digest
    AND kvcore_results.result = edited.old_result
RETURNING true;
