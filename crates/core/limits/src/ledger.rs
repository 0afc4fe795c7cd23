//! Admits or refuses writes, and keeps an account of each limited prefix that this member has been asked to write to.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use api::clock::Instant;
use api::error::{Code, Status};
use bytes::Bytes;
use gocompat::format_size;
use mutex::lock;
use mvcc::{Reader, Size, View, ViewSource};
use smallvec::SmallVec;

use crate::guard::Fullness;
use crate::kubernetes;
use crate::report::{Mode, Row, merge};
use crate::rules::{Rule, Rules, UNLIMITED};
use crate::write::{Put, SMALL_GROWTH_BYTES, Write, larger_branch};

/// Small updates through one member may add this percentage to a full prefix, or [`CLEANUP_BYTES_MIN`] if that is more.
const CLEANUP_PERCENT: u64 = 10;
const CLEANUP_BYTES_MIN: u64 = 4 << 10;
/// Idle accounts are forgotten whenever new ones have taken this much memory, since clients choose the tenants' names.
const ACCOUNTS_BYTES_MAX: usize = 16 << 20;
/// The memory that an account takes besides its prefix. The nodes of a B-tree may be half empty.
const ACCOUNT_BYTES: usize = 2 * size_of::<Account>();
/// How many tenants a report looks at, and how many of them it keeps for each pattern.
const TENANTS_MAX: usize = 20_000;
const TENANT_ROWS_MAX: usize = 20;
/// For how many Kubernetes resources we remember who was refused.
const RESOURCES_MAX: usize = 1000;
/// How much of a prefix an error or a report shows.
const SHOWN_BYTES_MAX: usize = 200;

/// The limits of one member, which all its threads share.
#[derive(Default)]
pub struct Limits {
    /// These spare writes the locks while there is nothing to check.
    has_rules: AtomicBool,
    is_guarding: AtomicBool,
    ledger: Mutex<Ledger>,
    /// `None` while the quota guard is off.
    fullness: Mutex<Option<Fullness>>,
    /// The writes that the guard has admitted, and that `fullness` may not include yet.
    in_flight: Arc<InFlight>,
    /// Indexed by [`Mode`].
    refusals: [AtomicU64; 3],
}

/// The sender of a write.
pub struct Client<'a> {
    /// The user, or empty.
    pub user: &'a Bytes,
    /// The address, or `None` on a Unix socket.
    pub address: Option<IpAddr>,
    /// Whether the user may write a key. A write that will be denied must neither use up another tenant's limit nor
    /// learn anything about it.
    pub may_write: &'a dyn Fn(&Bytes) -> bool,
    /// Whether the user may read a key.
    pub may_read: &'a dyn Fn(&Bytes) -> bool,
}

/// A write that asks to be admitted.
struct Attempt<'a> {
    puts: &'a [Put<'a>],
    client: &'a Client<'a>,
    views: &'a ViewSource,
    now: Instant,
}

/// The room that an admitted write holds. Drop it once the write is visible in the view, or has failed.
#[derive(Debug, Default)]
pub struct Charge(SmallVec<(Arc<InFlight>, Size), 1>);

#[derive(Debug, Default)]
struct InFlight {
    keys: AtomicU64,
    bytes: AtomicU64,
}

#[derive(Default)]
struct Ledger {
    rules: Arc<Rules>,
    /// For each rule, the accounts by prefix.
    accounts: Vec<BTreeMap<Vec<u8>, Account>>,
    new_accounts_bytes: usize,
    /// The refusals of the quota guard, by the prefix of their resource.
    resources: RefusalsByPrefix,
}

#[derive(Default)]
struct Account {
    in_flight: Arc<InFlight>,
    /// The size of the prefix when we last looked.
    seen: Size,
    /// How many bytes small updates may still add. `None` unless the prefix is over its limit.
    cleanup_bytes: Option<u64>,
    refusals: Refusals,
}

#[derive(Clone, Default)]
struct Refusals {
    count: u64,
    last: Option<Box<Refusal>>,
}

#[derive(Clone)]
struct Refusal {
    at: Instant,
    user: Bytes,
    address: Option<IpAddr>,
}

