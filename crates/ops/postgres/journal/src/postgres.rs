//! The blocking operations on a journal: creating it, describing it, and moving its snapshots.

use std::time::Duration;

use bytes::Bytes;
use journal_protocol::{
    BATCH_BYTES_MAX, CHUNK_BYTES, Description, Engine, Error, Founding, Located, Position, Rows, Snapshot,
};
use tokio::runtime::Runtime;
use tokio_postgres::Row;
use tokio_postgres::types::Type;
use types::{ClusterId, LogIndex, Lookup};

use crate::connection::{Call, Commit, Connection, WITH_LOCK_TIMEOUT, check_format};
use crate::errors::{NOT_INSTALLED, code_of, explain, unavailable, unexpected};
use crate::reports::ServerStatus;
use crate::server_status::server_status;
use crate::session::Session;
use crate::settings::Settings;
use crate::values::{self, Argument, bytes, get, number};

/// The deadline of each call, which moves a few megabytes at most. The time to connect comes on top.
const TIMEOUT: Duration = Duration::from_secs(20);

const UPGRADE: &str = include_str!("upgrade.sql");

/// A blocking connection to a journal. It has a runtime of its own, so don't use it on a thread of another one.
pub struct Postgres {
    connection: Connection,
    /// Only `None` while it is being dropped.
    runtime: Option<Runtime>,
}

pub(crate) fn runtime() -> Result<Runtime, Error> {
    let built = tokio::runtime::Builder::new_current_thread().enable_all().build();
    built.map_err(|error| unavailable(format!("can't start a runtime: {error}")))
}

