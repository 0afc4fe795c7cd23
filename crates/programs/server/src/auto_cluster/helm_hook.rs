//! `mainstay helm-hook`, which the Helm chart runs before an upgrade or a rollback may touch its StatefulSet.
//!
//! Kubernetes stops surplus pods at once, and it begins a rolling update even if another pod is down. Either can cost
//! the quorum. So this command questions the pods over their peer ports, and succeeds only when both are safe. It
//! changes nothing itself. docs/decisions/helm-chart.md explains the design.

use std::io::Write;
use std::net::ToSocketAddrs;
use std::process::ExitCode;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use auto_cluster::{Answer, Empty, List, Report, Running, State};
use rafthttp::Dialer;
use types::MemberId;

use super::wire;
use crate::bootstrap;

/// The most replicas that the chart's schema allows.
const PODS_MAX: usize = 9;
/// How long we wait. It is less than Helm's default timeout, so that Helm shows our explanation.
const WAIT_MAX: Duration = Duration::from_secs(240);
const PAUSE: Duration = Duration::from_secs(1);

const GAVE_UP: &str = "The StatefulSet was not changed, but the members already have the new list. Fix the problem and \
    repeat the command, or run 'helm rollback' to restore the old list. If the upgrade is itself the fix and doesn't \
    change the number of replicas, you can skip this check with --no-hooks.";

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
    /// `None` if the name has no address, because the pod doesn't exist or hasn't been scheduled.
    answer: Option<Answer>,
}

impl HelmHook {
    /// Waits until the change is safe, and prints what it is waiting for.
    pub fn run(&self) -> ExitCode {
        let say = |text: &str| drop(writeln!(std::io::stdout(), "{text}"));
        let (start, mut last) = (Instant::now(), String::new());
        let list: List = (0..self.replicas)
            .map(|at| (self.name(at), self.url(at)))
            .collect();
        while let Some(reason) = self.survey().map_or_else(Some, |pods| obstacle(&list, &pods)) {
            if start.elapsed() > WAIT_MAX {
                say(&format!("Gave up, because {reason}. {GAVE_UP}"));
                return ExitCode::FAILURE;
            }
            if reason != last {
                say(&format!("Waiting, because {reason}."));
                last = reason;
            }
            thread::sleep(PAUSE);
        }
        say("The StatefulSet can be changed safely.");
        ExitCode::SUCCESS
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
        let resolves = |host: &str| (host, 0).to_socket_addrs().is_ok();
        // Without this check, a DNS failure would look as if there were no pods.
        if !resolves("kubernetes.default.svc") {
            return Err("this pod cannot reach the cluster's DNS server".to_owned());
        }
        let ask = |at| Pod {
            name: self.name(at),
            answer: resolves(&format!("{}.{}", self.name(at), self.domain)).then(|| self.ask(at)),
        };
        Ok((0..PODS_MAX).map(ask).collect())
    }

