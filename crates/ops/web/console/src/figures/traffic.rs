//! The API call behind the Traffic page. Each member counts the requests of its own clients, and this module adds up
//! the members' reports.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use usage_stats::{Client, Counts, SlowRequest, Stages, Traffic, Watchers, Window};

use super::names;
use crate::cache::Cached;
use crate::context::Context;
use crate::error::{Error, Kind};
use crate::keys::writers;
use crate::source::{Member, PeerState};
use crate::wire::{Id, Key, escape};

const ROWS_MAX: usize = 100;

#[derive(Debug, Deserialize)]
pub(crate) struct TrafficRequest {
    view: Option<View>,
    window: Option<Window>,
    member: Option<Id>,
    sort: Option<Sort>,
    client: Option<Id>,
    prefix: Option<Key>,
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
enum View {
    Prefixes,
    Clients,
    Slow,
    Watchers,
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Sort {
    Requests,
    Writes,
    Reads,
    BytesIn,
    BytesOut,
    Errors,
}

/// Request counts and rates. Each member may have measured over a different period, so we add up the rates instead of
/// deriving them from the summed counts.
#[derive(Clone, Copy, Default, Serialize)]
struct Load {
    count: Counts,
    rate: Counts<f64>,
}

impl Load {
    fn add(&mut self, counts: Counts, period: Duration) {
        let seconds = period.as_secs_f64().max(1.0);
        self.count.add(counts);
        self.rate = self.rate.zip(counts, |rate, count| rate + count as f64 / seconds);
    }

    fn without(self, part: Load) -> Load {
        Load {
            count: self.count.zip(part.count, u64::saturating_sub),
            rate: self.rate.zip(part.rate, |all, part| (all - part).max(0.0)),
        }
    }

