//! The command `backup now`. It needs only etcd's client API, so the members may run etcd.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use api::etcdserverpb as pb;
use backup::age::Recipient;
use backup::{Archive, Cluster, Draft, MemberHash, RateLimit, StoreOptions, Voter};
use client::Client;
use tokio::runtime::Runtime;
use types::{MemberId, Revision};

use super::files::describe;
use super::{
    EXIT_UNVERIFIED, TARGET, WORK_DIR, encrypt_to, failed, location, print, progress, rate_limit, work_dir,
};
use crate::Failure;
use crate::context::{Context, decode, within};
use crate::flags::{Command, command, text_flag};
use crate::progress::Progress;
use crate::text::bytes;

pub(crate) const NOW: Command = command(
    &["backup", "now"],
    "[options]",
    "Backs up a running cluster and verifies the backup",
)
.flags(&[
    TARGET,
    text_flag(
        "name",
        "Give the backup a name. Named backups are kept until you delete them",
    ),
    text_flag(
        "backup-encrypt-to",
        "Public keys to encrypt the backup for, a file that lists them, or none (default: ETCD_BACKUP_ENCRYPT_TO)",
    ),
    text_flag(
        "backup-rate-limit",
        "Maximum bytes per second for uploading the backup and reading it back, such as 20MiB (default: ETCD_BACKUP_RATE_LIMIT)",
    ),
    WORK_DIR,
]);

/// How long to wait for a member's hash or for the next snapshot chunk. If `--command-timeout` is longer, it applies
/// instead.
const RESPONSE_MAX: Duration = Duration::from_secs(120);
/// How many times we connect to a URL that leads to a different member than the one we want. The URL may be a load
/// balancer, in which case another attempt can reach the right member.
const URL_TRIES: usize = 8;
/// Replaces `URL_TRIES` once several different members have answered at a URL, which shows that it really is a load
/// balancer.
const SHARED_URL_TRIES: usize = 60;

pub(super) fn now(context: &Context, runtime: &Runtime) -> Result<(), Failure> {
    let mut location = location(context)?.0;
    let encrypt_to = encrypt_to(context);
    if let Some(limit) = RateLimit::parse(&rate_limit(context))? {
        location = limit.apply(location, Arc::default());
    }
    let recipients = Recipient::parse_list(&encrypt_to)?;
    let name = context.parsed.given("name").then(|| context.parsed.text("name"));
    name.map(backup::check_name).transpose()?;
    let remote = runtime.block_on(Remote::find(context, runtime))?;
    let page = remote.page(&[]).unwrap_or_default();
    if page["used_backup_target"] == location.digest() {
        location = location.known_as_used();
    } else if location.is_missing() {
        location.create()?;
        note!("Created the new backup target {}.", location.url);
    }
    let archive = Archive {
        location,
        cluster_id: remote.cluster_id,
    };
    let catalog = archive.catalog()?;
    if let Some(name) = name.filter(|name| catalog.select(name).is_ok()) {
        return Err(failed(format!("the backup {name} exists")).with_tip("choose another name"));
    }
    catalog.check_encryption(&encrypt_to)?;
    let options = StoreOptions {
        member: remote.source.name.clone(),
        name: name.map(str::to_owned),
        recipients,
        policy: None,
    };
    let draft = Draft::take(&remote, &work_dir(context), &progress())?;
    let entry = archive.store(&draft, &options, &progress())?;
    let authorization = context
        .identity
        .as_ref()
        .map(survey::authorization)
        .unwrap_or_default();
    remote.page(&[(doctor::NEW_BACKUP, "true"), ("authorization", &authorization)]);
    let comparison = &draft.comparison;
    let mut size = bytes(draft.snapshot.content.bytes);
    if let Some(manifest) = entry.manifest() {
        size += &format!(" (compressed to {})", bytes(manifest.stored_bytes));
    }
    let mut text = format!(
        "Saved the backup {} in {}: {} from {}, at revision {}",
        entry.id.short(),
        archive.location.url,
        size,
        options.member,
        entry.id.revision
    );
    if comparison.verified {
        text += &format!(
            "\nVerified: it was read back, and has the same hash as {}",
            comparison.same.join(", ")
        );
    }
    print(context, &describe(&archive, &entry), &text);
    if !comparison.verified {
        return Err(Failure::new(
            EXIT_UNVERIFIED,
            format!("the backup is not verified: {}", comparison.problems()),
        )
        .with_tip("'mainstay doctor --compare-data' finds members that are down or have other data"));
    }
    if !comparison.different.is_empty() {
        note!(
            "The data of {} differs. Run 'mainstay doctor --compare-data'.",
            comparison.different.join(", ")
        );
    }
    Ok(())
}

/// A running cluster that we back up through its client API.
struct Remote<'a> {
    context: &'a Context,
    runtime: &'a Runtime,
    cluster_id: u64,
    /// The member whose data is copied.
    source: Voter,
    voters: Vec<Voter>,
    /// Whether the `source` member is known to have every write that was acknowledged before this command started.
    is_current: bool,
}

