-- The versions of the fences of each key that has any.
SELECT requested.key, array_agg(fence.version)
FROM unnest(%(keys)b::text[]) AS requested (key), kvcore_fences AS fence
WHERE fence.version > %(fences_after)b::text AND left(requested.key, length(fence.prefix)) = fence.prefix
GROUP BY requested.key;
