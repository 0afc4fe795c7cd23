-- The tables and functions of a journal. `journal_protocol::Tables` defines what each function does, and each call is
-- one transaction under READ COMMITTED. The caller has set the search path to the journal's schema.
--
-- Locks are taken in this order: fence, member, upload, cluster. Unsigned numbers are stored with the same bits.
-- `upgrade.sql` has the rest of the schema.

-- Has one row once the journal exists. Locking that row orders the appends.
CREATE TABLE cluster (
    id        bigint NOT NULL,
    replaced  bigint[] NOT NULL,
    min_ttl   bigint NOT NULL,
    first_row bigint NOT NULL,
    -- The start time of the server for which the gate was last opened.
    server    timestamptz NOT NULL,
    -- Empty if sealed. After a loss, the row and index of the member that noticed, and those of the log.
    halt      bigint[]
);

-- The free space in its pages lets heartbeats replace each other in place, without any vacuum.
CREATE TABLE member (
    id            bigint PRIMARY KEY,
    epoch         bigint NOT NULL,
    server        timestamptz NOT NULL,
    heartbeat     bigint NOT NULL,
    applied       bigint NOT NULL,
    compaction    bigint[],
    has_lost_rows boolean NOT NULL,
    name          text NOT NULL,
    client_urls   text[] NOT NULL,
    version       text NOT NULL
) WITH (fillfactor = 20);

-- Trimming leaves dead rows at the start, so vacuum by their number and not by their share.
CREATE TABLE log (
    number     bigint PRIMARY KEY,
    last_index bigint NOT NULL,
    term       bigint NOT NULL,
    leader     bigint NOT NULL,
    bytes      bigint NOT NULL,
    chain      bytea NOT NULL,
    digest     bytea NOT NULL,
    leases     bigint[] NOT NULL,
    data       bytea NOT NULL
) WITH (autovacuum_vacuum_scale_factor = 0, toast.autovacuum_vacuum_scale_factor = 0,
        autovacuum_analyze_threshold = 2000000000);

CREATE TABLE snapshot (
    number   bigint PRIMARY KEY,
    id       bigint NOT NULL,
    bytes    bigint NOT NULL,
    chunks   bigint NOT NULL,
    size     bigint NOT NULL,
    place    bytea NOT NULL,
    sha256   bytea NOT NULL
);

-- The data is compressed with zstd.
CREATE TABLE chunk (id bigint, number bigint, data bytea NOT NULL, PRIMARY KEY (id, number))
    WITH (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 1, toast.autovacuum_vacuum_scale_factor = 0);

-- Always has one row, with the upload in progress or null.
CREATE TABLE upload (id bigint);
INSERT INTO upload VALUES (NULL);

-- Rows that are only there to be written. See `take_fence`.
CREATE TABLE fence (slot bigint PRIMARY KEY) WITH (fillfactor = 50);

-- Without this, a publication FOR ALL TABLES would make their updates fail, since they have no primary key.
ALTER TABLE cluster REPLICA IDENTITY FULL;
ALTER TABLE upload REPLICA IDENTITY FULL;

-- The default compression would take most of the server's CPU time, so it is lz4 or none.
ALTER TABLE chunk ALTER data SET STORAGE EXTERNAL;
ALTER TABLE log ALTER leases SET STORAGE EXTERNAL;
DO $$ BEGIN
    ALTER TABLE log ALTER data SET COMPRESSION lz4;
EXCEPTION WHEN feature_not_supported THEN
    ALTER TABLE log ALTER data SET STORAGE EXTERNAL;
END $$;

-- The format of these tables, and the schema that the functions refer to, which doesn't follow a renaming.
CREATE FUNCTION journal_format(OUT format int, OUT schema text) LANGUAGE sql SET search_path FROM CURRENT AS $$
    SELECT 1, current_schema()::text
$$;

-- A position, as the driver reads it.
CREATE FUNCTION place(r log) RETURNS bytea LANGUAGE sql IMMUTABLE AS $$
    SELECT int8send(r.number) || int8send(r.last_index) || int8send(r.term) || int8send(r.leader) || int8send(r.bytes)
        || r.chain
$$;

CREATE FUNCTION member_list() RETURNS text LANGUAGE plpgsql STABLE AS $$ BEGIN
    RETURN (SELECT coalesce(json_agg(m), '[]') FROM member m);
