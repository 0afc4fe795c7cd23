//! Everything that exists while a story is played: the machines, DNS, the backup target, PostgreSQL and the client. It
//! also records what the drill has done to them, from which the checks work out what Mainstay still promises.

use std::collections::{BTreeMap, BTreeSet};
use std::env::temp_dir;
use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use conformance::{Harness, Program, eventually};

use crate::client::{Client, FIRST_WRITE, PAUSE, post, writes_in};
use crate::excuses::Excuse;
use crate::limits::{self, EmptyStart, Replacements};
use crate::machine::{Machine, ROUTER};
use crate::shell::{USER, sh};
use crate::story::{ROLES, Story};

pub struct World {
    pub story: Story,
    pub harness: Harness,
    pub machines: Vec<Machine>,
    /// The names of the voters that the cluster should have.
    pub voters: Vec<String>,
    /// The machines that `leader` and `follower` stand for until the faults end.
    pub roles: Option<[usize; 2]>,
    /// The machine that each DNS name points to.
    pub names: BTreeMap<String, usize>,
    pub postgres: Option<local_postgres::Cluster>,
    pub database_fault: Option<crate::database::Fault>,
    /// Whether an import has failed after sealing the journal. The operator comes back to it once the database works.
    pub has_unfinished_import: bool,
    pub client: Arc<Client>,
    /// The writes whose last copy the drill has destroyed, and how.
    pub losses: BTreeMap<u64, Excuse>,
    pub empty_starts: Vec<EmptyStart>,
    pub replacements: Replacements,
    /// Whether the operator has replaced the cluster, and not all voters have joined the new one yet.
    pub is_replaced: bool,
    /// Whether the operator has ever replaced the cluster by forcing a member, which gives its backups a second history.
    pub has_forked: bool,
    /// Whether a majority of the voters has never been in doubt at once.
    pub is_original: bool,
    /// Whether no member has ever been in doubt, and the operator has imported no other data into the journal.
    pub is_untouched: bool,
    /// Whether the target is full or read-only.
    pub is_target_unwritable: bool,
    pub step_began: Instant,
    /// How many seconds the drill has waited.
    pub seconds: u16,
    /// Why the trusting operator has given up, if so.
    pub failed_repair: Option<String>,
}

impl World {
    /// Starts the cluster, and waits until every member accepts writes and the target has the first of them.
    pub fn new(story: &Story) -> World {
        let mut harness = Harness::find();
        sh(&format!(
            "ip link set lo up; ip address add {ROUTER}/32 dev lo; echo 1 > /proc/sys/net/ipv4/ip_forward
             mount --make-rshared /; mount -t tmpfs shm /dev/shm
             mkdir -m 777 $TMPDIR; cd $TMPDIR; mkdir bin peers etc ram nfs; mount -t tmpfs ram ram
             mount -t tmpfs -o size=8g nfs nfs; mkdir -m 777 nfs/backups
             for file in hosts resolv.conf; do touch $file; mount --bind $file /etc/$file; done
             touch bin/mainstay; mount --bind \"$MAINSTAY_BIN\" bin/mainstay; mount --bind \"$MAINSTAY_PEERS\" peers
             ln -s mainstay bin/etcdctl; ln -s mainstay bin/etcdutl"
        ));
        // The members' user may have no access to the directories in which the programs were built.
        (harness.mainstay, harness.peers) = (temp_dir().join("bin/mainstay"), temp_dir().join("peers"));
        let postgres = story.has("journal").then(|| {
            let settings = local_postgres::Settings {
                parent: temp_dir().join("ram"),
                hba: "host all mainstay all trust".to_owned(),
                configuration: "listen_addresses = '0.0.0.0'".to_owned(),
                ..local_postgres::Settings::default()
            };
            let postgres = local_postgres::Cluster::start_with(&settings).expect("PostgreSQL starts");
            harness
                .env
                .push(("ETCD_JOURNAL", postgres.url().replace("127.0.0.1", ROUTER)));
            postgres
        });
        let names = story.machines();
        let mut world = World {
            story: story.clone(),
            harness,
            machines: names
                .iter()
                .zip(1..)
                .map(|(name, subnet)| Machine::new(name, subnet, story))
                .collect(),
            voters: story.voters(),
            roles: None,
            names: names.into_iter().zip(0..).collect(),
            postgres,
            database_fault: None,
            has_unfinished_import: false,
            client: Arc::default(),
            losses: BTreeMap::new(),
            empty_starts: Vec::new(),
            replacements: Replacements::default(),
            is_replaced: false,
            has_forked: false,
            is_original: true,
            is_untouched: true,
            is_target_unwritable: false,
            step_began: Instant::now(),
            seconds: 0,
            failed_repair: None,
        };
        if let Some(newcomer) = world.find(&story.newcomer()) {
            world.machines[newcomer].is_in_doubt = true;
        }
        world.publish_names();
        world.form_cluster();
        world.empty_starts.clear();
        world
    }

