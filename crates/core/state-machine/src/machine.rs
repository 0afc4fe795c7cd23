//! The [`Machine`] applies entries in order and publishes the resulting state to readers.
//!
//! Each request is first checked against alarms and permissions, in the same order as in etcd, and is then executed by
//! `kv`, `txn`, `lease_requests`, `auth` or `cluster`. A response is only built on the member whose client is waiting
//! for it. That must never affect what is stored, or the members would diverge.

mod lease_requests;

use std::sync::Arc;

use api::error;
use api::etcdserverpb::{self as pb, AlarmType, alarm_request::AlarmAction};
use api::version::{MIN_CLUSTER_VERSION, ReleaseLine, Version};
use bytes::Bytes;
use mvcc::{Published, Store, View, schema};
use prost::Message;
use types::{LeaseId, LogIndex, MemberId, Revision, Term};

use crate::alarms::Alarms;
use crate::auth::{Auth, Refusal};
use crate::effect::{Applied, Effect, Reply, ReplyAfter};
use crate::entry::{self, AuthChange, Caller, Committed, EntryKind, Request};
use crate::error::Error;
use crate::kv::{ResponseBudget, Stop, Writer};
use crate::leases::Leases;
use crate::membership::Membership;
use crate::op::OpKind;
use crate::quota::{self, Quota};
use crate::read::range_options;
use crate::reply::Header;
use crate::request::Authenticate;
use crate::{storage, txn};

/// The settings of a machine. All members of a cluster must use the same `min_ttl` and `learners_max`, because both
/// affect the outcome of entries.
#[derive(Clone, Debug)]
pub struct Options {
    /// The etcd release line that this member emulates.
    pub line: ReleaseLine,
    /// Part of every response header.
    pub cluster_id: u64,
    /// Part of every response header.
    pub member_id: MemberId,
    /// The quota of the data file.
    pub quota: Quota,
    /// The minimum TTL of a lease, in seconds. A lease that is requested with a shorter TTL gets this one instead.
    pub min_ttl: i64,
    /// Whether lease checkpoints are written to the data file even if the cluster version is below 3.6.
    pub checkpoint_persist: bool,
    /// The maximum number of learners.
    pub learners_max: usize,
    /// The membership from the raft snapshot file, as a fallback for a data file that lists no members. That happens if
    /// the data file predates etcd 3.5 or was not written completely. The machine then starts from this membership, and
    /// brings it up to date by applying the membership changes that are replayed from the WAL.
    pub seed: Option<Membership>,
}

/// The state that is published with each view, in addition to the keys.
#[derive(Clone, Debug, Default)]
pub struct Shared {
    /// Members, cluster version and downgrade.
    pub membership: Arc<Membership>,
    /// The alarms that are on.
    pub alarms: Arc<Alarms>,
    /// Users and roles.
    pub auth: Arc<Auth>,
}

impl Shared {
    /// The state that was published with this view. `None` if the view does not come from a machine.
    pub fn of(view: &View) -> Option<&Shared> {
        view.extra.downcast_ref()
    }
}

/// The replicated state machine. The crate documentation describes it.
pub struct Machine {
    pub(crate) store: Store,
    pub(crate) options: Options,
    pub(crate) leases: Leases,
    pub(crate) shared: Shared,
    /// Whether replayed membership changes are applied too, to rebuild the membership from `Options::seed`.
    pub(crate) rebuilds_membership: bool,
    /// See [`Machine::forget_removed_members`].
    pub(crate) forgets_removed: bool,
    /// Whether `shared` has changed since the last publication.
    pub(crate) shared_changed: bool,
    /// The maximum size of the keys and values in a response.
    pub(crate) response_bytes_max: usize,
}

/// The encoded response, if a client waits for it, or the reason why the request was refused or has failed.
type Answer = Result<Option<Bytes>, Stop>;