END $$;

CREATE FUNCTION check_settings(needs_standby boolean) RETURNS void LANGUAGE plpgsql AS $$ BEGIN
    IF current_setting('fsync') <> 'on' THEN
        RAISE 'fsync is off' USING ERRCODE = 'MS002';
    ELSIF needs_standby AND current_setting('synchronous_standby_names') = '' THEN
        RAISE 'there is no synchronous standby' USING ERRCODE = 'MS003';
    ELSIF current_setting('transaction_isolation') <> 'read committed' THEN
        RAISE 'the isolation level is not read committed' USING ERRCODE = 'MS004';
    END IF;
END $$;

-- Makes the commit wait for the standbys, and makes sure that we get the warning if that wait is cancelled.
CREATE FUNCTION commit_synchronously(needs_standby boolean) RETURNS void LANGUAGE plpgsql AS $$ BEGIN
    PERFORM check_settings(needs_standby), set_config('synchronous_commit', 'on', true),
        set_config('client_min_messages', 'warning', true);
END $$;

-- A commit only waits for the standbys if its transaction has written something, so this writes a row. Its lock also
-- keeps a caller that retries from leaving more than one waiting backend behind.
CREATE FUNCTION take_fence(wanted bigint, needs_standby boolean) RETURNS void LANGUAGE plpgsql AS $$ BEGIN
    PERFORM commit_synchronously(needs_standby);
    INSERT INTO fence VALUES (wanted) ON CONFLICT (slot) DO UPDATE SET slot = wanted;
END $$;

CREATE FUNCTION the_cluster() RETURNS cluster LANGUAGE plpgsql STABLE AS $$
DECLARE c cluster;
BEGIN
    SELECT * INTO c FROM cluster;
    IF NOT FOUND THEN RAISE 'there is no journal' USING ERRCODE = 'MS001'; END IF;
    RETURN c;
END $$;

-- The end of the log, and the rows after a position. `last` is null if that position isn't in the log. The function is
-- STABLE so that all its statements see the same rows, even while the log is being trimmed.
CREATE FUNCTION read_log(at_row bigint, at_chain bytea, bytes_max bigint, own_digest bytea,
                         OUT last bytea, OUT chains bytea[], OUT data bytea[]) LANGUAGE plpgsql STABLE AS $$
DECLARE r log; at_bytes bigint;
BEGIN
    chains := '{}';
    data := '{}';
    FOR r IN SELECT * FROM log l WHERE l.number >= at_row ORDER BY l.number LOOP
        IF at_bytes IS NULL THEN
            IF r.number <> at_row OR r.chain <> at_chain THEN RETURN; END IF;
            at_bytes := r.bytes;
        ELSE
            chains := chains || r.chain;
            data := data || CASE WHEN r.digest = own_digest THEN ''::bytea ELSE r.data END;
        END IF;
        IF r.bytes - at_bytes >= bytes_max THEN
            SELECT * INTO r FROM log l ORDER BY l.number DESC LIMIT 1;
            EXIT;
        END IF;
    END LOOP;
    last := place(r);
END $$;

-- The SET clauses below keep plans that were made for a tiny log from scanning a large one.

CREATE FUNCTION resume(needs_standby boolean, cluster_id bigint, caller bigint, new_epoch bigint, at_row bigint,
                       at_chain bytea, at_index bigint, in_name text, in_urls text[], in_version text, is_new boolean,
                       replaces bigint, opens_gate boolean, OUT outcome text, OUT halt bigint[], OUT members text)