    fn form_cluster(&mut self) {
        if self.postgres.is_some() {
            assert!(self.run(0, "mainstay journal create").0, "no journal");
        }
        let voters = 0..self.story.voters().len();
        self.all().for_each(|at| self.correct_settings(at));
        voters.clone().for_each(|at| self.start(at));
        // As the guides recommend, members get `--join` once the cluster exists.
        let endpoints = Vec::from_iter(
            self.story
                .voters()
                .iter()
                .map(|host| format!("http://{host}.test:2379")),
        );
        for machine in &mut self.machines {
            let joins = machine.name == "r1" || self.story.has("join") && !machine.is_outsider();
            machine.join = joins.then(|| endpoints.join(","));
        }
        for at in voters.chain(self.find("r1")) {
            self.start(at);
            let machine = &self.machines[at];
            eventually(&format!("{} has the first write", machine.name), || {
                sleep(PAUSE);
                self.client
                    .write(&machine.name, &machine.address, FIRST_WRITE)
                    .filter(|()| machine.has_data())
            });
        }
        for machine in &self.machines {
            self.client
                .clone()
                .keep_writing(machine.name.clone(), machine.address.clone());
        }
        if self.story.has("target") {
            let backup = format!("mainstay backup now --endpoints={}", self.machines[0].endpoint());
            eventually("a backup", || self.run(0, &backup).0.then_some(()));
        }
    }

    pub fn all(&self) -> std::ops::Range<usize> {
        0..self.machines.len()
    }

    pub fn find(&self, name: &str) -> Option<usize> {
        self.machines.iter().position(|machine| machine.name == name)
    }

    /// Finds a machine that a step names, which may be `leader` or `follower`.
    pub fn resolve(&mut self, name: &str) -> Option<usize> {
        let Some(role) = ROLES.iter().position(|role| *role == name) else {
            return self.find(name);
        };
        let leads = |at: &usize| {
            let status = post(
                &self.machines[*at].address,
                "maintenance/status",
                &serde_json::json!({}),
            );
            status.is_ok_and(|status| status["leader"] == status["header"]["member_id"])
        };
        let roles = self.roles.unwrap_or_else(|| {
            let leader = eventually("a leader", || self.all().find(leads));
            [leader, (leader + 1) % self.voters.len()]
        });
        Some(self.roles.insert(roles)[role])
    }

    /// The machines of the voters and the replica.
    pub fn members(&self) -> Vec<usize> {
        let names = self.voters.iter().map(String::as_str).chain(["r1"]);
        names.filter_map(|name| self.find(name)).collect()
    }

    /// Notes that somebody has tampered with a machine's data or settings.
    pub fn doubt(&mut self, at: usize) {
        (self.machines[at].is_in_doubt, self.machines[at].is_only_damaged) = (true, false);
        self.is_untouched &= !self.members().contains(&at);
        let founders = self.story.voters().len();
        let sure = self.machines[..founders]
            .iter()
            .filter(|machine| !machine.is_in_doubt);
        let has_sure_quorum = sure.count() > founders / 2;
        self.is_original &= has_sure_quorum;
        // A replica keeps its history, so it has no quorum among voters that have been given another one.
        if let Some(replica) = self.find("r1").filter(|_| !has_sure_quorum) {
            self.machines[replica].is_in_doubt = true;
        }
    }

    pub fn can_write_to_target(&self, at: usize) -> bool {
        self.machines[at].has_target && !self.is_target_unwritable
    }

    /// Whether this machine can reach the backup target and runs Mainstay. etcd takes no backups.
    pub fn uses_target(&self, at: usize) -> bool {
        self.machines[at].has_target && !self.is_etcd(at)
    }