/// The context in which one entry is applied.
struct ApplyContext {
    index: LogIndex,
    header: Header,
    /// Whether a client of this member waits for the response.
    waits: bool,
    effects: Vec<Effect>,
    after: ReplyAfter,
}

impl ApplyContext {
    /// Encodes the response, if a client waits for it.
    fn answer(&self, make: impl FnOnce(&Header) -> Bytes) -> Option<Bytes> {
        self.waits.then(|| make(&self.header))
    }

    /// Encodes the response, unless it is too large or needs a damaged page.
    fn answer_within_budget(&self, budget: ResponseBudget, make: impl FnOnce(&Header) -> Bytes) -> Answer {
        match budget.refusal() {
            Some(refusal) => Err(refusal.into()),
            None => Ok(self.answer(make)),
        }
    }
}

impl Machine {
    /// Applies one entry. `waits` is called with the entry's request ID, and returns whether a client of this member is
    /// waiting for it. A reply is only built in that case.
    ///
    /// Entries must be passed in index order, without gaps. After a restart, entries up to the consistent index may be
    /// replayed, and they then change nothing but the membership.
    ///
    /// An error is fatal: the entry was not applied, and no later one may be.
    ///
    /// # Panics
    ///
    /// Panics if an entry is skipped, because this member would otherwise silently diverge from the others.
    pub fn apply(&mut self, entry: &Committed, waits: impl FnOnce(u64) -> bool) -> Result<Applied, Error> {
        let (applied_index, _) = self.store.consistent();
        let is_replay = entry.index <= applied_index;
        assert!(
            is_replay || entry.index - 1 == applied_index,
            "entry {} comes right after entry {applied_index}: the entries between them were not applied. This is a \
             bug, and the member stops to protect its data. Start it again. If it stops again, replace it or restore \
             it from a snapshot, and report this message.",
            entry.index
        );
        let applied = match entry.kind {
            EntryKind::ConfChangeV2 => return Err(Error::ConfChangeV2 { index: entry.index }),
            EntryKind::ConfChange => self.apply_conf_change(entry, is_replay, waits)?,
            EntryKind::Normal if entry.data.is_empty() => Applied {
                reply: None,
                effects: vec![Effect::TermStarted { term: entry.term }],
                ..Applied::default()
            },
            EntryKind::Normal => self.apply_normal(entry, is_replay, waits)?,
        };
        if !is_replay {
            self.store.set_consistent(entry.index, entry.term);
        }
        Ok(applied)
    }

    /// Applies an entry only if it changes the membership, which needs no page of the data file. This is for a member that
    /// has failed to apply an earlier entry, so its store must never be published or committed again.
    pub fn apply_to_members(&mut self, entry: &Committed) -> Result<Vec<Effect>, Error> {
        let is_replay = entry.index <= self.store.consistent().0;
        match entry.kind {
            EntryKind::Normal => Ok(Vec::new()),
            EntryKind::ConfChange => Ok(self.apply_conf_change(entry, is_replay, |_| false)?.effects),
            EntryKind::ConfChangeV2 => Err(Error::ConfChangeV2 { index: entry.index }),
        }
    }

    /// Takes over what `old`, which has the same state, only knows in memory. See [`Auth::has_replaced`].
    pub fn take_over_logins(&mut self, old: &Machine) {
        Arc::make_mut(&mut self.shared.auth).added_at = old.shared.auth.added_at.clone();
        self.shared_changed = true;
    }

    /// Replaces [`Options::quota`]. It only decides responses and [`Effect::RaiseNoSpace`], and never what is stored.
    pub fn set_quota(&mut self, quota: Quota) {
        self.options.quota = quota;
    }

    /// Makes the effects of all applied entries visible to readers.
    pub fn publish(&mut self) -> Published {
        if self.shared_changed {
            self.shared_changed = false;
            self.store.set_extra(Arc::new(self.shared.clone()));
        }
        self.store.publish()
    }

