//! Admits or refuses writes, and keeps an account of each limited prefix that this member has been asked to write to.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use api::clock::Instant;
use api::error::{Code, Status};
use bytes::Bytes;
use gocompat::human_bytes;
use mutex::lock;
use mvcc::{Reader, Size, View, ViewSource};
use smallvec::SmallVec;

use crate::kubernetes;
use crate::report::{Mode, Row, merge};
use crate::reserve::Refusal;
use crate::rules::{Rule, Rules};
use crate::write::{Chance, Write, growth, size};

/// A full prefix still accepts updates that add at most this many bytes, because Kubernetes marks an object before it
/// deletes it. Those through one member may add a tenth to the prefix, or [`CLEANUP_BYTES_MIN`] if that is more.
const SMALL_GROWTH_BYTES: u64 = 1 << 10;
const CLEANUP_BYTES_MIN: u64 = 4 << 10;
/// Idle accounts are forgotten whenever new ones have taken this much memory, since clients choose the tenants' names.
const ACCOUNTS_BYTES_MAX: usize = 16 << 20;
/// How many tenants a report looks at, and how many of them it keeps for each pattern.
const TENANTS_MAX: usize = 20_000;
const TENANT_ROWS_MAX: usize = 20;
/// How much of a prefix an error or a report shows.
const SHOWN_BYTES_MAX: usize = 200;

/// The limits of one member, which all its threads share.
#[derive(Default)]
pub struct Limits {
    /// Spares writes the lock while there is nothing to check.
    is_active: AtomicBool,
    ledger: Mutex<Ledger>,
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
    /// Whether the user may read a range, given as in a range request.
    pub may_read: &'a dyn Fn(&Bytes, &Bytes) -> bool,
}

/// The room that an admitted write holds. Drop it once the write is visible in the view, or has failed.
#[derive(Debug, Default)]
pub struct Charge(SmallVec<[(Arc<InFlight>, Size); 1]>);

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
    /// The prefix that the reserve has picked.
    reserved: Option<(Vec<u8>, Refusals)>,
    /// See [`Refusal::is_frozen`].
    is_frozen: bool,
}

#[derive(Default)]
struct Account {
    in_flight: Arc<InFlight>,
    /// The size of the prefix when we last looked, and [`View::added`] at that time.
    seen: Option<(Size, Size)>,
    /// How many bytes small updates may still add. `None` unless the prefix is over its limit.
    cleanup_bytes: Option<u64>,
    refusals: Refusals,
}

#[derive(Clone, Default)]
struct Refusals {
    count: u64,
    last: Option<Box<(Instant, Bytes, Option<IpAddr>)>>,
}

