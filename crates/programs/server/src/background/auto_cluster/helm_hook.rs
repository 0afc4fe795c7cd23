//! `mainstay helm-hook`, which the Helm chart runs before an upgrade or a rollback may touch its StatefulSet.
//!
//! Kubernetes stops surplus pods at once, and it begins a rolling update even if another pod is down. Either can cost
//! the quorum. So this command questions the pods over their peer ports, and succeeds only when both are safe. It
//! changes nothing itself. docs/decisions/helm-chart.md explains the design.

use std::cmp::Ordering;
use std::io::Write;
use std::net::ToSocketAddrs;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use auto_cluster::{Answer, List, Report, Running, State};
use rafthttp::Dialer;
use types::{Lookup, MemberId};

use super::wire;

/// The most replicas that the chart's schema allows.
const PODS_MAX: usize = 9;
/// How long we wait. It is less than Helm's default timeout, so that Helm shows our explanation.
const WAIT_MAX: Duration = Duration::from_secs(240);
const PAUSE: Duration = Duration::from_secs(1);
/// An earlier rollout may be about to stop its next pod, which it does once the last one has passed its readiness probe. This
/// outlasts the chart's initial delay and period for that probe.
const STEADY_FOR: Duration = Duration::from_secs(20);

const OVERRIDE: &str = "If the upgrade or rollback is itself the fix and doesn't change the number of replicas, you can \
    skip this check by adding --no-hooks to the helm command.";

/// How glibc and musl say that a name doesn't exist, as opposed to a lookup that failed. The standard library only
/// passes on the text.
const NO_SUCH_NAME: [&str; 4] = [
    "Name or service not known",
    "No address associated with hostname",
    "Name does not resolve",
    "Name has no usable address",
];

/// The StatefulSet that Helm is about to change.
#[derive(Debug)]
pub struct HelmHook {
    /// Its name, which the names of its pods begin with.
    pub statefulset: String,
    /// The DNS domain of its pods.
    pub domain: String,
    /// The number of members after the change.
    pub replicas: usize,
    /// The directory with the peer certificate, its key and its CA, if the peer port uses TLS.
    pub tls_dir: Option<String>,
}

/// What we found under one pod name.
struct Pod {
    name: String,
    /// Absent if the name has no address, because the pod doesn't exist or hasn't been scheduled.
    answer: Lookup<Answer>,
}

impl HelmHook {
    /// Waits until the change is safe, and prints what it is waiting for. `listed` is the length of the current member
    /// list. If that is too long, `shrink` is called to shorten it, as soon as that is safe.
    ///
    /// # Errors
    /// After four minutes, if the peer certificate doesn't fit, or if `shrink` fails.
    pub fn wait(
        &self,
        mut listed: usize,
        shrink: &mut dyn FnMut() -> Result<(), String>,
    ) -> Result<(), String> {
        self.check_certificate()?;
        let say = |text: &str| drop(writeln!(std::io::stdout(), "{text}"));
        let start = Instant::now();
        let mut last = String::new();
        let list: List = (0..self.replicas)
            .map(|at| (self.name(at), self.url(at)))
            .collect();
        let mut safe_since = None;
        loop {
            let pods = self.survey();
            let refusal = match &pods {
                Err(reason) => Some(reason.clone()),
                Ok(pods) if listed > self.replicas => risk_of_shorter_list(pods, listed, self.replicas),
                Ok(_) => None,
            };
            if refusal.is_none() && listed > self.replicas {
                shrink()?;
                listed = self.replicas;
            }
            let pods = pods.unwrap_or_default();
            let Some(reason) = refusal.or_else(|| obstacle(&list, &pods)) else {
                let has_quorum_to_lose = pods.iter().filter_map(Pod::running).count() > 1;
                if !has_quorum_to_lose || safe_since.get_or_insert_with(Instant::now).elapsed() >= STEADY_FOR
                {
                    break;
                }
                thread::sleep(PAUSE);
                continue;
            };
            safe_since = None;
            if start.elapsed() > WAIT_MAX {
                return Err(format!(
                    "gave up, because {reason}. Fix the problem and repeat the command. {OVERRIDE}"
                ));
            }
            if reason != last {
                say(&format!("Waiting, because {reason}. {OVERRIDE}"));
                last = reason;
            }
            thread::sleep(PAUSE);
        }
        say("The StatefulSet can be changed safely.");
        Ok(())
    }

