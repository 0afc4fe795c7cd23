-- The parts of the schema that are newer than 1.1.0. They are installed while members run, so this script can be
-- repeated, blocks no round, and leaves the format as it is. Members of 1.1.0 call the new `trim_log` too.

-- The new objects must have the same owner as the old ones, even if we have only inherited its rights.
SELECT set_config('role', pg_get_userbyid(relowner), true) FROM pg_class WHERE oid = 'log'::regclass;

-- The backup targets that members have used, by the hash of their URL. They outlast `found_journal`, as the backups do.
CREATE TABLE IF NOT EXISTS backup_target (digest text PRIMARY KEY);

-- The fingerprints of trimmed rows, in blocks without gaps. A fingerprint is the first 8 bytes of a chain hash.
CREATE TABLE IF NOT EXISTS trimmed (
    first_row    bigint PRIMARY KEY,
    fingerprints bytea NOT NULL,
    -- The chain hash of the row after the block.
    next_chain   bytea NOT NULL
);

-- False if the fingerprints are left over from another history, because the log has been replaced or restored.
CREATE OR REPLACE FUNCTION log_continues_trimmed() RETURNS boolean LANGUAGE sql STABLE AS $$
    SELECT ((SELECT next_chain FROM trimmed ORDER BY first_row DESC LIMIT 1)
        = (SELECT chain FROM log ORDER BY number LIMIT 1)) IS TRUE
$$;

-- Null if the row is too old, or doesn't exist yet.
CREATE OR REPLACE FUNCTION fingerprint(wanted bigint) RETURNS bytea LANGUAGE sql STABLE SET search_path FROM CURRENT AS $$
    SELECT coalesce((SELECT substr(chain, 1, 8) FROM log WHERE number = wanted),
        (SELECT substr(fingerprints, (wanted - first_row)::int * 8 + 1, 8) FROM trimmed
         WHERE first_row <= wanted AND wanted < first_row + length(fingerprints) / 8 AND log_continues_trimmed()))
$$;

-- Called before the oldest rows of the log are deleted. Keeps ten million fingerprints, which take 80 MB.
CREATE OR REPLACE FUNCTION keep_fingerprints(oldest bigint, newest bigint) RETURNS void LANGUAGE plpgsql AS $$ BEGIN
    IF NOT log_continues_trimmed() THEN DELETE FROM trimmed; END IF;
    DELETE FROM trimmed WHERE first_row < oldest - 10000000;
    -- If rows have been deleted by hand, we add nothing, and so start over with the next block.
    INSERT INTO trimmed SELECT oldest, string_agg(substr(l.chain, 1, 8), '' ORDER BY l.number), n.chain FROM log l, log n
        WHERE l.number BETWEEN oldest AND newest AND n.number = newest + 1
        GROUP BY n.chain HAVING count(*) = newest - oldest + 1;
EXCEPTION WHEN insufficient_privilege THEN
    -- A role that was only granted the tables of 1.1.0 must still be able to trim the log.
    RETURN;
END $$;

CREATE OR REPLACE FUNCTION trim_log() RETURNS boolean
LANGUAGE plpgsql SET search_path FROM CURRENT SET lock_timeout = '5s' SET enable_seqscan = off SET jit = off AS $$
DECLARE older bigint; oldest record; newest bigint;
BEGIN
    PERFORM is_uploading(NULL);
    DELETE FROM snapshot WHERE number IN (SELECT number FROM snapshot ORDER BY number DESC OFFSET 2);
    older := (SELECT min(number) FROM snapshot);
    -- This blocks the appends, so the deletions come in later calls.
    UPDATE cluster SET first_row = older WHERE first_row <> older;
    IF FOUND THEN RETURN true; END IF;
    DELETE FROM chunk WHERE (id, number) IN (SELECT id, number FROM chunk c
        WHERE NOT EXISTS (SELECT FROM snapshot WHERE id = c.id) AND NOT EXISTS (SELECT FROM upload WHERE id = c.id) LIMIT 8);
    IF FOUND THEN RETURN true; END IF;
    SELECT number, bytes INTO oldest FROM log ORDER BY number LIMIT 1;
    newest := (SELECT max(number) FROM log WHERE number >= oldest.number AND number < least(older, oldest.number + 2000)
        AND bytes < oldest.bytes + (8 << 20));
    IF newest IS NULL THEN RETURN false; END IF;
    PERFORM keep_fingerprints(oldest.number, newest);
    DELETE FROM log WHERE number BETWEEN oldest.number AND newest;
    RETURN true;
END $$;

CREATE OR REPLACE FUNCTION found_journal(needs_standby boolean, cluster_id bigint, in_min_ttl bigint, replaces boolean,
                                         upload_id bigint, in_chunks bigint, in_size bigint, in_sha256 bytea, at_chain bytea,
                                         at_index bigint, at_term bigint) RETURNS boolean
LANGUAGE plpgsql SET search_path FROM CURRENT SET lock_timeout = '5s' AS $$
DECLARE old cluster; is_complete boolean;
BEGIN
    PERFORM take_fence(-1, needs_standby);
    IF NOT replaces AND EXISTS (SELECT FROM cluster) THEN RETURN false; END IF;
    -- Without this, a member could see the old cluster ID together with the new log, and halt the new journal.
    LOCK TABLE member IN EXCLUSIVE MODE;
    is_complete := is_uploaded(upload_id, in_chunks);
    PERFORM commit_synchronously(needs_standby);
    IF NOT is_complete THEN RETURN false; END IF;
    DELETE FROM cluster RETURNING * INTO old;
    INSERT INTO cluster VALUES (cluster_id, CASE WHEN old.id IS NULL THEN '{}' ELSE old.replaced || old.id END,
        in_min_ttl, 0, pg_postmaster_start_time(), NULL);
    DELETE FROM member;
    DELETE FROM snapshot;
    BEGIN
        LOCK TABLE log NOWAIT;
        TRUNCATE log;
    EXCEPTION WHEN lock_not_available THEN
        -- This is slower, but doesn't wait for readers such as pg_dump. The old journal is sealed by now.
        DELETE FROM log;
    END;
    INSERT INTO log VALUES (0, at_index, at_term, 0, 0, at_chain, '', '{}', '');
    INSERT INTO snapshot SELECT 0, upload_id, 0, in_chunks, in_size, place(l), in_sha256 FROM log l;
    UPDATE upload SET id = NULL;
    RETURN true;
END $$;