type RefusalsByPrefix = BTreeMap<Vec<u8>, Refusals>;

impl Limits {
    /// Whether there is any limit.
    pub fn is_active(&self) -> bool {
        self.has_rules.load(Ordering::Relaxed) || self.is_guarding.load(Ordering::Relaxed)
    }

    /// The operator's limits.
    pub fn rules(&self) -> Arc<Rules> {
        lock(&self.ledger).rules.clone()
    }

    /// Replaces the operator's limits, and forgets what we know about those that have changed.
    pub fn set_rules(&self, rules: Rules) {
        let ledger = &mut *lock(&self.ledger);
        let old_rules = ledger.rules.clone();
        let old_meanings = old_rules.sorted.iter().map(Rule::meaning);
        let mut old_accounts: BTreeMap<_, _> = old_meanings.zip(ledger.accounts.drain(..)).collect();
        for rule in &rules.sorted {
            let kept = old_accounts.remove(&rule.meaning());
            ledger.accounts.push(kept.unwrap_or_default());
        }
        self.has_rules.store(!rules.sorted.is_empty(), Ordering::Relaxed);
        ledger.rules = Arc::new(rules);
    }

    /// Tells the quota guard how full the store is, or turns it off.
    pub fn set_fullness(&self, fullness: Option<Fullness>) {
        *lock(&self.fullness) = fullness;
        self.is_guarding.store(fullness.is_some(), Ordering::Relaxed);
    }

    /// How many writes have run into a limit with this mode since the start.
    pub fn refusals(&self, mode: Mode) -> u64 {
        self.refusals[mode as usize].load(Ordering::Relaxed)
    }

    /// Decides whether a write may be proposed. Never waits for the disk.
    ///
    /// # Errors
    /// `ResourceExhausted`, with a text that says what to do. Clients don't retry that code, and they only take etcd's
    /// own text for a full store.
    pub fn admit(
        &self,
        write: Write<'_>,
        client: &Client<'_>,
        views: &ViewSource,
        now: Instant,
    ) -> Result<Charge, Status> {
        let puts = write.puts(client.may_read);
        let mut charge = Charge::default();
        if !puts.iter().all(|put| (client.may_write)(&put.request.key)) {
            return Ok(charge);
        }
        let attempt = Attempt {
            puts: &puts,
            client,
            views,
            now,
        };
        if self.has_rules.load(Ordering::Relaxed) {
            self.apply_rules(&attempt, &mut charge)?;
        }
        if self.is_guarding.load(Ordering::Relaxed) {
            self.guard_quota(&attempt, &mut charge)
                .inspect_err(|_| self.count(Mode::Reserve))?;
        }
        Ok(charge)
    }

    /// Checks a write against each of the operator's limits that covers one of its keys.
    fn apply_rules(&self, attempt: &Attempt<'_>, charge: &mut Charge) -> Result<(), Status> {
        let mut ledger = lock(&self.ledger);
        let rules = ledger.rules.clone();
        let mut covered = BTreeMap::<_, Vec<Put<'_>>>::new();
        for put in attempt.puts {
            for (position, prefix) in rules.matching(&put.request.key) {
                covered.entry((position, prefix)).or_default().push(*put);
            }
        }
        for ((position, prefix), puts) in covered {
            let rule = &rules.sorted[position];
            let account = ledger.account(position, prefix);
            // A write appears in the view before its charge is dropped, so in this order we can't miss it in both.
            let in_flight = account.in_flight.get();
            let view = attempt.views.peek();
            account.seen = view.reader().size(prefix);
            let added = larger_branch(&puts, |put| put.growth(&view.reader()));
            if let Err(limit) = account.check_growth(rule, account.seen + in_flight, added) {
                self.count(mode_of(rule));
                account.refusals.add(attempt);
                if !rule.only_warns {
                    return Err(limit_error(prefix, &limit));
                }
            }
            charge.hold(&account.in_flight, added);
        }
        Ok(())
    }