    /// The machine that a member's name leads to.
    pub fn named(&self, name: &str) -> Option<usize> {
        self.names.get(name).copied()
    }

    pub fn publish_names(&self) {
        let line = |(name, at): (&String, &usize)| format!("{:15} {name}.test\n", self.machines[*at].address);
        let text = String::from_iter(self.names.iter().map(line)) + "127.0.0.1 localhost\n";
        // The length never changes, so we needn't truncate the file, and no lookup finds it empty.
        let mut hosts = File::options()
            .write(true)
            .open(temp_dir().join("hosts"))
            .expect("opened");
        hosts.write_all(text.as_bytes()).expect("written");
    }

    pub fn correct_settings(&mut self, at: usize) {
        let (machine, voters) = (&mut self.machines[at], self.voters.clone());
        machine.list = if voters.contains(&machine.host()) {
            voters
        } else {
            vec![machine.host()]
        };
        (machine.is_forced, machine.is_stranger) = (false, machine.name == "y1");
    }

    pub fn has_correct_settings(&self, at: usize) -> bool {
        let machine = &self.machines[at];
        let has_list = machine.name == "r1" || machine.list == self.voters;
        has_list && !machine.is_forced && !machine.is_stranger && self.named(&machine.name) == Some(at)
    }

    /// Writes the file for `--auto-cluster-file`, which a running member reads again.
    pub fn publish_list(&self, at: usize) {
        let dir = &self.machines[at].member.dir;
        fs::write(dir.join("new-list"), self.list(at)).expect("written");
        fs::rename(dir.join("new-list"), dir.join("list")).expect("renamed");
    }

    pub fn is_auto(&self, at: usize) -> bool {
        self.story.has("auto") && self.machines[at].name != "r1" && !self.machines[at].is_stranger
    }

    pub fn is_etcd(&self, at: usize) -> bool {
        self.story.has("only-etcd") || self.story.has("etcd") && self.machines[at].name == "m3"
    }

    /// The flags that `snapshot restore` shares with the server.
    pub fn identity(&self, at: usize) -> String {
        let (machine, host) = (&self.machines[at], self.machines[at].host());
        let (name, url) = (
            machine.copied_name.as_ref().unwrap_or(&host),
            format!("http://{host}.test:2380"),
        );
        let list = match machine.is_stranger {
            true => format!("{name}={url} --initial-cluster-token=stranger"),
            false => self.list(at),
        };
        format!("--name={name} --initial-advertise-peer-urls={url} --initial-cluster={list}")
    }

    fn list(&self, at: usize) -> String {
        let entry = |host: &String| format!("{}=http://{host}.test:2380", &host[..2]);
        Vec::from_iter(self.machines[at].list.iter().map(entry)).join(",")
    }

    pub fn flags(&self, at: usize) -> Vec<String> {
        let (machine, story, is_ours) = (&self.machines[at], &self.story, !self.is_etcd(at));
        let join = machine
            .join
            .as_deref()
            .filter(|_| !machine.is_stranger)
            .unwrap_or_default();
        let has_target =
            is_ours && story.has("target") && (!machine.is_stranger || machine.has_copied_target);
        let list = match self.find(&story.newcomer()) {
            Some(_) => format!("--auto-cluster-file={}/list", machine.member.dir.display()),
            None => format!("--auto-cluster={}", self.list(at)),
        };
        let groups: [(bool, &str); _] = [
            (true, &format!("--data-dir={}", machine.member.data().display())),
            (true, "--listen-client-urls=http://0.0.0.0:2379"),
            (true, &format!("--advertise-client-urls={}", machine.endpoint())),
            (story.has("journal"), &format!("--name={}", machine.name)),
            (story.has("raft"), &self.identity(at)),
            (story.has("raft"), "--listen-peer-urls=http://0.0.0.0:2380"),
            (story.has("raft !plain"), "--election-timeout=500"),
            (has_target && story.has("raft"), "--backup-log-interval=1s"),
            // A rule for expiry has to keep files for longer than the time between two backups.
            (
                has_target && story.takes("expire-backups"),
                "--backup-interval=4s",
            ),
            // Syncs on the real machine's disk would make the stories wait for each other.
            (
                story.has("raft !plain !loop") || story.has("no-fsync"),
                "--unsafe-no-fsync",
            ),
            (is_ours && story.has("detect-silence"), "--detect-silent-leader"),
            (story.takes("fill-store"), "--quota-backend-bytes=16777216"),
            (
                is_ours && (story.does("damage", &machine.name) || story.does("spoil-sector", &machine.name)),
                // Each damage in a story stands for another disk on another day.
                "--data-check-interval=4s --auto-repair-limit=100",
            ),
            (
                story.has("short-log"),
                "--snapshot-count=20 --snapshot-catchup-entries=20",
            ),
            (machine.is_forced, "--force-new-cluster"),
            (machine.name == "r1" && !machine.is_stranger, "--replica"),
            (is_ours && !join.is_empty(), &format!("--join={join}")),
            (!is_ours && !join.is_empty(), "--initial-cluster-state=existing"),
            (self.is_auto(at), &list),
            (
                has_target,
                &format!("--backup-target=file://{}", target().display()),
            ),
        ];
        let chosen = groups.iter().filter(|(is_chosen, _)| *is_chosen);
        chosen
            .flat_map(|(_, flags)| flags.split(' ').map(str::to_owned))
            .collect()
    }

