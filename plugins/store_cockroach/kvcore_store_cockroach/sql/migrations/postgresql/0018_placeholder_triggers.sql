-- As in 0016, but the placeholders of lock_keys.sql are not logged.
-- The remedy for a missing trigger runs all migrations again whose names end in "triggers".
CREATE OR REPLACE FUNCTION kvcore_log_changes() RETURNS trigger
LANGUAGE plpgsql
SECURITY DEFINER -- other programs need no privileges on the log
SET search_path FROM CURRENT
SET plan_cache_mode = force_generic_plan
SET enable_seqscan = off -- the plan is cached, and may be made while the log is empty
AS $$
DECLARE
    lane int8 := 0;
    new_keys text[];
    new_versions text[];
    new_bytes int8;
BEGIN
    SELECT array_agg(key), array_agg(version), sum(octet_length(key))
    INTO new_keys, new_versions, new_bytes
    FROM written
    WHERE value IS NOT NULL OR TG_OP <> 'DELETE' AND version <> ''; -- a purged tombstone was logged when it was written
    IF new_keys IS NULL THEN
        RETURN NULL;
    END IF;

    -- Take the first free lane. The lock lasts until the commit, so the records of a lane commit in order.
    WHILE NOT pg_try_advisory_xact_lock(TG_RELID::int4, lane::int4) LOOP
        lane := (lane + 1) % 16;
        IF lane = 0 THEN
            PERFORM pg_sleep(0.001);
        END IF;
    END LOOP;

    INSERT INTO changes (id, at_us, size_bytes, keys, versions)
    VALUES (
        coalesce((SELECT id FROM changes WHERE id > lane << 48 AND id < (lane + 1) << 48 ORDER BY id DESC LIMIT 1), lane << 48) + 1,
        date_part('epoch', clock_timestamp()) * 1000000,
        new_bytes,
        new_keys,
        new_versions
    );
    RETURN NULL;
END
$$;