    /// Checks a write against the rule of the quota guard.
    fn guard_quota(&self, attempt: &Attempt<'_>, charge: &mut Charge) -> Result<(), Status> {
        let size = larger_branch(attempt.puts, |put| put.size());
        let earlier_in_flight = charge.hold(&self.in_flight, size);
        let Some(fullness) = lock(&self.fullness).map(|it| it.plus(earlier_in_flight.stored_bytes())) else {
            return Ok(());
        };
        let view = attempt.views.peek();
        for put in attempt.puts {
            let Some(prefix) = fullness.stopped_resource(&put.request.key, &view.reader()) else {
                continue;
            };
            let growth = put.growth(&view.reader());
            if growth.keys > 0 || growth.bytes > fullness.growth_bytes_max() {
                lock(&self.ledger).resource(prefix).add(attempt);
                return Err(resource_error(prefix, growth.keys > 0));
            }
        }
        if fullness.has_room_for(size.stored_bytes()) {
            Ok(())
        } else {
            Err(NO_ROOM)
        }
    }

    fn count(&self, mode: Mode) {
        self.refusals[mode as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// The use of every limit, with the most interesting tenants of each pattern. Also returns how many prefixes it has
    /// measured, each of which takes a few microseconds.
    pub fn report(&self, view: &View, now: Instant) -> (Vec<Row>, usize) {
        // Writes need the ledger, so we copy from it instead of holding its lock while we measure.
        let ledger = lock(&self.ledger);
        let rules = ledger.rules.clone();
        let troubled: Vec<_> = (0..rules.sorted.len())
            .map(|position| ledger.troubled_prefixes(position))
            .collect();
        let resources = ledger.resources.clone();
        drop(ledger);

        let mut reporter = Reporter {
            reader: view.reader(),
            now,
            measured: 0,
        };
        let patterns = rules.sorted.iter().filter(|rule| rule.is_pattern()).count();
        let lookups_max = TENANTS_MAX.div_ceil(patterns.max(1));
        let mut rows = Vec::new();
        for (position, troubled) in troubled.iter().enumerate() {
            let rule = &rules.sorted[position];
            let mut prefixes = reporter.prefixes_of(rule, lookups_max);
            prefixes.extend(troubled.keys().cloned());
            // A tenant that has a line of its own doesn't belong to the pattern.
            prefixes.retain(|prefix| rules.matching(prefix).contains(&(position, &prefix[..])));
            rows.extend(reporter.rule_rows(rule, &prefixes, troubled));
        }
        let fullness = *lock(&self.fullness);
        if let Some(fullness) = fullness
            && fullness.stops_growth()
        {
            rows.extend(reporter.guard_rows(fullness, &resources));
        }
        (merge(rows), reporter.measured)
    }
}

impl Refusals {
    fn add(&mut self, attempt: &Attempt<'_>) {
        self.count += 1;
        self.last = Some(Box::new(Refusal {
            at: attempt.now,
            user: attempt.client.user.clone(),
            address: attempt.client.address,
        }));
    }
}

impl Ledger {
    /// The account of a prefix under the rule at `position`.
    fn account(&mut self, position: usize, prefix: &[u8]) -> &mut Account {
        debug_assert_eq!(self.accounts.len(), self.rules.sorted.len());
        self.forget_idle_accounts();
        self.accounts[position].entry(prefix.to_vec()).or_insert_with(|| {
            self.new_accounts_bytes += ACCOUNT_BYTES + prefix.len();
            Account::default()
        })
    }

    /// The prefixes under the rule at `position` that a report must include, even if there are too many tenants to look at.
    fn troubled_prefixes(&self, position: usize) -> RefusalsByPrefix {
        let rule = &self.rules.sorted[position];
        self.accounts[position]
            .iter()
            .filter(|(_, account)| account.refusals.count > 0 || account.is_over_half_full(rule))
            .take(TENANTS_MAX)
            .map(|(prefix, account)| (prefix.clone(), account.refusals.clone()))
            .collect()
    }

    fn resource(&mut self, prefix: &[u8]) -> &mut Refusals {
        if self.resources.len() >= RESOURCES_MAX {
            self.resources.clear();
        }
        self.resources.entry(prefix.to_vec()).or_default()
    }

    fn forget_idle_accounts(&mut self) {
        if self.new_accounts_bytes > ACCOUNTS_BYTES_MAX {
            self.new_accounts_bytes = 0;
            for accounts in &mut self.accounts {
                accounts.retain(|_, account| !account.is_idle());
            }
        }
    }
}

impl InFlight {
    fn get(&self) -> Size {
        Size {
            keys: self.keys.load(Ordering::SeqCst),
            bytes: self.bytes.load(Ordering::SeqCst),
        }
    }
}

impl Charge {
    /// Adds `size` to what is in flight, and returns what was there before.
    fn hold(&mut self, in_flight: &Arc<InFlight>, size: Size) -> Size {
        self.0.push((in_flight.clone(), size));
        Size {
            keys: in_flight.keys.fetch_add(size.keys, Ordering::SeqCst),
            bytes: in_flight.bytes.fetch_add(size.bytes, Ordering::SeqCst),
        }
    }

    /// Whether no limit applies to the write.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        for (in_flight, size) in &self.0 {
            in_flight.keys.fetch_sub(size.keys, Ordering::SeqCst);
            in_flight.bytes.fetch_sub(size.bytes, Ordering::SeqCst);
        }
    }
}