    /// Lowers the maximum size of a response, which defaults to gRPC's message size limit. A request whose response is
    /// too large is still executed.
    pub fn limit_responses(&mut self, bytes_max: usize) {
        self.response_bytes_max = bytes_max;
    }

    /// The store. The caller commits it to the data file, and runs its compactions.
    pub fn store(&mut self) -> &mut Store {
        &mut self.store
    }

    /// The membership as of the last entry.
    pub fn membership(&self) -> &Arc<Membership> {
        &self.shared.membership
    }

    /// The alarms as of the last entry.
    pub fn alarms(&self) -> &Arc<Alarms> {
        &self.shared.alarms
    }

    /// The leases as of the last entry, with their keys.
    pub fn leases(&self) -> &Leases {
        &self.leases
    }

    /// The options that the machine was restored with.
    pub fn options(&self) -> &Options {
        &self.options
    }

    /// Changes the options for the following entries, so that a replay of old entries can use the settings that were in
    /// force at the time.
    pub fn options_mut(&mut self) -> &mut Options {
        &mut self.options
    }

    /// Users and roles as of the last entry.
    pub fn auth(&self) -> &Arc<Auth> {
        &self.shared.auth
    }

    pub(crate) fn header(&self, raft_term: Term) -> Header {
        Header {
            cluster_id: self.options.cluster_id,
            member_id: self.options.member_id,
            raft_term,
        }
    }

    fn apply_normal(
        &mut self,
        entry: &Committed,
        is_replay: bool,
        waits: impl FnOnce(u64) -> bool,
    ) -> Result<Applied, Error> {
        let decoded = entry::decode(entry.index, &entry.data)?;
        let mut context = ApplyContext {
            index: entry.index,
            header: self.header(entry.term),
            waits: !is_replay && waits(decoded.id),
            effects: Vec::new(),
            after: ReplyAfter::Apply,
        };
        let op = OpKind::of(&decoded.request);
        let is_cluster = matches!(
            decoded.request,
            Request::ClusterVersionSet(_)
                | Request::ClusterMemberAttrSet(_)
                | Request::DowngradeInfoSet(_)
                | Request::DowngradeVersionTest(_)
        );
        let answer = match is_cluster {
            true => {
                context.effects = self.apply_cluster(entry.index, decoded.request, is_replay)?;
                Ok(context.answer(|_| Bytes::new()))
            }
            false if is_replay => return Ok(Applied::default()),
            false => match self.apply_request(&mut context, decoded.request, &decoded.caller) {
                Ok(response) => Ok(response),
                Err(Stop::Refused(status)) => Err(status),
                Err(Stop::Failed(error)) => return Err(error),
            },
        };
        let ApplyContext {
            waits,
            effects,
            after,
            ..
        } = context;
        let refused = answer.as_ref().err().cloned();
        let reply = waits.then(|| Reply {
            id: decoded.id,
            result: answer.map(Option::unwrap_or_default),
            after,
        });
        Ok(Applied {
            reply,
            effects,
            op: Some(op),
            refused,
        })
    }

    fn apply_request(&mut self, context: &mut ApplyContext, mut request: Request, caller: &Caller) -> Answer {
        let drops_ranges = self.strips_ranges();
        if let Request::Txn(txn) = &mut request
            && drops_ranges
            && !context.waits
        {
            txn::strip_ranges(txn);
        }
        let refusal = match self.check_request(&request, caller) {
            Ok(path) => return self.run_request(context, request, &path),
            Err(Stop::Refused(refusal)) => refusal,
            Err(failed) => return Err(failed),
        };
        // We are about to refuse this transaction. However, members without a waiting client check it with its range
        // operations removed (as etcd 3.6 and earlier do), so they may accept and execute it. We must do the same to
        // keep our data identical to theirs, even though our client still gets the refusal.
        if let Request::Txn(txn) = &mut request
            && drops_ranges
            && context.waits
        {
            txn::strip_ranges(txn);
            context.waits = false;
            let checked = self.check_request(&request, caller);
            let stored = checked.and_then(|path| self.run_request(context, request, &path));
            context.waits = true;
            // The client gets the original refusal, so only a fatal error needs to be passed on. If the quota was
            // exceeded, `run_request` has already asked for the NOSPACE alarm, as it does on every other member.
            if matches!(stored, Err(Stop::Failed(_))) {
                return stored;
            }
        }
        Err(refusal.into())
    }

