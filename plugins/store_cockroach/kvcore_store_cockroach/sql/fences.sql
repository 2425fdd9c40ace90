-- The versions of the fences of each key that has any.
SELECT wanted.key, array_agg(fence.version)
FROM unnest(%(keys)b::text[]) AS wanted (key), kvcore_fences AS fence
WHERE fence.version > %(fences_after)b::text AND left(wanted.key, length(fence.prefix)) = fence.prefix
GROUP BY wanted.key;