    /// Starts a member, unless it is running.
    pub fn start(&mut self, at: usize) {
        // A rehearsal whose restore has failed ends there.
        let is_pointless =
            self.machines[at].name == "x1" && limits::excuse_for_empty_start(self, at).is_some();
        if !self.machines[at].is_running() && !is_pointless {
            limits::note_empty_starts(self, Some(at));
            let program = if self.is_etcd(at) {
                Program::Etcd("3.7")
            } else {
                Program::Mainstay("")
            };
            let flags = self.flags(at);
            self.publish_list(at);
            self.machines[at].spawn(&self.harness, program, &flags);
        }
    }

    /// Lets time pass. Like systemd, we restart members that have exited by themselves every few seconds.
    pub fn wait(&mut self, seconds: u16) {
        for _ in 0..seconds {
            self.seconds += 1;
            limits::age_empty_starts(self);
            limits::note_empty_starts(self, None);
            for at in self.all() {
                if self.seconds.is_multiple_of(4) && self.machines[at].server.is_some() {
                    self.start(at);
                }
            }
            sleep(Duration::from_secs(1));
        }
    }

    /// Runs an operator's command on a machine, as the member's user.
    pub fn run(&self, at: usize, line: &str) -> (bool, String) {
        self.machines[at].run(&self.harness, &self.flags(at), *USER, line)
    }

    /// The writes that are on a disk, in the target or in the journal. The drill's own snapshots and images don't count,
    /// because Mainstay can't rely on them.
    pub fn surviving_writes(&self) -> BTreeSet<u64> {
        let export = temp_dir().join("export.db");
        if let Some(postgres) = &self.postgres {
            let _ = fs::remove_file(&export);
            let args = [
                "journal",
                "snapshot",
                "--journal",
                &postgres.url_of(&[postgres.primary()]),
                &export.to_string_lossy(),
            ];
            if let (false, text) = conformance::run(&self.harness.mainstay, &args) {
                eprintln!("cannot export the journal: {text}");
            }
        }
        let places = self
            .machines
            .iter()
            .flat_map(Machine::places)
            .chain([target(), export]);
        places.flat_map(|place| writes_in(&place)).collect()
    }

    /// Erases the disks of these machines, whose members must be down.
    pub fn erase(&mut self, machines: &[usize]) {
        let mut erased = Vec::new();
        for at in machines {
            let machine = &mut self.machines[*at];
            erased.extend(writes_in(&machine.disk()));
            machine.volume.set_full(false);
            machine.wipe();
            machine.is_recovered = false;
        }
        self.record_loss(erased, crate::excuses::ERASED);
    }

    /// Call this right after destroying copies of `writes`, so that Mainstay isn't blamed for those that had no other.
    pub fn record_loss(&mut self, writes: impl IntoIterator<Item = u64>, excuse: Excuse) {
        let left = self.surviving_writes();
        for write in writes.into_iter().filter(|write| !left.contains(write)) {
            self.losses.entry(write).or_insert(excuse);
        }
    }
}

/// The backup target. As the guide recommends, it is a directory inside a volume.
pub fn target() -> PathBuf {
    temp_dir().join("nfs/backups")
}

/// Counts an event for the final report.
pub fn count(group: &str, what: &str) {
    println!("count\t{group}\t{what}");
}
