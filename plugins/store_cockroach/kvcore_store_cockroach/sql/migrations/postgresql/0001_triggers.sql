-- On PostgreSQL, triggers write the change log, so it also records the writes of other programs. They have a migration
-- of their own, so that an operator can repair a missing trigger by running only this file again.

LOCK TABLE kvcore_entries IN SHARE ROW EXCLUSIVE MODE;

-- Compression would slow down large batches.
ALTER TABLE kvcore_changes ALTER keys SET STORAGE EXTERNAL, ALTER versions SET STORAGE EXTERNAL;
ALTER TABLE kvcore_entries ALTER long_key SET STORAGE EXTERNAL;

-- A deleted key stays in the index for listings, and slows them down, until a vacuum removes it. By default, a vacuum
-- starts only when a fifth of all rows are dead. It also skips the indexes if the dead rows are on few pages, as they
-- are when an application uses keys as a queue. So vacuum at 1 percent, and always clean the indexes.
ALTER TABLE kvcore_entries SET (autovacuum_vacuum_scale_factor = 0.01, vacuum_index_cleanup = on);

CREATE FUNCTION kvcore_log_changes() RETURNS trigger
LANGUAGE plpgsql
SECURITY DEFINER -- other programs need no privileges on the log
SET search_path FROM CURRENT
SET plan_cache_mode = force_generic_plan
SET enable_seqscan = off -- a plan that is made while the log is empty is still used when the log is large
AS $$
DECLARE
    partition_id int8 := 0;
    new_keys text[];
    new_versions text[];
    new_bytes int8;
    last_id int8;
    last_total int8;
BEGIN
    -- Do not log the placeholders of lock_keys.sql. Do not log the removal of a tombstone either, because the deletion
    -- was logged when the tombstone was written.
    SELECT array_agg({whole_key}), array_agg(version), sum(octet_length({whole_key}))
    INTO new_keys, new_versions, new_bytes
    FROM written
    WHERE value IS NOT NULL OR TG_OP <> 'DELETE' AND version <> '';
    IF new_keys IS NULL THEN
        RETURN NULL;
    END IF;

    -- Lock the first free partition. The lock lasts until the commit, so the records of a partition commit in the order
    -- of their numbers.
    WHILE NOT pg_try_advisory_xact_lock(TG_RELID::int4, partition_id::int4) LOOP
        partition_id := (partition_id + 1) % 16;
        IF partition_id = 0 THEN
            PERFORM pg_sleep(0.001);
        END IF;
    END LOOP;

    SELECT id, total_changes INTO last_id, last_total
    FROM kvcore_changes
    WHERE id > partition_id << 48 AND id < (partition_id + 1) << 48
    ORDER BY id DESC LIMIT 1;

    INSERT INTO kvcore_changes (id, at_us, size_bytes, total_changes, keys, versions)
    VALUES (
        coalesce(last_id, partition_id << 48) + 1,
        date_part('epoch', clock_timestamp()) * 1000000,
        new_bytes,
        coalesce(last_total, 0) + cardinality(new_keys),
        new_keys,
        new_versions
    );
    RETURN NULL;
END
$$;
REVOKE ALL ON FUNCTION kvcore_log_changes() FROM PUBLIC;

CREATE TRIGGER kvcore_log_inserts AFTER INSERT ON kvcore_entries
REFERENCING NEW TABLE AS written EXECUTE FUNCTION kvcore_log_changes();
CREATE TRIGGER kvcore_log_updates AFTER UPDATE ON kvcore_entries
REFERENCING NEW TABLE AS written EXECUTE FUNCTION kvcore_log_changes();
CREATE TRIGGER kvcore_log_deletes AFTER DELETE ON kvcore_entries
REFERENCING OLD TABLE AS written EXECUTE FUNCTION kvcore_log_changes();

-- Otherwise writes are not logged while session_replication_role is "replica".
ALTER TABLE kvcore_entries
    ENABLE ALWAYS TRIGGER kvcore_log_inserts,
    ENABLE ALWAYS TRIGGER kvcore_log_updates,
    ENABLE ALWAYS TRIGGER kvcore_log_deletes;