LANGUAGE plpgsql SET search_path FROM CURRENT SET lock_timeout = '1s' SET enable_seqscan = off SET jit = off AS $$
DECLARE c cluster; m member; is_trimmed boolean; is_lost boolean; here timestamptz := pg_postmaster_start_time();
BEGIN
    PERFORM take_fence(caller & 32767, needs_standby);
    -- Waits for the member's earlier statements, and keeps `found` away.
    SELECT * INTO m FROM member WHERE id = caller FOR NO KEY UPDATE;
    c := the_cluster();
    SELECT at_row < first_row, at_row >= first_row AND NOT EXISTS (SELECT FROM log WHERE number = at_row AND chain = at_chain)
        INTO is_trimmed, is_lost FROM cluster;
    outcome := CASE
        WHEN c.id <> cluster_id THEN 'replaced'
        WHEN m.epoch >= new_epoch THEN 'must resume'
        WHEN m.id IS NOT NULL OR is_lost THEN NULL
        WHEN NOT is_new THEN 'removed'
        WHEN EXISTS (SELECT FROM member WHERE (id # caller) & 32767 = 0) THEN 'id taken'
    END;
    IF outcome IS NOT NULL THEN RETURN; END IF;
    DELETE FROM member WHERE id IN (SELECT id FROM member WHERE id = replaces AND id <> caller FOR UPDATE SKIP LOCKED);
    INSERT INTO member VALUES (caller, new_epoch, here, 1, at_index, NULL, is_lost, in_name, in_urls, in_version)
        ON CONFLICT (id) DO UPDATE SET epoch = new_epoch, server = here, heartbeat = member.heartbeat + 1,
            applied = at_index, compaction = NULL, has_lost_rows = is_lost, name = in_name, client_urls = in_urls,
            version = in_version;
    IF is_lost AND c.halt IS NULL THEN
        PERFORM FROM cluster FOR NO KEY UPDATE;
        UPDATE cluster x SET halt = coalesce(x.halt,
            (SELECT ARRAY[at_row, at_index, number, last_index] FROM log ORDER BY number DESC LIMIT 1)) RETURNING * INTO c;
    ELSIF c.halt IS NULL AND c.server <> here AND (opens_gate OR NOT EXISTS (SELECT FROM member WHERE server <> here)) THEN
        UPDATE cluster SET server = here RETURNING * INTO c;
    END IF;
    halt := c.halt;
    members := CASE WHEN halt IS NOT NULL THEN member_list() END;
    outcome := CASE WHEN halt IS NOT NULL THEN 'halted' WHEN c.server <> here THEN 'gate closed'
                    WHEN is_trimmed THEN 'trimmed' ELSE 'resumed' END;
END $$;

-- `outcome` is null if the caller must resume.
CREATE FUNCTION append(cluster_id bigint, caller bigint, in_epoch bigint, at_row bigint, at_chain bytea, in_data bytea,
                       in_digest bytea, entries bigint, in_bytes bigint, in_leases bigint[], in_term bigint,
                       new_leader bigint, expiries bigint[], decided_at bigint, OUT outcome text, OUT numbers bigint[])
LANGUAGE plpgsql SET search_path FROM CURRENT SET lock_timeout = '1s' SET enable_seqscan = off SET jit = off
SET enable_bitmapscan = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE c cluster; last record; ignored text := set_config('synchronous_commit', 'off', true);
BEGIN
    PERFORM FROM member WHERE id = caller AND epoch = in_epoch FOR NO KEY UPDATE;
    IF NOT FOUND THEN RETURN; END IF;
    SELECT * INTO c FROM cluster WHERE id = cluster_id AND halt IS NULL AND server = pg_postmaster_start_time()
        AND first_row <= at_row FOR NO KEY UPDATE;
    IF NOT FOUND THEN RETURN; END IF;
    SELECT number, last_index, term, leader, bytes, chain INTO last FROM log ORDER BY number DESC LIMIT 1;
    IF last.chain <> at_chain THEN
        PERFORM FROM log WHERE number = at_row AND chain = at_chain;
        IF NOT FOUND THEN RETURN; END IF;
    END IF;
    IF in_term <> last.term THEN outcome := 'term ended'; RETURN; END IF;
    IF expiries IS NOT NULL THEN
        numbers := CASE WHEN decided_at < c.first_row THEN expiries ELSE
            ARRAY(SELECT unnest(expiries) INTERSECT SELECT unnest(leases) FROM log WHERE number > decided_at) END;
        IF numbers <> '{}' THEN outcome := 'renewed'; RETURN; END IF;
    END IF;
    INSERT INTO log VALUES (last.number + 1, last.last_index + entries, last.term + (new_leader IS NOT NULL)::int,
        coalesce(new_leader, last.leader), last.bytes + in_bytes, sha256(last.chain || in_digest), in_digest, in_leases,
        in_data);
    -- A notification wakes every listener in the database, whatever its channel, so a lone member sends none.
    PERFORM pg_notify(current_schema(), (last.number + 1)::text) FROM member WHERE id <> caller LIMIT 1;
    outcome := 'row';
    numbers := ARRAY[last.number + 1];
END $$;

-- `last` is null if the caller must resume. `in_applied` is null if there is no report.
CREATE FUNCTION confirm(needs_standby boolean, cluster_id bigint, caller bigint, in_epoch bigint, at_row bigint,
                        at_chain bytea, bytes_max bigint, own_digest bytea, in_applied bigint, in_compaction bigint[],
                        evicts bigint[], OUT last bytea, OUT chains bytea[], OUT data bytea[], OUT members text,
                        OUT snapshot_bytes bigint)
LANGUAGE plpgsql SET search_path FROM CURRENT SET lock_timeout = '1s' SET enable_seqscan = off SET jit = off
SET enable_bitmapscan = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE part record;
BEGIN
    PERFORM commit_synchronously(needs_standby);
    -- The lock writes to the WAL, so the commit has to wait for the standbys. It leaves no dead row.
    PERFORM FROM member m, cluster c WHERE m.id = caller AND m.epoch = in_epoch AND c.id = cluster_id AND c.halt IS NULL
        AND c.server = pg_postmaster_start_time() AND c.first_row <= at_row FOR NO KEY UPDATE OF m;
    IF NOT FOUND THEN RETURN; END IF;
    part := read_log(at_row, at_chain, bytes_max, own_digest);
    last := part.last;
    chains := part.chains;
    data := part.data;
    IF last IS NULL OR in_applied IS NULL THEN RETURN; END IF;
    UPDATE member SET heartbeat = heartbeat + 1, applied = in_applied, compaction = in_compaction WHERE id = caller;
    IF evicts <> '{}' THEN
        DELETE FROM member WHERE id IN (SELECT id FROM member WHERE id = ANY (evicts) FOR UPDATE SKIP LOCKED);
    END IF;
    members := member_list();
    snapshot_bytes := coalesce((SELECT bytes FROM snapshot ORDER BY number DESC LIMIT 1), 0);
END $$;

-- Called after a lock timeout. Ends the backends that have held locks in this journal for three seconds while waiting
-- for their client, which happens if a member freezes in the middle of a request. Returns whether a holder is waiting for
-- a standby instead. Such a backend is left alone, because the next one would only get stuck in its place.
CREATE FUNCTION unblock() RETURNS boolean LANGUAGE plpgsql SET search_path FROM CURRENT AS $$
DECLARE holder record; waits boolean := false;
BEGIN
    FOR holder IN SELECT pid, usename, wait_event, now() - xact_start AS age FROM pg_stat_activity
        WHERE datname = current_database() AND backend_xid IS NOT NULL AND pid IN (
            SELECT pid FROM pg_locks WHERE relation = ANY ('{fence,member,upload,cluster}'::regclass[]) AND granted
                AND mode <> 'AccessShareLock')
    LOOP
        waits := waits OR (holder.wait_event = 'SyncRep' AND holder.age > '0.5s') IS TRUE;
        IF holder.wait_event IN ('ClientRead', 'ClientWrite') AND holder.age > '3s' AND holder.usename = session_user THEN
            PERFORM pg_terminate_backend(holder.pid);
        END IF;
    END LOOP;
    RETURN waits;
END $$;

CREATE FUNCTION describe(OUT id bigint, OUT replaced bigint[], OUT min_ttl bigint, OUT halt bigint[], OUT first_row bigint,
                         OUT last bytea, OUT members text, OUT snapshots bytea[])
LANGUAGE plpgsql STABLE SET search_path FROM CURRENT AS $$ BEGIN
    SELECT c.id, c.replaced, c.min_ttl, c.halt, c.first_row INTO id, replaced, min_ttl, halt, first_row FROM the_cluster() c;
    PERFORM check_settings(false);
    last := (SELECT place(l) FROM log l ORDER BY number DESC LIMIT 1);
    members := member_list();
    snapshots := ARRAY(SELECT int8send(s.id) || int8send(s.chunks) || int8send(s.size) || s.sha256 || s.place
                       FROM snapshot s ORDER BY s.number DESC);
END $$;

CREATE FUNCTION locate(at_row bigint, at_chain bytea, wanted bigint, OUT is_missing boolean, OUT found_place bytea)
LANGUAGE plpgsql STABLE SET search_path FROM CURRENT SET enable_seqscan = off SET jit = off AS $$
DECLARE c cluster := the_cluster();
BEGIN
    is_missing := at_row >= c.first_row AND NOT EXISTS (SELECT FROM log WHERE number = at_row AND chain = at_chain);
    SELECT CASE WHEN last_index = wanted THEN place(l) END INTO found_place FROM log l
        WHERE number BETWEEN c.first_row AND at_row AND last_index <= wanted ORDER BY number DESC LIMIT 1;
END $$;

CREATE FUNCTION read_rows(needs_standby boolean, at_row bigint, at_chain bytea, bytes_max bigint,
                          OUT last bytea, OUT chains bytea[], OUT data bytea[])
LANGUAGE plpgsql SET search_path FROM CURRENT SET lock_timeout = '5s' SET enable_seqscan = off SET jit = off
SET enable_bitmapscan = off AS $$ BEGIN
    PERFORM take_fence(-1, needs_standby);
    SELECT r.last, r.chains, r.data INTO last, chains, data FROM cluster c, read_log(at_row, at_chain, bytes_max, NULL) r
        WHERE c.first_row <= at_row;
END $$;

-- Locks the upload, and says whether it is `wanted`. Nothing depends on these commits, so they only wait if the driver asks.
CREATE FUNCTION is_uploading(wanted bigint) RETURNS boolean LANGUAGE plpgsql AS $$ BEGIN
    PERFORM set_config('synchronous_commit', 'off', true);
    RETURN coalesce((SELECT id = wanted FROM upload FOR NO KEY UPDATE), false);
END $$;

CREATE FUNCTION begin_upload(needs_standby boolean, upload_id bigint) RETURNS void
LANGUAGE plpgsql SET search_path FROM CURRENT SET lock_timeout = '5s' AS $$ BEGIN
    -- Check now, so that an import doesn't fail after it has sent all its data.
    PERFORM check_settings(needs_standby), is_uploading(NULL);
    UPDATE upload SET id = upload_id;
END $$;

CREATE FUNCTION put_chunk(upload_id bigint, in_number bigint, in_data bytea) RETURNS boolean
LANGUAGE plpgsql SET search_path FROM CURRENT SET lock_timeout = '5s' AS $$ BEGIN
    IF NOT is_uploading(upload_id) THEN RETURN false; END IF;
    INSERT INTO chunk VALUES (upload_id, in_number, in_data) ON CONFLICT (id, number) DO UPDATE SET data = in_data;
    RETURN true;
END $$;

CREATE FUNCTION get_chunk(upload_id bigint, wanted bigint) RETURNS bytea LANGUAGE sql SET search_path FROM CURRENT AS $$
    SELECT data FROM chunk WHERE id = upload_id AND number = wanted
$$;

CREATE FUNCTION is_uploaded(upload_id bigint, chunks bigint) RETURNS boolean LANGUAGE plpgsql AS $$ BEGIN
    IF NOT is_uploading(upload_id) THEN RETURN false; END IF;
    RETURN chunks = (SELECT count(*) FROM chunk WHERE id = upload_id AND number < chunks);
END $$;

CREATE FUNCTION commit_snapshot(upload_id bigint, in_chunks bigint, in_size bigint, in_sha256 bytea, at_row bigint,
                                at_chain bytea) RETURNS boolean
LANGUAGE plpgsql SET search_path FROM CURRENT SET lock_timeout = '5s' AS $$ BEGIN
    IF NOT is_uploaded(upload_id, in_chunks) THEN RETURN false; END IF;
    INSERT INTO snapshot SELECT l.number, upload_id, l.bytes, in_chunks, in_size, place(l), in_sha256 FROM log l, cluster c
        WHERE l.number = at_row AND l.chain = at_chain AND c.first_row <= at_row
        ON CONFLICT (number) DO UPDATE SET id = upload_id, chunks = in_chunks, size = in_size, sha256 = in_sha256;
    IF NOT FOUND THEN RETURN false; END IF;
    UPDATE upload SET id = NULL;
    RETURN true;
END $$;

CREATE FUNCTION seal(needs_standby boolean) RETURNS void
LANGUAGE plpgsql SET search_path FROM CURRENT SET lock_timeout = '5s' AS $$ BEGIN
    PERFORM take_fence(-1, needs_standby), the_cluster();
    UPDATE cluster SET halt = coalesce(halt, '{}');
END $$;