impl Account {
    /// Whether we can forget the account without admitting more than we should.
    fn is_idle(&self) -> bool {
        let has_charges = Arc::strong_count(&self.in_flight) > 1;
        !has_charges && self.cleanup_bytes.is_none()
    }

    fn is_over_half_full(&self, rule: &Rule) -> bool {
        self.seen.keys > rule.max.keys / 2 || self.seen.bytes > rule.max.bytes / 2
    }

    /// Checks whether `added` fits on top of `load`, and describes the exceeded limit otherwise. A small update that doesn't
    /// fit is still accepted as long as we can deduct it from `cleanup_bytes`.
    fn check_growth(&mut self, rule: &Rule, load: Size, added: Size) -> Result<(), String> {
        if load.bytes <= rule.max.bytes {
            self.cleanup_bytes = None;
        }
        if added.keys > 0 && (load + added).keys > rule.max.keys {
            return Err(format!("{} keys", rule.max.keys));
        } else if added.bytes == 0 || (load + added).bytes <= rule.max.bytes {
            return Ok(());
        }
        let left = self
            .cleanup_bytes
            .unwrap_or(CLEANUP_BYTES_MIN.max(load.bytes * CLEANUP_PERCENT / 100));
        if added.keys > 0 || added.bytes > SMALL_GROWTH_BYTES.min(left) {
            return Err(format_size(rule.max.bytes));
        }
        self.cleanup_bytes = Some(left - added.bytes);
        Ok(())
    }
}

/// Measures prefixes for [`Limits::report`].
struct Reporter<'a> {
    reader: Reader<'a>,
    now: Instant,
    /// The lookups in the key index so far.
    measured: usize,
}