impl Drop for Postgres {
    fn drop(&mut self) {
        // Don't wait for a name lookup that hangs.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl Postgres {
    /// Checks the settings. The connection is opened by the first call, and again after any failure.
    pub fn new(journal: &config::Journal) -> Result<Postgres, Error> {
        Ok(Postgres {
            connection: Connection::new(Settings::new(journal)?, None),
            runtime: Some(runtime()?),
        })
    }

    fn block_on<T>(&mut self, work: impl AsyncFnOnce(&mut Connection) -> T) -> T {
        let runtime = self.runtime.as_ref().expect("the runtime exists until the end");
        runtime.block_on(async {
            // Let the reader notice if the server has closed the connection since the last call.
            tokio::task::yield_now().await;
            work(&mut self.connection).await
        })
    }

    fn call(
        &mut self,
        function: &'static str,
        commit: Commit,
        arguments: Vec<Argument<'_>>,
    ) -> Result<Row, Error> {
        let calls = [Call { function, arguments }];
        let mut rows = self.block_on(async |connection| connection.call(&calls, commit, TIMEOUT).await)?;
        rows.pop().ok_or_else(unexpected)
    }

    /// Calls a function that returns a boolean, and may write megabytes. Its commit waits for the standbys, because a backlog
    /// of WAL would hold up the rounds of all journals on the server.
    fn ask(&mut self, function: &'static str, arguments: Vec<Argument<'_>>) -> Result<bool, Error> {
        get(&self.call(function, Commit::Synchronous, arguments)?, function)
    }

    /// Runs a statement, and returns its row. There is none if it relies on `upgrade.sql`, and that hasn't been installed.
    fn query_optional(&mut self, query: &str, arguments: &[Argument<'_>]) -> Result<Option<Row>, Error> {
        let arguments: Vec<_> = arguments.iter().map(Argument::typed).collect();
        let work = async |session: &Session, settings: &Settings| {
            let result = session.client.query_typed(query, &arguments).await;
            match result {
                Ok(mut rows) => Ok(rows.pop()),
                Err(error) if NOT_INSTALLED.contains(&code_of(&error)) => Ok(None),
                Err(error) => Err(explain(&error, &session.host, &settings.schema)),
            }
        };
        self.block_on(async |connection| connection.with_session(TIMEOUT, work).await)
    }

    fn needs_standby(&self) -> Argument<'static> {
        Argument::Flag(self.connection.settings.needs_standby)
    }

    /// Creates the schema with its tables and functions, unless they exist. There is no journal until [`Engine::found`].
    pub fn create_schema(&mut self) -> Result<(), Error> {
        self.block_on(async |connection| connection.with_session(TIMEOUT, create_schema).await)
    }

    /// Adds what the schema of an older version lacks, which only its owner may do. The journal also works without that.
    pub fn upgrade_schema(&mut self) -> Result<(), Error> {
        self.block_on(async |connection| connection.with_session(TIMEOUT, upgrade_schema).await)
    }

    /// Whether a member has recorded the backup target whose URL has this digest.
    pub fn has_backup_target(&mut self, digest: &str) -> Result<bool, Error> {
        let schema = self.connection.settings.quoted_schema();
        let query = format!("SELECT FROM {schema}.backup_target WHERE digest = $1");
        Ok(self
            .query_optional(&query, &[Argument::Text(digest.to_owned())])?
            .is_some())
    }

    /// Records that a backup target has been used. The commit is asynchronous, since the next round will cover it.
    pub fn add_backup_target(&mut self, digest: &str) -> Result<(), Error> {
        let schema = self.connection.settings.quoted_schema();
        let query = format!(
            "INSERT INTO {schema}.backup_target SELECT $1 FROM set_config('synchronous_commit', 'off', true)
             ON CONFLICT DO NOTHING"
        );
        self.query_optional(&query, &[Argument::Text(digest.to_owned())])
            .map(drop)
    }

    /// Describes the primary and its standbys.
    pub fn server_status(&mut self) -> Result<ServerStatus, Error> {
        self.block_on(async |connection| connection.with_session(TIMEOUT, server_status).await)
    }
}

async fn create_schema(session: &Session, settings: &Settings) -> Result<(), Error> {
    const EXISTING: &str = "SELECT n.oid IS NOT NULL AS has_schema,
        EXISTS (SELECT FROM pg_proc WHERE pronamespace = n.oid AND proname = 'journal_format') AS has_tables
        FROM (SELECT) one LEFT JOIN pg_namespace n ON nspname = $1";
    const LOCK: &str = "SELECT pg_advisory_xact_lock(hashtext('mainstay'), hashtext($1))";
    let client = &session.client;
    let schema = settings.quoted_schema();
    let failed = |error| explain(&error, &session.host, &settings.schema);
    let name = [(&settings.schema as _, Type::TEXT)];
    // The synchronous commit that founds the journal will cover this one.
    let begin = "BEGIN ISOLATION LEVEL READ COMMITTED; SET LOCAL synchronous_commit = off";
    client.batch_execute(begin).await.map_err(failed)?;
    client.query_typed(LOCK, &name).await.map_err(failed)?;
    let existing = client.query_typed_one(EXISTING, &name).await.map_err(failed)?;
    let mut script = String::new();
    // IF NOT EXISTS would need the right to create schemas, which a role with a schema of its own may lack.
    if !get::<bool>(&existing, "has_schema")? {
        script += &format!("CREATE SCHEMA {schema};");
    }
    if !get::<bool>(&existing, "has_tables")? {
        script += &format!(
            "SET LOCAL search_path = {schema}, pg_temp;\n{}{UPGRADE}",
            include_str!("schema.sql")
        );
    }
    client
        .batch_execute(&format!("{script}\nCOMMIT"))
        .await
        .map_err(failed)?;
    check_format(session, settings).await
}

async fn upgrade_schema(session: &Session, settings: &Settings) -> Result<(), Error> {
    // The new tables prove nothing, because restoring an old dump over the schema leaves them in place.
    const UPGRADED: &str = "SELECT FROM pg_proc JOIN pg_namespace n ON n.oid = pronamespace
        WHERE nspname = $1 AND proname = 'found_journal' AND prosrc LIKE '%NOWAIT%'";
    let client = &session.client;
    let schema = settings.quoted_schema();
    let failed = |error| explain(&error, &session.host, &settings.schema);
    let name = [(&settings.schema as _, Type::TEXT)];
    let upgraded = client.query_typed(UPGRADED, &name).await.map_err(failed)?;
    if !upgraded.is_empty() {
        return Ok(());
    }
    // The lock keeps out trimming and other upgrades. We send a single message, so that we can't freeze while we hold it.
    let script = format!(
        "BEGIN; SET LOCAL synchronous_commit = off; SET LOCAL lock_timeout = '5s';
         SET LOCAL search_path = {schema}, pg_temp; LOCK TABLE upload IN EXCLUSIVE MODE;\n{UPGRADE}COMMIT"
    );
    client.batch_execute(&script).await.map_err(failed)
}

fn upload_arguments(snapshot: &Snapshot) -> [Argument<'_>; 4] {
    [
        number(snapshot.id),
        number(u64::from(snapshot.chunks)),
        number(snapshot.size),
        bytes(&snapshot.sha256),
    ]
}

impl Engine for Postgres {
    fn describe(&mut self) -> Result<Description, Error> {
        let row = self.call("describe", Commit::Asynchronous, Vec::new())?;
        let snapshots = get::<Vec<&[u8]>>(&row, "snapshots")?
            .into_iter()
            .map(values::snapshot);
        let schema = self.connection.settings.quoted_schema();
        let gate = format!(
            "SELECT FROM {schema}.cluster{WITH_LOCK_TIMEOUT} AND server = pg_postmaster_start_time()"
        );
        Ok(Description {
            is_gate_open: self.query_optional(&gate, &[])?.is_some(),
            cluster_id: ClusterId(get::<i64>(&row, "id")? as u64),
            replaced: get::<Vec<i64>>(&row, "replaced")?
                .into_iter()
                .map(|id| ClusterId(id as u64))
                .collect(),
            min_ttl: get(&row, "min_ttl")?,
            halt: values::halt(&row)?,
            first_row: get::<i64>(&row, "first_row")? as u64,
            last: values::position(get(&row, "last")?)?,
            snapshots: snapshots.collect::<Result<_, _>>()?,
            members: values::members(&row)?,
        })
    }