    fn rank(&self, sort: Option<Sort>) -> (u64, u64) {
        let count = self.count;
        let first = match sort.unwrap_or(Sort::Requests) {
            Sort::Requests => count.requests(),
            Sort::Writes => count.writes,
            Sort::Reads => count.reads,
            Sort::BytesIn => count.bytes_in,
            Sort::BytesOut => count.bytes_out,
            Sort::Errors => count.errors,
        };
        (first, count.weight())
    }
}

/// The traffic of the selected members.
#[derive(Default)]
struct Sums<'a> {
    total: Load,
    clients: BTreeMap<&'a Client, Load>,
    prefixes: BTreeMap<&'a [u8], Load>,
    pairs: BTreeMap<(&'a Client, &'a [u8]), Load>,
}

/// The rows of a view.
#[derive(Default)]
struct Table {
    rows: Vec<Value>,
    others: Option<Load>,
    note: Option<String>,
}

pub(crate) fn traffic(context: &Context<'_>, request: TrafficRequest) -> Result<Cached, Error> {
    let cluster = context.member.shared().cluster_info();
    if request
        .member
        .is_some_and(|id| cluster.members.iter().all(|member| Id(member.id.0) != id))
    {
        return Err(Error::new(
            Kind::NotFound,
            "The cluster has no member with this ID.",
        ));
    }
    Ok(context
        .state
        .figures
        .get(&context.caller, &request, || respond(context, &request)))
}

/// This member's slow requests, as a report for another member's console.
pub(crate) fn slow_report(member: &dyn Member) -> Value {
    let mut requests = member.usage().slow_requests();
    requests
        .iter_mut()
        .filter_map(|request| request.range.as_mut())
        .for_each(names::remove_secrets);
    json!(requests)
}

/// This member's watchers, as a report for another member's console.
pub(crate) fn watchers_report(member: &dyn Member) -> Value {
    let mut watchers = member.usage().watchers(None);
    for group in &mut watchers.groups {
        names::remove_secrets(&mut group.range);
    }
    json!(watchers)
}

fn respond(context: &Context<'_>, request: &TrafficRequest) -> Value {
    let usage = context.member.usage();
    let window = request.window.unwrap_or_default();
    let report_name = match window {
        Window::Seconds => "traffic-10s",
        Window::Minute => "traffic-1m",
        Window::Hour => "traffic-1h",
        Window::Day => "traffic-1d",
    };
    let mut members = BTreeMap::new();
    let reports = gather(context, request, report_name, usage.traffic(window), &mut members);
    let sums = Sums::of(&reports);
    let table = match request.view.unwrap_or(View::Prefixes) {
        View::Prefixes => sums.by_prefix(context, request),
        View::Clients => sums.by_client(request),
        View::Slow => slow(&gather(
            context,
            request,
            "slow",
            usage.slow_requests(),
            &mut members,
        )),
        View::Watchers => watchers(&gather(
            context,
            request,
            "watchers",
            usage.watchers(None),
            &mut members,
        )),
    };
    let period = reports
        .iter()
        .map(|(_, traffic)| traffic.period)
        .max()
        .unwrap_or_default();
    let latency = reports.iter().flat_map(|(member, traffic)| {
        let kinds = ["write", "read"].into_iter().zip(&traffic.latency);
        let measured = kinds.filter(|(_, mean)| !mean.total().is_zero());
        measured.map(move |(kind, mean)| json!({"member": member, "kind": kind, "ms": ms(mean.total()), "stages": stages(mean)}))
    });
    let members = members
        .iter()
        .map(|((name, id), error)| json!({"id": id, "name": name, "error": error}));
    json!({
        "at": context.now_ms,
        "since": context.now_ms.saturating_sub(period.as_millis() as u64),
        "members": members.collect::<Value>(),
        "total": sums.total,
        "latency": latency.collect::<Value>(),
        "rows": table.rows,
        "others": table.others,
        "note": table.note,
    })
}

/// Returns the reports of the selected members, each with the member's name. Also adds every member to `members`, with
/// the reason if its report is missing. An unreachable member's last report is left out, because it would be mistaken
/// for current traffic.
fn gather<R: DeserializeOwned>(
    context: &Context<'_>,
    request: &TrafficRequest,
    report_name: &'static str,
    own: R,
    members: &mut BTreeMap<(String, Id), Option<&str>>,
) -> Vec<(String, R)> {
    let peers = context.ask_peers(report_name).into_iter().map(|peer| {
        let report = match (peer.state, peer.value) {
            (PeerState::Reported, Some(report)) => Ok(report),
            (PeerState::Unreachable, _) => Err("It is not responding."),
            (PeerState::Refused, _) => Err(
                "Its peer URLs don't require a certificate, so it shows its traffic only in its own console.",
            ),
            (PeerState::NoPeers, _) => {
                Err("A journal's members show their traffic only in their own consoles.")
            }
            _ => Err("It runs etcd, or its console is off."),
        };
        (peer.name, peer.id, report)
    });
    let own = (
        context.member.config().name.clone(),
        context.member.shared().member_id,
        Ok(own),
    );
    let mut reports = Vec::new();
    for (name, id, report) in peers.chain([own]) {
        let name = escape(name.as_bytes());
        let error = members.entry((name.clone(), Id(id.0))).or_default();
        match report {
            Ok(report) if request.member.is_none_or(|wanted| wanted == Id(id.0)) => {
                reports.push((name, report))
            }
            Ok(_) => {}
            Err(reason) => *error = Some(reason),
        }
    }
    reports.sort_by(|a, b| a.0.cmp(&b.0));
    reports
}

impl<'a> Sums<'a> {
    fn of(reports: &'a [(String, Traffic)]) -> Sums<'a> {
        let mut sums = Sums::default();
        for (_, traffic) in reports {
            let period = traffic.period;
            sums.total.add(traffic.total, period);
            for (client, counts) in &traffic.clients {
                sums.clients.entry(client).or_default().add(*counts, period);
            }
            for (prefix, counts) in &traffic.prefixes {
                sums.prefixes.entry(prefix).or_default().add(*counts, period);
            }
            for (client, prefix, counts) in &traffic.pairs {
                sums.pairs
                    .entry((client, prefix))
                    .or_default()
                    .add(*counts, period);
            }
        }
        sums
    }

    fn by_prefix(&self, context: &Context<'_>, request: &TrafficRequest) -> Table {
        let is_selected = |client: &Client| request.client.is_none_or(|id| id == names::client_id(client));
        let pairs = self.pairs.iter().filter(|((client, _), _)| is_selected(client));
        let pairs = pairs.map(|(&(client, prefix), load)| (prefix, client, *load));
        let selected = request.client.map(|_| {
            let found = self.clients.iter().find(|(client, _)| is_selected(client));
            found.map_or_else(Load::default, |(_, load)| *load)
        });
        // The sample of Kubernetes writers covers all clients and members, so it would be misleading when the page is
        // filtered by client or member.
        let is_unfiltered = request.client.is_none() && request.member.is_none();
        let writes = self
            .prefixes
            .iter()
            .map(|(prefix, load)| (*prefix, load.count.writes));
        let writers = writers::of_busiest(context, writes.filter(|_| is_unfiltered));
        let make_row = |prefix, client, load| {
            let mut row = row(Some(prefix), client, load);
            row["writer"] = json!(writers.get(prefix));
            row
        };
        let mut table = self.table(
            &self.prefixes,
            &pairs.collect::<Vec<_>>(),
            selected,
            request.sort,
            make_row,
        );
        let note = "The Others row covers watches, requests without a key, and prefixes with little traffic.";
        table.note = table.others.map(|_| note.to_owned());
        table
    }

    fn by_client(&self, request: &TrafficRequest) -> Table {
        let wanted = request.prefix.as_ref().map(|prefix| &prefix.0[..]);
        let pairs = self
            .pairs
            .iter()
            .filter(|((_, prefix), _)| wanted.is_none_or(|wanted| wanted == *prefix));
        let pairs = pairs.map(|(&(client, prefix), load)| (client, prefix, *load));
        let selected = wanted.map(|prefix| self.prefixes.get(prefix).copied().unwrap_or_default());
        let make_row = |client, prefix, load| row(prefix, Some(client), load);
        self.table(
            &self.clients,
            &pairs.collect::<Vec<_>>(),
            selected,
            request.sort,
            make_row,
        )
    }

    /// Builds a table of traffic by prefix or by client, with one row for each entry of `all`.
    ///
    /// `pairs` breaks each row down by the other dimension (`P`), so that a prefix's row can name its busiest client,
    /// and a client's row its busiest prefix. If the user has filtered the table by one `P`, the rows come from `pairs`
    /// instead of `all`, and `selected` is the total load of that `P`.
    fn table<K: Copy + Eq, P: Copy>(
        &self,
        all: &BTreeMap<K, Load>,
        pairs: &[(K, P, Load)],
        selected: Option<Load>,
        sort: Option<Sort>,
        make_row: impl Fn(K, Option<P>, Load) -> Value,
    ) -> Table {
        let mut rows: Vec<(K, Load)> = match selected {
            Some(_) => pairs.iter().map(|(key, _, load)| (*key, *load)).collect(),
            None => all.iter().map(|(key, load)| (*key, *load)).collect(),
        };
        rows.sort_by_key(|(_, load)| Reverse(load.rank(sort)));
        rows.truncate(ROWS_MAX);
        let others = rows
            .iter()
            .fold(selected.unwrap_or(self.total), |rest, (_, load)| {
                rest.without(*load)
            });
        let rows = rows.into_iter().map(|(key, load)| {
            let partners = pairs.iter().filter(|(other, ..)| *other == key);
            let busiest = partners.max_by_key(|(.., load)| load.rank(sort));
            make_row(key, busiest.map(|(_, partner, _)| *partner), load)
        });
        Table {
            rows: rows.collect(),
            others: (others.count != Counts::default()).then_some(others),
            note: None,
        }
    }
}

fn row(prefix: Option<&[u8]>, client: Option<&Client>, load: Load) -> Value {
    json!({
        "name": prefix.map(names::prefix_name),
        "prefix": prefix.map(names::key),
        "client": client.map(names::client),
        "count": load.count,
        "rate": load.rate,
    })
}

fn slow(reports: &[(String, Vec<SlowRequest>)]) -> Table {
    let all = reports
        .iter()
        .flat_map(|(member, requests)| requests.iter().map(move |request| (member, request)));
    let mut all: Vec<_> = all.collect();
    all.sort_by_key(|(_, request)| Reverse(request.time));
    let rows = all.iter().take(ROWS_MAX).map(|(member, request)| {
        json!({
            "time": request.time,
            "count": request.count,
            "member": member,
            "client": names::client(&request.client),
            "method": names::text(&request.method),
            "range": request.range.as_ref().map(names::range),
            "keys": request.keys,
            "bytes_in": request.bytes_in,
            "bytes_out": request.bytes_out,
            "error": request.error.as_deref().and_then(names::text),
            "ms": ms(request.stages.total()),
            "stages": stages(&request.stages),
        })
    });
    Table {
        rows: rows.collect(),
        ..Table::default()
    }
}

fn watchers(reports: &[(String, Watchers)]) -> Table {
    let all = reports
        .iter()
        .flat_map(|(member, watchers)| watchers.groups.iter().map(move |group| (member, group)));
    let mut all: Vec<_> = all.collect();
    all.sort_by_key(|(_, group)| Reverse((group.behind, group.count)));
    all.truncate(ROWS_MAX);
    let total = reports
        .iter()
        .map(|(_, watchers)| watchers.total)
        .fold(0, u64::saturating_add);
    let listed = all
        .iter()
        .map(|(_, group)| group.count)
        .fold(0, u64::saturating_add);
    let rows = all.iter().map(|(member, group)| {
        json!({
            "member": member,
            "client": names::client(&group.client),
            "range": names::range(&group.range),
            "count": group.count,
            "behind": group.behind,
            "waiting": group.waiting,
        })
    });
    Table {
        rows: rows.collect(),
        others: None,
        note: (listed < total).then(|| {
            format!("Showing {listed} of {total} watchers, starting with those that are furthest behind.")
        }),
    }
}

fn ms(duration: Duration) -> f64 {
    duration.as_micros() as f64 / 1000.0
}

fn stages(stages: &Stages) -> Value {
    let parts = stages
        .iter()
        .map(|(stage, took)| json!({"stage": stage.name(), "label": stage.label(), "ms": ms(took)}));
    parts.collect()
}