    /// The old members would accept a certificate with wrong names from a new pod, so the rollout would go on until none
    /// of them was left.
    fn check_certificate(&self) -> Result<(), String> {
        use tls::rustls::pki_types::{CertificateDer, ServerName, pem::PemObject};
        use tls::rustls::{client::verify_server_name, server::ParsedCertificate};
        // A file that is missing or unreadable makes the questions fail.
        let file = self.tls_dir.as_ref().map(|dir| format!("{dir}/tls.crt"));
        let Some(der) = file.and_then(|file| CertificateDer::from_pem_file(file).ok()) else {
            return Ok(());
        };
        let is_valid_for = |host: &str| {
            let parsed = ParsedCertificate::try_from(&der)
                .ok()
                .zip(ServerName::try_from(host).ok());
            parsed.is_some_and(|(certificate, name)| verify_server_name(&certificate, &name).is_ok())
        };
        let mut hosts = (0..self.replicas).map(|at| format!("{}.{}", self.name(at), self.domain));
        match hosts.find(|host| !is_valid_for(host)) {
            Some(host) => Err(format!(
                "the peer certificate isn't valid for {host}. Add the name *.{} to it",
                self.domain
            )),
            None => Ok(()),
        }
    }

    fn name(&self, at: usize) -> String {
        format!("{}-{at}", self.statefulset)
    }

    fn url(&self, at: usize) -> String {
        let scheme = if self.tls_dir.is_some() { "https" } else { "http" };
        format!("{scheme}://{}.{}:2380", self.name(at), self.domain)
    }

    /// Questions every pod that the StatefulSet could have, in the order of their numbers.
    fn survey(&self) -> Result<Vec<Pod>, String> {
        let ask = |at| Pod {
            name: self.name(at),
            answer: match resolve(&format!("{}.{}", self.name(at), self.domain)) {
                Lookup::Found(()) => Lookup::Found(self.ask(at)),
                Lookup::Absent => Lookup::Absent,
                Lookup::Unknown(reason) => Lookup::Unknown(reason),
            },
        };
        // Ask all at once, so that timeouts don't add up and leave the first answers out of date.
        let pods: Vec<Pod> = thread::scope(|scope| {
            let threads: Vec<_> = (0..PODS_MAX).map(|at| scope.spawn(move || ask(at))).collect();
            threads
                .into_iter()
                .map(|thread| thread.join().expect("a question doesn't panic"))
                .collect()
        });
        // A wrong DNS server or cluster domain denies every name, which would look as if there were no pods.
        let suffix = self.domain.splitn(3, '.').nth(2).unwrap_or("svc");
        let known = format!("kubernetes.default.{suffix}");
        if pods.iter().all(|pod| pod.answer == Lookup::Absent) && resolve(&known) != Lookup::Found(()) {
            return Err(format!(
                "this pod cannot resolve {known}, so the cluster's DNS or the value clusterDomain is wrong"
            ));
        }
        Ok(pods)
    }

    fn ask(&self, at: usize) -> Answer {
        let url = self.url(at);
        self.dialer().map_or_else(Answer::Silent, |dialer| {
            wire::ask(&dialer, &url, &Report::of_onlooker(&url))
        })
    }

    fn dialer(&self) -> Result<Dialer, String> {
        let side = self.tls_dir.as_ref().map(|dir| {
            let info = tls::Info {
                cert_file: format!("{dir}/tls.crt"),
                key_file: format!("{dir}/tls.key"),
                trusted_ca_file: format!("{dir}/ca.crt"),
                ..tls::Info::default()
            };
            tls::ClientSide::new(&info, &[]).map_err(|error| error.to_string())
        });
        Ok(Dialer::new(side.transpose()?.map(Arc::new), wire::TIMEOUT, None))
    }
}

fn resolve(host: &str) -> Lookup<()> {
    match (host, 0).to_socket_addrs().map_err(|error| error.to_string()) {
        Ok(_) => Lookup::Found(()),
        Err(text) if NO_SUCH_NAME.iter().any(|end| text.ends_with(end)) => Lookup::Absent,
        Err(text) => Lookup::Unknown(text),
    }
}