impl Reporter<'_> {
    /// The rows for those of a rule's prefixes that need attention most. A pattern without tenants gets an empty row.
    fn rule_rows(&self, rule: &Rule, prefixes: &BTreeSet<Vec<u8>>, refusals: &RefusalsByPrefix) -> Vec<Row> {
        let mut rows: Vec<Row> = prefixes.iter().map(|prefix| self.row(prefix, refusals)).collect();
        if rows.is_empty() {
            rows.push(Row {
                prefix: rule.text.clone(),
                ..Row::default()
            });
        }
        for row in &mut rows {
            row.limit.clone_from(&rule.text);
            row.mode = mode_of(rule);
            row.keys_max = (rule.max.keys != UNLIMITED).then_some(rule.max.keys);
            row.bytes_max = (rule.max.bytes != UNLIMITED).then_some(rule.max.bytes);
            row.used = share(row.keys, rule.max.keys).max(share(row.bytes, rule.max.bytes));
        }
        let mut rows = merge(rows);
        rows.truncate(TENANT_ROWS_MAX);
        rows
    }

    /// The rows for the largest resources that the quota guard keeps from growing.
    fn guard_rows(&mut self, fullness: Fullness, refusals: &RefusalsByPrefix) -> Vec<Row> {
        let mut prefixes = kubernetes::prefixes(&self.reader);
        self.measured += prefixes.len();
        prefixes.retain(|prefix| fullness.stopped_resource(prefix, &self.reader).is_some());
        prefixes.sort_by_cached_key(|prefix| std::cmp::Reverse(self.reader.size(prefix).bytes));
        prefixes.truncate(TENANT_ROWS_MAX);
        let rows = prefixes.iter().map(|prefix| Row {
            limit: kubernetes::name(prefix).unwrap_or_default(),
            mode: Mode::Reserve,
            used: 1.0,
            ..self.row(prefix, refusals)
        });
        rows.collect()
    }

    /// The part of a row that doesn't depend on the limit.
    fn row(&self, prefix: &[u8], refusals: &RefusalsByPrefix) -> Row {
        let Size { keys, bytes } = self.reader.size(prefix);
        let mut row = Row {
            prefix: shown(prefix),
            keys,
            bytes,
            ..Row::default()
        };
        if let Some(refusals) = refusals.get(prefix)
            && let Some(last) = &refusals.last
        {
            row.refusals = refusals.count;
            // A front thread may have refused a write since the report began.
            row.refused_seconds_ago = Some((self.now.max(last.at) - last.at).as_secs());
            row.refused_client = client_name(&last.user, last.address);
        }
        row
    }

    /// The prefix of a rule, or those of the tenants that have keys. Each lookup skips to the next tenant.
    fn prefixes_of(&mut self, rule: &Rule, lookups_max: usize) -> BTreeSet<Vec<u8>> {
        let reader = &self.reader;
        self.measured += 1;
        let measured_max = self.measured + lookups_max;
        let Some(tail) = &rule.tail else {
            return [rule.head.clone()].into();
        };
        let mut from = Some(rule.head.clone());
        let end = mvcc::after_prefix(&rule.head).unwrap_or(vec![0]);
        let mut prefixes = BTreeSet::new();
        while let Some(start) = from.take()
            && self.measured < measured_max
        {
            self.measured += 1;
            reader.visit(&start, &end, reader.revision(), |key, _| {
                from = match key[rule.head.len()..].iter().position(|byte| *byte == b'/') {
                    Some(len) => {
                        let tenant = &key[..rule.head.len() + len];
                        // A long name counts several times, which bounds our memory.
                        self.measured += len / SHOWN_BYTES_MAX;
                        prefixes.insert([tenant, tail].concat());
                        mvcc::after_prefix(&key[..=tenant.len()])
                    }
                    None => Some([key, &[0]].concat()),
                };
                false
            });
        }
        prefixes
    }
}

/// How much of a limit is used, where 1 means all of it.
fn share(used: u64, max: u64) -> f64 {
    match max {
        UNLIMITED => 0.0,
        // Even an empty prefix is full.
        0 => used.max(1) as f64,
        _ => used as f64 / max as f64,
    }
}

fn mode_of(rule: &Rule) -> Mode {
    if rule.only_warns {
        Mode::Warn
    } else {
        Mode::Enforce
    }
}

fn shown(text: &[u8]) -> String {
    text[..text.len().min(SHOWN_BYTES_MAX)].escape_ascii().to_string()
}

fn client_name(user: &[u8], address: Option<IpAddr>) -> String {
    let address = address.map_or("a local socket".to_owned(), |address| address.to_string());
    match user {
        [] => address,
        user => format!("{} at {address}", shown(user)),
    }
}

fn limit_error(prefix: &[u8], limit: &str) -> Status {
    let text = format!(
        "mainstay: this write would take the prefix {} over its limit of {limit}. Delete some of its keys, or ask the \
         operator to raise the limit",
        shown(prefix)
    );
    Status::with(Code::ResourceExhausted, text)
}

const NO_ROOM: Status = Status::new(
    Code::ResourceExhausted,
    "mainstay: the cluster's store only has room for small writes. Try again in a moment, or delete some objects",
);

fn resource_error(prefix: &[u8], is_new: bool) -> Status {
    let text = format!(
        "mainstay: no more {} can be {}, because they take up much of the cluster's store, which is nearly full. \
         Stop whatever creates them, and delete those that you don't need",
        kubernetes::name(prefix).unwrap_or_default(),
        if is_new { "created" } else { "enlarged" }
    );
    Status::with(Code::ResourceExhausted, text)
}