    /// Checks whether a request may be executed, without writing anything. The checks run in etcd's order: the root
    /// role for auth changes, the CORRUPT alarm, the NOSPACE alarm, key permissions, and finally a transaction's
    /// operations. Returns the branches that a transaction takes, or an empty path for other requests.
    fn check_request(&mut self, request: &Request, caller: &Caller) -> Result<txn::Path, Stop> {
        self.shared.auth.check_admin(request, caller, self.options.line)?;
        if let Some(refused) = self.shared.alarms.refuse(request) {
            return Err(refused.into());
        }
        let rules = self.version_of_rules();
        self.shared
            .auth
            .check_keys(request, caller, &self.leases, rules)?;
        let Request::Txn(txn) = request else {
            return Ok(txn::Path::default());
        };
        let reader = self.store.reader();
        let path =
            txn::Path::decide(&reader, txn, mvcc::Wait::Block).map_err(|error| Stop::Failed(error.into()))?;
        txn::check(&reader, &self.leases, txn, &path)?;
        Ok(path)
    }

    /// Executes a request that was checked. A request that exceeds the quota is still executed, but its response is an
    /// error.
    fn run_request(&mut self, context: &mut ApplyContext, request: Request, path: &txn::Path) -> Answer {
        let cost = match &request {
            Request::Put(put) => quota::put_cost(put),
            Request::Txn(txn) => quota::txn_cost(txn),
            Request::LeaseGrant(_) => quota::lease_cost(),
            _ => 0,
        };
        let occupied = || self.store.db().size_of_data();
        let fits = cost == 0 || occupied().is_none_or(|size| self.options.quota.available(size, cost));
        let answer = match request {
            Request::Put(put) => self.put(context, &put),
            Request::Txn(txn) => self.txn(context, &txn, path),
            Request::Range(range) => self.range(context, &range),
            Request::DeleteRange(delete) => self.delete_range(context, &delete),
            Request::Compaction(compaction) => self.compact(context, &compaction),
            Request::LeaseGrant(grant) => self.lease_grant(context, &grant),
            Request::LeaseRevoke(revoke) => self.lease_revoke(context, LeaseId(revoke.id)),
            Request::LeaseCheckpoint(checkpoint) => self.lease_checkpoint(context, &checkpoint),
            Request::Alarm(alarm) => self.alarm(context, &alarm),
            Request::AuthStatus => Ok(self.auth_status(context)),
            Request::Authenticate(request) => self.authenticate(context, &request),
            Request::UserGet(user) => self.user_get(context, &user.name),
            Request::UserList => {
                let auth = &self.shared.auth;
                let revision = self.store.revision();
                Ok(context.answer(|header| header.list_response(revision, auth.user_names())))
            }
            Request::RoleGet(role) => self.role_get(context, &role.name),
            Request::RoleList => {
                let auth = &self.shared.auth;
                let revision = self.store.revision();
                Ok(context.answer(|header| header.list_response(revision, auth.role_names())))
            }
            Request::Auth(change) => self.change_auth(context, change),
            Request::ClusterVersionSet(_)
            | Request::ClusterMemberAttrSet(_)
            | Request::DowngradeInfoSet(_)
            | Request::DowngradeVersionTest(_) => Ok(None),
        }?;
        if fits {
            return Ok(answer);
        }
        // Ask for the NOSPACE alarm, whether or not a client is waiting, because each member raises its own. The alarm
        // can't be active already, or this request would have been refused earlier.
        context.effects.push(Effect::RaiseNoSpace);
        context.after = ReplyAfter::NoSpaceAlarm;
        Err(error::NO_SPACE.into())
    }

