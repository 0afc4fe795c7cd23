//! `--join`: a server without a WAL adds itself to a running cluster, so the operator needn't run `member add`.
//!
//! The server acts as a client of the cluster (`session`). In a loop, it observes the membership, asks
//! `membership::plan` for the next step, and carries it out. It keeps trying for as long as it takes, and never falls
//! back to starting a cluster of its own. `own_urls` checks that the advertised peer URLs really lead to this process,
//! and `promotion` later turns the new learner into a voter, unless it is a read replica.

mod own_urls;
mod promotion;
mod session;

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use api::version::Version;
use disk::Disk;
use listener::Listener;
use logging::Log;
use member::{Config, InitialMember, Join};
use membership::plan::{Joiner, Step, is_loopback};
use membership::{Error, Observation, PAUSE};
use rafthttp::{Call, Dialer};

use super::join::FirstStart;
use super::{Once, StandIn, StartError, Waiter, adopt_release_line};
use crate::peers::call::send;
pub use promotion::start_auto_promotion;
use session::Session;

/// How long a member that already has a WAL tries to learn the cluster version. It can't wait forever, because the
/// cluster may need this member to elect a leader.
const VERSION_PATIENCE: Duration = Duration::from_secs(10);

/// How far systemd's start timeout is extended after each attempt.
const START_EXTENSION: Duration = Duration::from_secs(120);

/// The parts of a starting server that a join needs.
pub struct SelfJoin<'a> {
    pub given: &'a config::Config,
    pub disk: &'a Arc<dyn Disk>,
    pub dialer: &'a Dialer,
    /// The server's listeners. They are already bound, but nothing else accepts connections on them yet.
    pub listeners: &'a [Listener],
    pub log: &'a Log,
}

struct Joining;

impl Waiter for Joining {
    /// The details would quote the other waiting members, and soon themselves.
    fn reason(&self) -> String {
        "it needs a leader behind --join to add it, and its log has the details".to_owned()
    }
}