    fn locate(&mut self, position: &Position, index: LogIndex) -> Result<Located, Error> {
        let arguments = vec![number(position.row), bytes(&position.chain), number(index.0)];
        let row = self.call("locate", Commit::Asynchronous, arguments)?;
        if get(&row, "is_missing")? {
            return Ok(Located::Missing);
        }
        let found = get::<Option<&[u8]>>(&row, "found_place")?
            .map(values::position)
            .transpose()?;
        Ok(found.map_or(Located::Trimmed, Located::At))
    }

    fn shares_log(&mut self, own: &Position, snapshot: &Position) -> Result<Lookup<()>, Error> {
        let schema = self.connection.settings.quoted_schema();
        let query = format!("SELECT {schema}.fingerprint($1) AS own WHERE {schema}.fingerprint($2) = $3");
        let expected = snapshot.fingerprint();
        let row = self.query_optional(&query, &[number(own.row), number(snapshot.row), bytes(&expected)])?;
        let fingerprint: Option<&[u8]> = match &row {
            Some(row) => get(row, "own")?,
            None => None,
        };
        Ok(own.matches(fingerprint))
    }

    fn rows(&mut self, position: &Position) -> Result<Option<Rows>, Error> {
        let row = number(position.row);
        let chain = bytes(&position.chain);
        let arguments = vec![self.needs_standby(), row, chain, number(BATCH_BYTES_MAX as u64)];
        values::rows(&self.call("read_rows", Commit::Synchronous, arguments)?, position)
    }

    fn begin_upload(&mut self, id: u64) -> Result<(), Error> {
        let arguments = vec![self.needs_standby(), number(id)];
        self.call("begin_upload", Commit::Asynchronous, arguments)
            .map(drop)
    }

    fn put_chunk(&mut self, id: u64, chunk: u32, data: &[u8]) -> Result<bool, Error> {
        let compressed = zstd::bulk::compress(data, 1);
        let compressed =
            compressed.map_err(|error| unavailable(format!("can't compress a snapshot: {error}")))?;
        self.ask(
            "put_chunk",
            vec![number(id), number(u64::from(chunk)), bytes(&compressed)],
        )
    }

    fn chunk(&mut self, id: u64, chunk: u32) -> Result<Option<Bytes>, Error> {
        let row = self.call(
            "get_chunk",
            Commit::Asynchronous,
            vec![number(id), number(u64::from(chunk))],
        )?;
        let data = get::<Option<&[u8]>>(&row, "get_chunk")?;
        Ok(data
            .and_then(|data| zstd::bulk::decompress(data, CHUNK_BYTES).ok())
            .map(Bytes::from))
    }

    fn commit_snapshot(&mut self, snapshot: &Snapshot) -> Result<bool, Error> {
        let mut arguments = Vec::from(upload_arguments(snapshot));
        arguments.extend([number(snapshot.position.row), bytes(&snapshot.position.chain)]);
        self.ask("commit_snapshot", arguments)
    }

    fn trim(&mut self) -> Result<bool, Error> {
        self.ask("trim_log", Vec::new())
    }

    fn found(&mut self, founding: &Founding) -> Result<bool, Error> {
        let position = &founding.snapshot.position;
        let mut arguments = vec![
            self.needs_standby(),
            number(founding.cluster_id.0),
            Argument::Number(Some(founding.min_ttl)),
            Argument::Flag(founding.replaces),
        ];
        arguments.extend(upload_arguments(&founding.snapshot));
        arguments.extend([
            bytes(&position.chain),
            number(position.index.0),
            number(position.term.0),
        ]);
        get(
            &self.call("found_journal", Commit::Synchronous, arguments)?,
            "found_journal",
        )
    }

    fn seal(&mut self) -> Result<(), Error> {
        let arguments = vec![self.needs_standby()];
        self.call("seal", Commit::Synchronous, arguments).map(drop)
    }
}