impl Pod {
    /// Why we don't know what the pod is doing. Even a refused connection may only be the work of a network policy.
    fn doubt(&self) -> Option<String> {
        match &self.answer {
            Lookup::Unknown(reason) | Lookup::Found(Answer::Silent(reason)) => {
                Some(format!("{} could not be asked ({reason})", self.name))
            }
            Lookup::Found(_) | Lookup::Absent => None,
        }
    }

    fn is_unmanaged(&self) -> bool {
        self.answer == Lookup::Found(Answer::Unmanaged)
    }

    fn report(&self) -> Option<&Report> {
        match &self.answer {
            Lookup::Found(Answer::Reply(reply)) => Some(&reply.report),
            _ => None,
        }
    }

    fn running(&self) -> Option<&Running> {
        match &self.report()?.state {
            State::Running(running) => Some(running),
            State::Empty(_) => None,
        }
    }

    fn is_healthy_voter_of(&self, cluster: &Running) -> bool {
        let votes = |id| (cluster.members.iter()).any(|member| member.id == id && !member.is_learner);
        self.running().is_some_and(|own| {
            own.is_ready && !own.is_fenced && own.leader != MemberId::NONE && votes(own.id)
        })
    }
}

/// Why the list can't yet be cut from `listed` to `replicas` members. If those are empty, they would form a new cluster.
fn risk_of_shorter_list(pods: &[Pod], listed: usize, replicas: usize) -> Option<String> {
    let is_empty = |pod: &Pod| pod.report().is_some() && pod.running().is_none();
    let keeps_data = pods.iter().take(replicas).any(|pod| pod.running().is_some());
    split(pods).or_else(|| {
        let holder = pods
            .iter()
            .take(listed)
            .skip(replicas)
            .find(|pod| !keeps_data && !is_empty(pod))?;
        Some(format!(
            "{} may have the data, and none of the remaining members is running",
            holder.name
        ))
    })
}

/// Why the StatefulSet can't safely be changed to run the members in `list`, which are the first of `pods`.
fn obstacle(list: &List, pods: &[Pod]) -> Option<String> {
    if let Some(reason) = split(pods) {
        return Some(reason);
    }
    let (staying, leaving) = pods.split_at(list.len().min(pods.len()));
    let clusters = || staying.iter().filter_map(Pod::running);
    let newest = clusters().max_by_key(|cluster| cluster.applied);

    // A pod with an outdated list could still join after we have looked, and would then be stopped as a voter.
    let is_shrinking = leaving.iter().any(|pod| matches!(pod.answer, Lookup::Found(_)))
        || pods
            .iter()
            .filter_map(Pod::report)
            .any(|report| report.list.len() > list.len());
    let is_outdated = |pod: &&Pod| pod.report().is_some_and(|report| report.list != *list);
    if let Some(pod) = pods.iter().find(is_outdated).filter(|_| is_shrinking) {
        return Some(format!(
            "{} doesn't have the new member list yet, which takes Kubernetes up to two minutes",
            pod.name
        ));
    }
    let mut members = clusters().flat_map(|cluster| &cluster.members);
    // Read replicas are never on the list.
    if let Some(surplus) = members.find(|member| !list.contains_key(&member.name) && !member.id.is_replica())
    {
        let notes = staying.iter().filter_map(|pod| Some(&pod.report()?.note));
        let note = notes.max().filter(|note| !note.is_empty());
        let note = note.map(|note| format!(" ({note})")).unwrap_or_default();
        return Some(format!(
            "the member {:?} is still in the cluster{note}",
            surplus.name
        ));
    }
    if let Some(cluster) = newest {
        return risk_to_quorum(cluster, staying);
    }
    let has_data = |pod: &&Pod| pod.running().is_some() || pod.is_unmanaged();
    if let Some(Pod { name, .. }) = leaving.iter().find(has_data) {
        return Some(format!(
            "{name} would be stopped, but none of the remaining members is running"
        ));
    }
    // A lone pod is down during its restart in any case, and the change may be a rollback that repairs it.
    if staying.len() == 1 && leaving.iter().all(|pod| pod.answer == Lookup::Absent) {
        return None;
    }
    // This is a first installation, a cluster without data, or a migration from etcd, unless we have missed something.
    pods.iter()
        .find_map(Pod::doubt)
        .or_else(|| first_gap(staying, Pod::is_unmanaged))
}