impl Limits {
    /// Whether there is any limit.
    pub fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Relaxed)
    }

    /// The operator's limits.
    pub fn rules(&self) -> Arc<Rules> {
        lock(&self.ledger).rules.clone()
    }

    /// Replaces the operator's limits, and forgets what we know about those that have changed.
    pub fn set_rules(&self, rules: Rules) {
        self.change(|ledger| {
            let id = |rule: &Rule| {
                (
                    rule.head.clone(),
                    rule.tail.clone(),
                    rule.max.keys,
                    rule.max.bytes,
                    rule.only_warns,
                )
            };
            let mut old =
                BTreeMap::from_iter(ledger.rules.sorted.iter().map(id).zip(ledger.accounts.drain(..)));
            ledger.accounts = Vec::from_iter(
                rules
                    .sorted
                    .iter()
                    .map(|rule| old.remove(&id(rule)).unwrap_or_default()),
            );
            ledger.rules = Arc::new(rules);
        });
    }

    /// The name of the Kubernetes resource that may get no new objects.
    pub fn reserved(&self) -> Option<String> {
        kubernetes::name(&lock(&self.ledger).reserved.as_ref()?.0)
    }

    /// Takes the result of [`crate::Reserve::check`]. Returns whether it differs from the previous one.
    pub fn set_reserved(&self, refusal: Option<Refusal<'_>>) -> bool {
        self.change(|ledger| {
            let prefix = refusal.map(|refusal| refusal.prefix);
            ledger.is_frozen = refusal.is_some_and(|refusal| refusal.is_frozen);
            let is_new = ledger.reserved.as_ref().map(|(old, _)| &old[..]) != prefix;
            if is_new {
                ledger.reserved = prefix.map(|prefix| (prefix.to_vec(), Refusals::default()));
            }
            is_new
        })
    }

    fn change<T>(&self, change: impl FnOnce(&mut Ledger) -> T) -> T {
        let mut ledger = lock(&self.ledger);
        let result = change(&mut ledger);
        let is_active = ledger.reserved.is_some() || !ledger.accounts.is_empty();
        self.is_active.store(is_active, Ordering::Relaxed);
        result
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
        let (puts, mut charge) = (write.puts(None), Charge::default());
        let mut guard = lock(&self.ledger);
        let ledger = &mut *guard;
        // Each item has a rule, its prefix, and the position of a put under that prefix.
        let mut limited = SmallVec::<[(usize, &[u8], usize); 2]>::new();
        for (at, (put, _)) in puts.iter().enumerate() {
            limited.extend(
                ledger
                    .rules
                    .matching(&put.key)
                    .into_iter()
                    .map(|(rule, prefix)| (rule, prefix, at)),
            );
        }
        let is_reserved = |key: &[u8]| {
            ledger
                .reserved
                .as_ref()
                .is_some_and(|(prefix, _)| key.starts_with(prefix))
        };
        let has_reserved = puts.iter().any(|(put, _)| is_reserved(&put.key));
        if limited.is_empty() && !has_reserved || !puts.iter().all(|(put, _)| (client.may_write)(&put.key)) {
            return Ok(charge);
        }
        let refuse = |mode: Mode, refusals: &mut Refusals| {
            self.refusals[mode as usize].fetch_add(1, Ordering::Relaxed);
            refusals.count += 1;
            refusals.last = Some(Box::new((now, client.user.clone(), client.address)));
        };
        let mut chances = None;
        if let Some((prefix, refusals)) = ledger.reserved.as_mut().filter(|_| has_reserved) {
            let view = views.peek();
            let possible = chances
                .insert(write.puts(Some((&view, client.may_read))))
                .iter()
                .filter(|(_, chance)| *chance != Chance::Never);
            let own = possible.filter(|(put, _)| put.key.starts_with(prefix));
            let added = own.fold(Size::default(), |sum, (put, _)| sum + growth(put, &view.reader()));
            if added.keys > 0 || ledger.is_frozen && added.bytes > SMALL_GROWTH_BYTES {
                refuse(Mode::Reserve, refusals);
                return Err(reserve_error(prefix, added.keys > 0));
            }
        }
        ledger.forget_idle_accounts();
        limited.sort_unstable();
        for group in limited.chunk_by(|one, other| (one.0, one.1) == (other.0, other.1)) {
            let (rule, prefix, accounts) = (
                &ledger.rules.sorted[group[0].0],
                group[0].1,
                &mut ledger.accounts[group[0].0],
            );
            let account = match accounts.get_mut(prefix) {
                Some(account) => account,
                None => {
                    ledger.new_accounts_bytes += 2 * size_of::<Account>() + prefix.len();
                    accounts.entry(prefix.to_vec()).or_default()
                }
            };
            // A write appears in the view before its charge is dropped, so in this order we can't miss it in both.
            let (in_flight, view) = (account.in_flight.get(), views.peek());
            let mut added = group
                .iter()
                .fold(Size::default(), |sum, (.., at)| sum + size(puts[*at].0));
            // Far from the limit, an upper bound will do, and saves us three lookups in the index. It takes every put for a
            // new key, so such guesses must remain a small part of the limit.
            let pending = in_flight + added;
            let bound = account
                .seen
                .filter(|_| pending.keys <= rule.max.keys / 64 && pending.bytes <= rule.max.bytes / 64)
                .map(|(used, then)| used + (view.added - then) + in_flight + added);
            if bound.is_none_or(|bound| {
                bound.keys > rule.max.keys / 4 * 3 || bound.bytes > rule.max.bytes / 4 * 3
            }) {
                let (reader, chances) = (
                    view.reader(),
                    chances.get_or_insert_with(|| write.puts(Some((&view, client.may_read)))),
                );
                let growth_of = |wanted: Chance| {
                    let puts = group
                        .iter()
                        .map(|(.., at)| chances[*at])
                        .filter(|(_, chance)| *chance == wanted);
                    puts.fold(Size::default(), |sum, (put, _)| sum + growth(put, &reader))
                };
                let larger = |one: Size, other: Size| Size {
                    keys: one.keys.max(other.keys),
                    bytes: one.bytes.max(other.bytes),
                };
                let (used, likely) = (
                    reader.size(prefix),
                    larger(growth_of(Chance::Likely), growth_of(Chance::Otherwise)),
                );
                (account.seen, added) = (Some((used, view.added)), likely + growth_of(Chance::IfRaced));
                // A client can win races on purpose, so it gets the benefit of the doubt only until the limit is exceeded.
                let load = used + in_flight;
                let is_exceeded = load.keys > rule.max.keys || load.bytes > rule.max.bytes;
                if let Some(limit) =
                    account.exceeded_limit(rule, load, if is_exceeded { added } else { likely })
                {
                    refuse(mode_of(rule), &mut account.refusals);
                    if !rule.only_warns {
                        return Err(limit_error(prefix, &limit));
                    }
                }
            }
            account.in_flight.keys.fetch_add(added.keys, Ordering::SeqCst);
            account.in_flight.bytes.fetch_add(added.bytes, Ordering::SeqCst);
            charge.0.push((account.in_flight.clone(), added));
        }
        Ok(charge)
    }

    /// The use of every limit, with the most interesting tenants of each pattern. Also returns how many prefixes it has
    /// measured, each of which takes a few microseconds.
    pub fn report(&self, view: &View, now: Instant) -> (Vec<Row>, usize) {
        let (rules, mut refused, reserved) = {
            let ledger = lock(&self.ledger);
            // If a pattern has more tenants than we can look at, we still want those that we know to be in trouble.
            let refused = |(rule, accounts): (&Rule, &BTreeMap<Vec<u8>, Account>)| {
                let is_large = |(used, _): (Size, Size)| {
                    used.keys > rule.max.keys / 2 || used.bytes > rule.max.bytes / 2
                };
                let refused = accounts
                    .iter()
                    .filter(|(_, account)| account.refusals.count > 0 || account.seen.is_some_and(is_large))
                    .take(TENANTS_MAX);
                BTreeMap::from_iter(
                    refused.map(|(prefix, account)| (prefix.clone(), account.refusals.clone())),
                )
            };
            (
                ledger.rules.clone(),
                Vec::from_iter(ledger.rules.sorted.iter().zip(&ledger.accounts).map(refused)),
                ledger.reserved.clone(),
            )
        };
        let (reader, mut rows, mut measured) = (view.reader(), Vec::new(), 0);
        let row = |prefix: &[u8], refusals: Refusals| {
            let Size { keys, bytes } = reader.size(prefix);
            Row {
                prefix: shown(prefix),
                keys,
                bytes,
                refusals: refusals.count,
                refused_seconds_ago: (refusals.last.as_ref())
                    .map(|last| (now.max(last.0) - last.0).as_secs()),
                refused_client: (refusals.last).map_or_else(String::new, |last| client_name(&last.1, last.2)),
                ..Row::default()
            }
        };
        let patterns = rules.sorted.iter().filter(|rule| rule.tail.is_some()).count();
        for (at, rule) in rules.sorted.iter().enumerate() {
            let mut prefixes = prefixes_of(
                rule,
                &reader,
                &mut measured,
                TENANTS_MAX.div_ceil(patterns.max(1)),
            );
            prefixes.extend(refused[at].keys().cloned());
            prefixes.retain(|prefix| rules.matching(prefix).contains(&(at, &prefix[..])));
            let mut own = Vec::from_iter(
                prefixes
                    .iter()
                    .map(|prefix| row(prefix, refused[at].remove(prefix).unwrap_or_default())),
            );
            if own.is_empty() {
                own.push(Row {
                    prefix: rule.text.clone(),
                    ..Row::default()
                });
            }
            let [keys_max, bytes_max] =
                [rule.max.keys, rule.max.bytes].map(|max| Some(max).filter(|max| *max < u64::MAX));
            let share = |used: u64, max: Option<u64>| {
                max.map_or(0.0, |max| used.max((max == 0).into()) as f64 / max.max(1) as f64)
            };
            let own = own.into_iter().map(|row| Row {
                limit: rule.text.clone(),
                mode: mode_of(rule),
                keys_max,
                bytes_max,
                used: share(row.keys, keys_max).max(share(row.bytes, bytes_max)),
                ..row
            });
            rows.extend(merge(own).into_iter().take(TENANT_ROWS_MAX));
        }
        rows.extend(reserved.map(|(prefix, refusals)| Row {
            limit: kubernetes::name(&prefix).unwrap_or_default(),
            mode: Mode::Reserve,
            used: 1.0,
            ..row(&prefix, refusals)
        }));
        (merge(rows), measured)
    }
}