    fn ask(&self, at: usize) -> Answer {
        let url = self.url(at);
        let question = wire::question(&Report::of_onlooker(&url));
        wire::answer(
            self.dialer()
                .and_then(|dialer| bootstrap::send(&dialer, &url, question)),
        )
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

impl Pod {
    fn report(&self) -> Option<&Report> {
        match &self.answer {
            Some(Answer::Reply(reply)) => Some(&reply.report),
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
        self.running().is_some_and(|own| own.is_ready && votes(own.id))
    }
}

/// Why the StatefulSet can't safely be changed to run the members in `list`, which are the first of `pods`.
fn obstacle(list: &List, pods: &[Pod]) -> Option<String> {
    let (staying, leaving) = pods.split_at(list.len().min(pods.len()));
    let clusters = || staying.iter().filter_map(Pod::running);
    let newest = clusters().max_by_key(|cluster| cluster.applied);

    // A pod with an outdated list could still join after we have looked, and would then be stopped as a voter.
    let is_shrinking = leaving.iter().any(|pod| pod.answer.is_some());
    let is_outdated = |pod: &&Pod| pod.report().is_some_and(|report| report.list != *list);
    if let Some(pod) = pods.iter().find(is_outdated).filter(|_| is_shrinking) {
        return Some(format!(
            "{} doesn't have the new member list yet, which takes Kubernetes up to two minutes",
            pod.name
        ));
    }
    let mut members = clusters().flat_map(|cluster| &cluster.members);
    if let Some(surplus) = members.find(|member| !list.contains_key(&member.name)) {
        let notes = staying.iter().filter_map(|pod| Some(&pod.report()?.note));
        let note = notes.max().filter(|note| !note.is_empty());
        let note = note.map(|note| format!(" ({note})")).unwrap_or_default();
        return Some(format!(
            "the member {:?} is still in the cluster{note}",
            surplus.name
        ));
    }
    let Some(cluster) = newest else {
        let may_have_data =
            |pod: &&Pod| pod.answer.is_some() && (pod.report().is_none() || pod.running().is_some());
        let name = &leaving.iter().find(may_have_data)?.name;
        return Some(format!(
            "{name} would be stopped, but none of the remaining members is running"
        ));
    };

    // A rolling update starts with the last pod and waits until each is ready, so the last ones may be down.
    let is_healthy = |pod: &&Pod| pod.is_healthy_voter_of(cluster);
    let down = staying
        .iter()
        .rev()
        .skip_while(|pod| !is_healthy(pod))
        .find(|pod| !is_healthy(pod))?;
    let quorum = cluster.members.iter().filter(|member| !member.is_learner).count() / 2 + 1;
    // A cluster that has already lost its quorum has nothing to lose, and the upgrade may be the repair.
    (staying.iter().filter(is_healthy).count() == quorum).then(|| {
        format!(
            "{} is not ready, so restarting another member would cost the quorum",
            down.name
        )
    })
}

#[cfg(test)]
mod tests {
    use auto_cluster::{Member, Reply};

    use super::*;

    fn list(length: usize) -> List {
        (0..length)
            .map(|at| (format!("m-{at}"), format!("http://m-{at}:2380")))
            .collect()
    }

    /// Builds pods from one letter each: a `v`oter, a `l`earner, a voter that is `d`own or has `n`o address, an `e`mpty
    /// process, `x` for etcd, and `-` for no pod. A capital letter has the list of `pods.len()` members instead of the
    /// new one.
    fn pods(letters: &str, replicas: usize) -> Vec<Pod> {
        let numbered = || letters.chars().zip(0_u64..);
        let members = numbered().filter(|(letter, _)| "vVldn".contains(*letter));
        let members: Vec<Member> = members
            .map(|(letter, at)| Member {
                id: MemberId(at + 1),
                name: format!("m-{at}"),
                is_learner: letter == 'l',
                ..Member::default()
            })
            .collect();
        let pod = |(letter, at): (char, u64)| {
            let (name, id) = (format!("m-{at}"), MemberId(at + 1));
            let state = match letter {
                'e' | 'E' => State::Empty(Empty {
                    ticket: id,
                    ..Empty::default()
                }),
                _ => State::Running(Running {
                    id,
                    is_ready: true,
                    members: members.clone(),
                    ..Running::default()
                }),
            };
            let report = Report {
                name: name.clone(),
                url: String::new(),
                list: list(if letter.is_uppercase() {
                    letters.len()
                } else {
                    replicas
                }),
                note: String::new(),
                state,
            };
            let answer = match letter {
                '-' | 'n' => None,
                'd' => Some(Answer::Silent(String::new())),
                'x' => Some(Answer::Unmanaged),
                _ => Some(Answer::Reply(Box::new(Reply {
                    report,
                    asker_was_removed: false,
                }))),
            };
            Pod { name, answer }
        };
        numbered().map(pod).collect()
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
            // Nothing must prevent a repair, or a migration.
            ("ddv", 3, ""),
            ("ddd", 3, ""),
            ("xxx", 3, ""),
            ("---", 3, ""),
        ] {
            let found = obstacle(&list(replicas), &pods(letters, replicas)).unwrap_or_default();
            let is_right = found.contains(expected) && found.is_empty() == expected.is_empty();
            assert!(is_right, "{letters} to {replicas}: {found:?}");
        }
    }
}