/// Names two pods that have different histories, or don't follow the same leader.
fn split(pods: &[Pod]) -> Option<String> {
    let members = || pods.iter().filter_map(|pod| Some((&pod.name, pod.running()?)));
    let (name, one) = members().max_by_key(|(_, own)| own.leader)?;
    let (other, _) = members().find(|(_, own)| {
        own.position().difference(&one.position()).is_some()
            || ![one.leader, MemberId::NONE].contains(&own.leader)
    })?;
    Some(format!(
        "{other} and {name} seem to be in separate clusters, which 'mainstay doctor' can confirm"
    ))
}

/// Why restarting `pods` one by one might stop `cluster`.
fn risk_to_quorum(cluster: &Running, pods: &[Pod]) -> Option<String> {
    let is_healthy = |pod: &Pod| pod.is_healthy_voter_of(cluster);
    let quorum = quorum::majority(cluster.members.iter().filter(|member| !member.is_learner).count());
    let may_vote = |pod: &&Pod| pod.running().is_some() || pod.is_unmanaged() || pod.doubt().is_some();
    let has_leader = (pods.iter().filter_map(Pod::running)).any(|own| own.leader != MemberId::NONE);
    match pods.iter().filter(|pod| is_healthy(pod)).count().cmp(&quorum) {
        Ordering::Greater => None,
        Ordering::Equal => first_gap(pods, is_healthy),
        // A cluster that has certainly lost its quorum has nothing to lose, and the upgrade may be the repair.
        Ordering::Less if !has_leader && pods.iter().filter(may_vote).count() < quorum => None,
        Ordering::Less => (pods.iter().find_map(Pod::doubt)).or(Some(
            "too few members report that they are ready, although the cluster may have a quorum".to_owned(),
        )),
    }
}

/// Names a pod that would be down while another one restarts. A rolling update starts with the last pod and waits until
/// each is ready, so the last ones may be down.
fn first_gap(pods: &[Pod], is_up: impl Fn(&Pod) -> bool) -> Option<String> {
    let down = pods
        .iter()
        .rev()
        .skip_while(|pod| !is_up(pod))
        .find(|pod| !is_up(pod))?;
    Some(format!(
        "{} is not ready, so restarting another member would cost the quorum",
        down.name
    ))
}

#[cfg(test)]
mod tests {
    use auto_cluster::{Empty, Member, Reply};

    use super::*;

    fn list(length: usize) -> List {
        (0..length)
            .map(|at| (format!("m-{at}"), format!("http://m-{at}:2380")))
            .collect()
    }

    /// Builds pods from one letter each: a `v`oter, a `l`earner, a voter that is `d`own or has `n`o address, an `e`mpty
    /// process, `x` for etcd, and `-` for no pod. A capital letter has the list of all existing pods instead of the
    /// new one. A voter may also be with`o`ut a leader, in a `s`eparate cluster, `f`orced to lead itself, or have a name
    /// that fails to resolve (`?`).
    fn pods(letters: &str, replicas: usize) -> Vec<Pod> {
        let numbered = || letters.chars().zip(0_u64..);
        let members = numbered().filter(|(letter, _)| "vVldnosf?".contains(*letter));
        let members: Vec<Member> = members
            .map(|(letter, at)| Member {
                id: MemberId(at + 1),
                name: format!("m-{at}"),
                is_learner: letter == 'l',
                ..Member::default()
            })
            .collect();
        let pod = |(letter, at): (char, u64)| {
            let name = format!("m-{at}");
            let id = MemberId(at + 1);
            let state = match letter {
                'e' | 'E' => State::Empty(Empty {
                    ticket: id,
                    ..Empty::default()
                }),
                _ => State::Running(Running {
                    id,
                    cluster_id: types::ClusterId((letter == 's').into()),
                    leader: match letter {
                        'o' => MemberId::NONE,
                        'f' => id,
                        _ => MemberId(1),
                    },
                    is_ready: true,
                    members: members.clone(),
                    ..Running::default()
                }),
            };
            let report = Report {
                name: name.clone(),
                url: String::new(),
                list: list(if letter.is_uppercase() {
                    letters.trim_end_matches('-').len()
                } else {
                    replicas
                }),
                note: String::new(),
                state,
            };
            let answer = match letter {
                '-' | 'n' => Lookup::Absent,
                '?' => Lookup::Unknown(String::new()),
                'd' => Lookup::Found(Answer::Silent(String::new())),
                'x' => Lookup::Found(Answer::Unmanaged),
                _ => Lookup::Found(Answer::Reply(Box::new(Reply {
                    report,
                    asker_was_removed: false,
                }))),
            };
            Pod { name, answer }
        };
        numbered().map(pod).collect()
    }