    fn put(&mut self, context: &ApplyContext, put: &pb::PutRequest) -> Answer {
        let mut writer = self.writer(context.waits);
        let op = writer.put(put)?;
        let revision = writer.txn.revision();
        let budget = writer.budget;
        writer.txn.end();
        context.answer_within_budget(budget, |header| op.response(header, revision))
    }

    fn delete_range(&mut self, context: &ApplyContext, delete: &pb::DeleteRangeRequest) -> Answer {
        let mut writer = self.writer(context.waits);
        let op = writer.delete_range(delete)?;
        let revision = writer.txn.revision();
        let budget = writer.budget;
        writer.txn.end();
        context.answer_within_budget(budget, |header| op.response(header, revision))
    }

    /// Serves a range entry. Ranges are no longer proposed, but an old WAL may still contain them.
    fn range(&mut self, context: &ApplyContext, range: &pb::RangeRequest) -> Answer {
        if !context.waits {
            return Ok(None);
        }
        let options = range_options(range);
        let result = self.store.reader().range(&options, mvcc::Wait::Block)?;
        let mut budget = ResponseBudget::new(self.response_bytes_max);
        budget.charge(&result.kvs);
        context.answer_within_budget(budget, |header| header.range_response(result))
    }

    fn txn(&mut self, context: &ApplyContext, request: &pb::TxnRequest, path: &txn::Path) -> Answer {
        self.store.count_reads(request.compare.len() as u64);
        let mut writer = self.writer(context.waits);
        match txn::execute(&mut writer, request, path) {
            Ok(op) => {
                let revision = writer.txn.revision();
                let budget = writer.budget;
                writer.txn.end();
                context.answer_within_budget(budget, |header| op.response(header, revision))
            }
            Err(Stop::Refused(status)) => Err(Stop::Failed(Error::PartialTxn {
                index: context.index,
                status,
            })),
            Err(failed) => Err(failed),
        }
    }

    /// Whether a transaction's range operations are ignored when deciding whether to execute its writes. If so, the
    /// writes happen even when a range would fail a revision or permission check.
    ///
    /// etcd 3.6 and earlier remove the ranges before the checks, on every member except the one whose client is waiting
    /// (etcd: v3.6 server/etcdserver/server.go, removeNeedlessRangeReqs). We store the same data as the members that
    /// remove them.
    fn strips_ranges(&self) -> bool {
        self.version_of_rules() < Version::new(3, 7, 0)
    }

    /// The etcd version whose behaviour we follow where releases differ. It must be the same on all members.
    fn version_of_rules(&self) -> Version {
        // A new cluster reports the minimum version until its leader has learned every member's version. During that
        // time we always follow 3.7. Following the release that this member emulates would be unsafe, because a member
        // that emulates another release may apply the same entry later.
        let version = self.shared.membership.version;
        let decided = version.filter(|version| *version > MIN_CLUSTER_VERSION);
        decided.unwrap_or(ReleaseLine::V3_7.version())
    }