impl SelfJoin<'_> {
    /// Takes the place of [`super::before_opening`] if `--join` is set.
    ///
    /// # Errors
    /// Fails if the join can't succeed until the operator changes a setting.
    pub fn before_opening(&self, config: &mut Config) -> Result<(), StartError> {
        if config.force_new_cluster {
            // `--force-new-cluster` overrides `--join`. If there is no WAL to recover from, the error is reported when
            // the member is opened.
            return Ok(());
        }
        let marker = config.wal_dir().join(wal::JOIN_MARKER);
        let has = |name| matches!(self.disk.metadata(&config.wal_dir().join(name)), Ok(Some(_)));
        let must_join = has(wal::JOIN_MARKER) && !has(wal::EXCHANGE_MARKER);
        // Treat an unreadable WAL as existing. The error will be reported when the member is opened.
        if must_join || !wal::exists(&**self.disk, &config.wal_dir()).unwrap_or(true) {
            self.join(config)?;
            // Keep the marker of an unfinished join until a WAL exists. Without the marker, a restart without `--join`
            // would create a new, empty cluster.
            if wal::awaits_join(&**self.disk, &config.wal_dir()) {
                return Ok(());
            }
            return self.disk.remove_dir_all(&marker).map_err(|error| {
                StartError::Settings(format!("cannot remove {}: {error}", marker.display()))
            });
        }
        if !self.given.emulated_is_given
            && matches!(member::release_line(self.disk, &config.data_dir), Ok(None))
        {
            return self.resume(config);
        }
        Ok(())
    }

    /// Adds this member to the cluster's member list, and stores the cluster's ID and members in `config`. The data
    /// directory, the peer certificates and the version are checked before the first membership change.
    fn join(&self, config: &mut Config) -> Result<(), StartError> {
        member::check_empty(self.disk, config, self.log)?;
        let endpoints = &self.given.join.endpoints;
        self.log
            .info("joining a running cluster")
            .list("join", endpoints)
            .emit();
        let mut session = Session::new(self.given, endpoints.clone(), self.log)?;
        let once = Once::new(self.log);
        let mut replaces = self.given.join.replaces.clone();
        let mut stand_in = None;
        loop {
            let step = session.observe(None).and_then(|cluster| {
                // `own_urls` needs the listeners for itself.
                stand_in = None;
                self.step(&mut session, &cluster, config, &mut replaces, &once)
            });
            match step {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                Err(Error::Temporary(reason)) => {
                    logging::notify_systemd_status(
                        &format!("waiting to join: {reason}"),
                        Some(START_EXTENSION),
                    );
                    session.report("waiting to join the cluster", reason);
                    if stand_in.is_none() {
                        stand_in = Some(StandIn::start(self.listeners, Arc::new(Joining), self.log)?);
                    }
                    thread::sleep(PAUSE);
                }
                Err(error) => {
                    let reason = session::explain(&error);
                    return Err(StartError::Settings(format!("cannot join the cluster: {reason}")));
                }
            }
        }
    }

    /// Asks the cluster for its version, and chooses the release line to match. This is for a member that joined but
    /// was stopped before it learned the cluster version. Falling back to the default release line could upgrade the
    /// cluster by accident.
    fn resume(&self, config: &mut Config) -> Result<(), StartError> {
        let mut session = Session::new(self.given, self.given.join.endpoints.clone(), self.log)?;
        let start = Instant::now();
        let once = Once::new(self.log);
        while start.elapsed() < VERSION_PATIENCE {
            match session
                .observe(None)
                .and_then(|cluster| self.version(&mut session, &cluster, config, &once))
            {
                Ok(version) => {
                    adopt_release_line(config, self.given, version);
                    break;
                }
                Err(error) => session.report("waiting for the cluster version", session::explain(&error)),
            }
            thread::sleep(PAUSE);
        }
        Ok(())
    }

    /// Takes one step. Returns whether the join is complete.
    fn step(
        &self,
        session: &mut Session,
        cluster: &Observation,
        config: &mut Config,
        replaces: &mut String,
        once: &Once<'_>,
    ) -> Result<bool, Error> {
        let leader_urls = cluster
            .member(cluster.leader)
            .map_or(&[][..], |leader| &leader.peer_urls);
        let verified_urls = own_urls::verify(
            &self.given.initial_advertise_peer_urls,
            self.listeners,
            leader_urls,
        );
        let joiner = Joiner {
            name: &config.name,
            peer_urls: &config.advertise_peer_urls,
            verified_urls: &verified_urls,
            replaces,
            as_replica: self.given.join.as_replica,
        };
        // The member would raise NOSPACE, which stops all writes to the cluster. Read replicas have no quota.
        let quota = state_machine::Quota::from_config(config.quota_backend_bytes).bytes_max();
        if let Some((used, quota)) = cluster.used_bytes.zip(quota)
            && used > quota
            && !joiner.as_replica
        {
            return Err(Error::Settings(format!(
                "its data takes {used} bytes, but --quota-backend-bytes is {quota}; give this member the same quota as the others"
            )));
        }
        match joiner.next(cluster) {
            Step::Wait(reason) => Err(Error::Temporary(reason)),
            Step::Refuse(reason) => Err(Error::Settings(reason)),
            Step::Change(change) => {
                self.version(session, cluster, config, once)?;
                session.apply(&change, cluster)?;
                // Ignore `--join-replaces` after the first membership change, so that a join removes at most one
                // member. For example, we may just have removed the old member with our own peer URL, while the flag is
                // a leftover from an earlier join and names someone else.
                replaces.clear();
                Ok(false)
            }
            Step::Done(_) => {
                let version = self.version(session, cluster, config, once)?;
                adopt_release_line(config, self.given, version);
                if verified_urls.is_empty() {
                    self.log
                        .warn("this member cannot reach its own peer URLs; check that the other members can")
                        .list("initial-advertise-peer-urls", &config.advertise_peer_urls)
                        .emit();
                }
                config.initial_cluster = vec![InitialMember {
                    name: config.name.clone(),
                    peer_urls: config.advertise_peer_urls.clone(),
                }];
                config.new_cluster = false;
                config.join = Some(Join {
                    cluster_id: cluster.cluster_id.0,
                    members: cluster.members.iter().map(stored).collect(),
                });
                Ok(true)
            }
        }
    }

    /// Fetches the cluster version from the leader's peer URL. A response also proves that the peer certificates work.
    fn version(
        &self,
        session: &mut Session,
        cluster: &Observation,
        config: &Config,
        once: &Once<'_>,
    ) -> Result<Version, Error> {
        let bootstrap = FirstStart::of(config);
        let leader = cluster.member(cluster.leader).map(stored);
        let send = |url: &str, call: Call| send(self.dialer, url, call);
        if leader
            .as_ref()
            .and_then(|leader| bootstrap.is_downgrading(&send, leader))
            == Some(true)
        {
            return Err(Error::Temporary(format!(
                "a downgrade is under way; wait for its end, or run: {} downgrade cancel",
                cluster.program
            )));
        }
        if let Some(version) = bootstrap.compatible_version(&send, leader.as_slice(), None, once) {
            return Ok(version);
        }
        session.check_peer_urls(cluster, &config.advertise_peer_urls)?;
        let listed = leader.map(|leader| leader.peer_urls).unwrap_or_default();
        let advice = match is_loopback(&listed) && !is_loopback(&config.advertise_peer_urls) {
            true => {
                "other machines cannot reach that address, so restart the leader with its own address in \
                 --listen-peer-urls and --initial-advertise-peer-urls"
            }
            false => "check the peer certificates, the firewall and --emulated-version",
        };
        // We can't ask etcd for its new URL.
        Err(Error::Temporary(format!(
            "the leader reports no usable cluster version at {}; {advice}. If its peer URL has changed, pass the new one \
             to 'member update {:x} --peer-urls'",
            listed.join(","),
            cluster.leader
        )))
    }
}

fn stored(member: &membership::Member) -> state_machine::Member {
    state_machine::Member {
        id: member.id,
        name: member.name.clone(),
        peer_urls: member.peer_urls.clone(),
        client_urls: member.client_urls.clone(),
        is_learner: member.is_learner,
    }
}