    #[test]
    fn a_read_replica_is_not_a_surplus_member() {
        let mut pods = pods("vvv", 3);
        let Lookup::Found(Answer::Reply(reply)) = &mut pods[0].answer else {
            unreachable!()
        };
        let State::Running(cluster) = &mut reply.report.state else {
            unreachable!()
        };
        cluster.members.push(Member {
            id: MemberId(0x4ead_0000_0000_0001),
            is_learner: true,
            ..Member::default()
        });
        assert_eq!(obstacle(&list(3), &pods), None);
    }

    #[test]
    fn the_list_is_only_shortened_if_the_data_stays_on_it() {
        for (letters, is_safe) in [
            ("VVV", true),
            ("EEE", true),
            ("Enn", false),
            ("Edd", false),
            ("EVV", false),
            ("---", false),
            ("vvs", false),
        ] {
            assert_eq!(
                risk_of_shorter_list(&pods(letters, 1), 3, 1).is_none(),
                is_safe,
                "{letters}"
            );
        }
    }

    #[test]
    fn a_change_waits_until_it_cannot_cost_the_quorum() {
        for (letters, replicas, expected) in [
            // Growing doesn't wait for the new list.
            ("VVV---", 5, ""),
            ("v--", 3, ""),
            // Shrinking waits for the list, and then for the removals.
            ("vvV", 1, "m-2 doesn't have the new member list"),
            ("vEe", 1, "m-1 doesn't have the new member list"),
            ("vve", 1, "\"m-1\" is still in the cluster"),
            ("vvn", 2, "\"m-2\" is still in the cluster"),
            ("vee", 1, ""),
            ("dvv", 1, "m-1 would be stopped"),
            ("xxx", 1, "m-1 would be stopped"),
            ("eee--", 2, ""),
            // A rolling update needs a member to spare, unless it begins with those that are down.
            ("vvv", 3, ""),
            ("dvv", 3, "m-0 is not ready"),
            ("vlv", 3, "m-1 is not ready"),
            ("evv--", 5, "m-0 is not ready"),
            ("vvd", 3, ""),
            ("dvvvv", 5, ""),
            ("ddvvv", 5, "m-1 is not ready"),
            // Silence proves nothing, since the others may be serving without us hearing of it.
            ("ddd", 3, "m-0 could not be asked"),
            ("???", 3, "m-0 could not be asked"),
            ("ddv", 3, "m-0 could not be asked"),
            ("o??", 3, "m-1 could not be asked"),
            ("eed", 2, "m-2 could not be asked"),
            ("dxx", 3, "m-0 could not be asked"),
            ("-xx", 3, "m-0 is not ready"),
            ("nnv", 3, "may have a quorum"),
            ("noo", 3, "may have a quorum"),
            ("ovv", 3, "m-0 is not ready"),
            ("vvs", 3, "separate clusters"),
            ("vvf", 3, "separate clusters"),
            // What is known to be harmless passes: a repair, a migration and a first installation.
            ("nno", 3, ""),
            ("d--", 1, ""),
            ("eee", 3, ""),
            ("xxx", 3, ""),
            ("---", 3, ""),
        ] {
            let found = obstacle(&list(replicas), &pods(letters, replicas)).unwrap_or_default();
            let is_right = found.contains(expected) && found.is_empty() == expected.is_empty();
            assert!(is_right, "{letters} to {replicas}: {found:?}");
        }
    }
}