impl<'a> Remote<'a> {
    async fn find(context: &'a Context, runtime: &'a Runtime) -> Result<Remote<'a>, Failure> {
        let client = context.connect().await?;
        let status = status(context, &client).await?;
        let header = status.header.unwrap_or_default();
        let list = async |linearizable| {
            context
                .call(
                    &client,
                    "Cluster/MemberList",
                    &pb::MemberListRequest { linearizable },
                )
                .await
        };
        let (list, is_current) = match list(true).await {
            Ok(list) => (list, true),
            Err(_) => (list(false).await?, false),
        };
        let mut voters = Vec::new();
        for member in decode::<pb::MemberListResponse>(&list)?
            .members
            .iter()
            .filter(|member| !member.is_learner)
        {
            // Also try `--endpoints`, because the advertised URLs may be unreachable from here, as when using a tunnel.
            let mut urls = [&member.client_ur_ls[..], &context.endpoints];
            if member.id == header.member_id {
                urls.reverse();
            }
            let urls = context.safe_for_login(urls.concat());
            voters.push(Voter::new(MemberId(member.id), &member.name, &urls));
        }
        voters.sort_by_key(|voter| voter.id == MemberId(status.leader));
        let source = voters
            .iter()
            .find(|voter| voter.id == MemberId(header.member_id))
            .cloned();
        let source = source.ok_or_else(|| {
            failed("the endpoint is not a voter").with_tip("choose another one with --endpoints")
        })?;
        Ok(Remote {
            context,
            runtime,
            cluster_id: header.cluster_id,
            source,
            voters,
            is_current,
        })
    }

    /// Connects to `voter`, and checks that the member that answers really has its ID. Without this check, two URLs
    /// could lead to the same member, whose hash would then be counted twice.
    async fn connect(&self, voter: &Voter) -> Result<Client, Failure> {
        let mut first_failure = None;
        for url in &voter.urls {
            let mut responders = BTreeSet::new();
            for tries in 1..=SHARED_URL_TRIES {
                let attempt = within(self.context.timeout(), async {
                    let client = Client::connect(&self.context.config(vec![url.clone()]), None).await?;
                    let header = status(self.context, &client).await?.header.unwrap_or_default();
                    Ok(((header.cluster_id, header.member_id), client))
                });
                match attempt.await {
                    Ok((ids, client)) if ids == (self.cluster_id, voter.id.0) => return Ok(client),
                    Ok((ids, _)) => responders.insert(ids),
                    Err(failure) => {
                        first_failure.get_or_insert(failure);
                        break;
                    }
                };
                first_failure.get_or_insert_with(|| failed(format!("{url} leads to another member")));
                if tries >= URL_TRIES && responders.len() == 1 {
                    break;
                }
            }
        }
        Err(first_failure.unwrap_or_else(|| failed("it has no URL")))
    }

    /// Asks the source member which backup target it has used. etcd doesn't know this call.
    fn page(&self, metadata: &[(&str, &str)]) -> Option<serde_json::Value> {
        let ask = async {
            let client = self.connect(&self.source).await?;
            let mut stream = client.stream(doctor::EXAMINE_METHOD, metadata).await?;
            let _ = stream.send(&()).and_then(|()| stream.finish());
            Ok(stream.next().await?)
        };
        serde_json::from_slice(&self.wait(ask).ok()??).ok()
    }

    /// Blocks on one step of a request, with a timeout.
    fn wait<T>(&self, step: impl Future<Output = Result<T, Failure>>) -> io::Result<T> {
        let done = self
            .runtime
            .block_on(within(RESPONSE_MAX.max(self.context.timeout()), step));
        done.map_err(|failure| io::Error::other(failure.text))
    }
}

impl Cluster for Remote<'_> {
    fn copy(&self, to: &mut dyn Write) -> io::Result<()> {
        let client = self.wait(self.connect(&self.source))?;
        let mut stream = self.wait(crate::download::request(&client))?;
        let mut progress = Progress::of_bytes("copying", 0);
        let mut done = 0u64;
        while let Some(chunk) = self.wait(async {
            stream
                .next()
                .await?
                .map(|chunk| decode::<pb::SnapshotResponse>(&chunk))
                .transpose()
        })? {
            to.write_all(&chunk.blob)?;
            done += chunk.blob.len() as u64;
            progress.set_total(done.saturating_add(chunk.remaining_bytes));
            progress.add(chunk.blob.len() as u64);
        }
        Ok(())
    }

    fn voters(&self) -> Vec<Voter> {
        self.voters.clone()
    }

    fn hash(&self, voter: &Voter, revision: Revision) -> Result<MemberHash, String> {
        if !self.is_current {
            // The source member may have stale data, so don't ask for hashes. The other members would confirm the hash
            // of its old revision, and the outdated backup would be marked as verified.
            return Err(format!("not asked, as {} has no quorum", self.source.name));
        }
        let response = self.wait(async {
            let client = self.connect(voter).await?;
            decode::<pb::HashKvResponse>(
                &client
                    .unary(
                        "/etcdserverpb.Maintenance/HashKV",
                        &pb::HashKvRequest { revision: revision.0 },
                    )
                    .await?,
            )
        });
        let response = response.map_err(|error| error.to_string())?;
        Ok(MemberHash {
            hash: response.hash,
            compact_revision: Revision(response.compact_revision),
            current_revision: Revision(response.header.unwrap_or_default().revision),
        })
    }
}

async fn status(context: &Context, client: &Client) -> Result<pb::StatusResponse, Failure> {
    decode(
        &context
            .call(client, "Maintenance/Status", &pb::StatusRequest {})
            .await?,
    )
}