impl Ledger {
    fn forget_idle_accounts(&mut self) {
        if self.new_accounts_bytes > ACCOUNTS_BYTES_MAX {
            self.new_accounts_bytes = 0;
            for accounts in &mut self.accounts {
                accounts.retain(|_, account| {
                    Arc::strong_count(&account.in_flight) > 1 || account.cleanup_bytes.is_some()
                });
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
    /// Describes the limit that `added` would exceed on top of `load`, unless the allowance for cleaning up pays for it.
    fn exceeded_limit(&mut self, rule: &Rule, load: Size, added: Size) -> Option<String> {
        self.cleanup_bytes.take_if(|_| load.bytes <= rule.max.bytes);
        if added.keys > 0 && (load + added).keys > rule.max.keys {
            return Some(format!("{} keys", rule.max.keys));
        } else if added.bytes == 0 || (load + added).bytes <= rule.max.bytes {
            return None;
        }
        let left = self
            .cleanup_bytes
            .unwrap_or(CLEANUP_BYTES_MIN.max(load.bytes / 10));
        if added.keys > 0 || added.bytes > SMALL_GROWTH_BYTES.min(left) {
            return Some(human_bytes(rule.max.bytes));
        }
        self.cleanup_bytes = Some(left - added.bytes);
        None
    }
}

/// The prefix of a rule, or those of the tenants that have keys. Counts the lookups in `measured`, and makes at most
/// `lookups_max`.
fn prefixes_of(
    rule: &Rule,
    reader: &Reader<'_>,
    measured: &mut usize,
    lookups_max: usize,
) -> BTreeSet<Vec<u8>> {
    *measured += 1;
    let measured_max = *measured + lookups_max;
    let Some(tail) = &rule.tail else {
        return [rule.head.clone()].into();
    };
    let (mut from, end) = (
        Some(rule.head.clone()),
        mvcc::after_prefix(&rule.head).unwrap_or(vec![0]),
    );
    let mut prefixes = BTreeSet::new();
    while let Some(start) = from.take().filter(|_| *measured < measured_max) {
        *measured += 1;
        reader.visit(&start, &end, reader.revision(), |key, _| {
            from = match key[rule.head.len()..].iter().position(|byte| *byte == b'/') {
                Some(len) => {
                    let tenant = &key[..rule.head.len() + len];
                    // A long name counts several times, which bounds our memory.
                    *measured += len / SHOWN_BYTES_MAX;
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

fn reserve_error(prefix: &[u8], is_new: bool) -> Status {
    let text = format!(
        "mainstay: no more {} can be {}, because they take up most of the cluster's store, which is nearly full. \
         Stop whatever creates them, and delete those that you don't need",
        kubernetes::name(prefix).unwrap_or_default(),
        if is_new { "created" } else { "enlarged" }
    );
    Status::with(Code::ResourceExhausted, text)
}