    fn writer(&mut self, answered: bool) -> Writer<'_> {
        Writer {
            txn: self.store.begin(),
            leases: &mut self.leases,
            answered,
            budget: ResponseBudget::new(self.response_bytes_max),
        }
    }

    fn compact(&mut self, context: &mut ApplyContext, request: &pb::CompactionRequest) -> Answer {
        let revision = Revision(request.revision);
        self.store.schedule_compaction(revision)?;
        context.effects.push(Effect::CompactionScheduled { revision });
        if request.physical {
            context.after = ReplyAfter::Compaction(revision);
        }
        let now = self.store.revision();
        Ok(context.answer(|header| header.response(now)))
    }

    fn alarm(&mut self, context: &mut ApplyContext, request: &pb::AlarmRequest) -> Answer {
        let asked = pb::AlarmMember {
            member_id: request.member_id,
            alarm: request.alarm,
        };
        let mut listed = Vec::new();
        let alarms = Arc::make_mut(&mut self.shared.alarms);
        let changed = match AlarmAction::try_from(request.action) {
            Ok(AlarmAction::Get) => {
                listed.extend(alarms.list(request.alarm));
                false
            }
            Ok(AlarmAction::Activate) if asked.alarm != AlarmType::None as i32 => {
                let is_new = alarms.activate(&asked);
                if is_new {
                    schema::put_alarm(self.store.backend(), storage::alarm_row(&asked));
                }
                listed.push(asked);
                is_new
            }
            Ok(AlarmAction::Deactivate) if alarms.deactivate(&asked) => {
                schema::delete_alarm(self.store.backend(), storage::alarm_row(&asked));
                listed.push(asked);
                true
            }
            _ => false,
        };
        if changed {
            self.shared_changed = true;
            context.effects.push(Effect::AlarmsChanged);
        }
        let revision = self.store.revision();
        Ok(context.answer(|header| {
            let listed = listed.iter().map(Message::encode_to_vec);
            header.list_response(revision, listed)
        }))
    }

    fn change_auth(&mut self, context: &mut ApplyContext, change: AuthChange) -> Answer {
        let what = change.name();
        let revokes = match &change {
            AuthChange::Disable => Some(None),
            AuthChange::UserDelete(request) => Some(Some(request.name.clone())),
            AuthChange::UserChangePassword(request) => Some(Some(request.name.clone())),
            _ => None,
        };
        let auth = Arc::make_mut(&mut self.shared.auth);
        match auth.change(change, self.store.backend()) {
            Ok(()) => {}
            Err(Refusal::Client(status)) => return Err(status.into()),
            Err(Refusal::PlainPassword) => {
                return Err(Stop::Failed(Error::PlainPassword {
                    index: context.index,
                    what,
                }));
            }
        }
        self.shared_changed = true;
        context.effects.push(Effect::AuthChanged);
        if let Some(user) = revokes {
            context.effects.push(Effect::TokensRevoked { user });
        }
        let revision = self.store.revision();
        Ok(context.answer(|header| header.response(revision)))
    }

    /// Issues a simple auth token, which is the same on every member. The token ends with the index of the previous
    /// entry, so a member that doesn't recognize it yet knows which index to wait for.
    fn authenticate(&self, context: &mut ApplyContext, request: &Authenticate) -> Answer {
        self.shared.auth.password_hash(&request.name)?;
        let prefix = String::from_utf8_lossy(&request.simple_token);
        let token = format!("{prefix}.{}", self.store.consistent().0);
        let answer = context.answer(|header| header.list_response(self.store.revision(), [&token]));
        // An empty prefix means that the proposing member uses JWTs. Don't grant a simple token in that case, because
        // it would consist of nothing but the index and be easy to guess.
        if !prefix.is_empty() {
            let user = request.name.clone();
            context.effects.push(Effect::TokenGranted { user, token });
        }
        Ok(answer)
    }

    fn user_get(&self, context: &ApplyContext, user: &[u8]) -> Answer {
        let roles = self.shared.auth.roles_of(user)?;
        Ok(context.answer(|header| header.list_response(self.store.revision(), roles)))
    }

    fn role_get(&self, context: &ApplyContext, role: &[u8]) -> Answer {
        let permissions = self.shared.auth.permissions_of(role)?;
        let permissions = permissions.iter().map(Message::encode_to_vec);
        Ok(context.answer(|header| header.list_response(self.store.revision(), permissions)))
    }

    fn auth_status(&self, context: &ApplyContext) -> Option<Bytes> {
        let auth = &self.shared.auth;
        let revision = self.store.revision();
        context.answer(|header| header.auth_status_response(revision, auth.is_enabled(), auth.revision()))
    }
}
