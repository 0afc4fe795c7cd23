//! Everything that exists while a story is played: the machines, DNS, the backup target, PostgreSQL and the client. It
//! also records what the drill has done to them, from which the checks work out what Mainstay still promises.

use std::collections::{BTreeMap, BTreeSet};
use std::env::temp_dir;
use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::sleep;
use std::time::Duration;

use conformance::{Harness, Program, eventually};

use crate::client::{Client, FIRST_WRITE, PAUSE, writes_in};
use crate::limits::{self, EmptyStart};
use crate::machine::{Machine, ROUTER, sh};
use crate::story::Story;

pub struct World {
    pub story: Story,
    pub harness: Harness,
    pub machines: Vec<Machine>,
    /// The machine that each DNS name points to.
    pub names: BTreeMap<String, usize>,
    pub postgres: Option<local_postgres::Cluster>,
    pub database_fault: Option<crate::database::Fault>,
    pub client: Arc<Client>,
    /// The writes whose last copy the drill has destroyed, and how.
    pub losses: BTreeMap<u64, &'static str>,
    pub empty_starts: Vec<EmptyStart>,
    /// Why the trusting operator has given up, if so.
    pub failed_repair: Option<String>,
}

impl World {
    /// Starts the cluster, and waits until every member accepts writes and the target has the first of them.
    pub fn new(story: &Story) -> World {
        let mut harness = Harness::find();
        sh(&format!(
            "ip link set lo up; ip address add {ROUTER}/32 dev lo; echo 1 > /proc/sys/net/ipv4/ip_forward
             mkdir $TMPDIR; cd $TMPDIR; mkdir -p bin etc ram nfs/backups; mount -t tmpfs ram ram
             for file in hosts resolv.conf; do touch $file; mount --bind $file /etc/$file; done
             for name in mainstay etcdctl etcdutl; do ln -s \"$MAINSTAY_BIN\" bin/$name; done"
        ));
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
                .map(|(name, subnet)| Machine::new(name, subnet, story.does("fill-disk", name)))
                .collect(),
            names: names.into_iter().zip(0..).collect(),
            postgres,
            database_fault: None,
            client: Arc::default(),
            losses: BTreeMap::new(),
            empty_starts: Vec::new(),
            failed_repair: None,
        };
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
            let joins = machine.name == "r1" || self.story.has("join") && machine.name != "x1";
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
        let (machine, voters) = (&mut self.machines[at], self.story.voters());
        machine.list = if voters.contains(&machine.host()) {
            voters
        } else {
            vec![machine.host()]
        };
        machine.is_forced = false;
    }

    pub fn is_auto(&self, at: usize) -> bool {
        self.story.has("auto") && self.machines[at].name != "r1"
    }

    pub fn is_etcd(&self, at: usize) -> bool {
        self.story.has("etcd") && self.machines[at].name == "m3"
    }

    /// The flags that `snapshot restore` shares with the server.
    pub fn identity(&self, at: usize) -> String {
        let (host, list) = (self.machines[at].host(), self.list(at));
        format!(
            "--name={host} --initial-advertise-peer-urls=http://{host}.test:2380 --initial-cluster={list}"
        )
    }

    fn list(&self, at: usize) -> String {
        let entry = |host: &String| format!("{}=http://{host}.test:2380", &host[..2]);
        Vec::from_iter(self.machines[at].list.iter().map(entry)).join(",")
    }

    pub fn flags(&self, at: usize) -> Vec<String> {
        let (machine, story, is_ours) = (&self.machines[at], &self.story, !self.is_etcd(at));
        let join = machine.join.as_deref().unwrap_or_default();
        let groups: [(bool, &str); _] = [
            (true, &format!("--data-dir={}", machine.member.data().display())),
            (true, "--listen-client-urls=http://0.0.0.0:2379"),
            (true, &format!("--advertise-client-urls={}", machine.endpoint())),
            (story.has("journal"), &format!("--name={}", machine.name)),
            (story.has("raft"), &self.identity(at)),
            (
                story.has("raft"),
                "--listen-peer-urls=http://0.0.0.0:2380 --election-timeout=500",
            ),
            (is_ours && story.has("raft target"), "--backup-log-interval=1s"),
            // No step cuts the power, and syncs would make the stories wait for each other.
            (story.has("raft"), "--unsafe-no-fsync"),
            (
                is_ours && story.does("damage", &machine.name),
                // Each damage in a story stands for another disk on another day.
                "--data-check-interval=4s --auto-repair-limit=100",
            ),
            (machine.is_forced, "--force-new-cluster"),
            (machine.name == "r1", "--replica"),
            (is_ours && !join.is_empty(), &format!("--join={join}")),
            (!is_ours && !join.is_empty(), "--initial-cluster-state=existing"),
            (self.is_auto(at), &format!("--auto-cluster={}", self.list(at))),
            (self.is_auto(at) && story.has("auto-restore"), "--auto-restore"),
            (
                is_ours && story.has("target"),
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
            self.machines[at].spawn(&self.harness, program, &flags);
        }
    }

    /// Lets time pass. Like systemd, we restart members that have exited by themselves every few seconds.
    pub fn wait(&mut self, seconds: u16) {
        for second in 0..seconds {
            limits::age_empty_starts(self);
            limits::note_empty_starts(self, None);
            for at in self.all() {
                if second % 4 == 1 && self.machines[at].server.is_some() {
                    self.start(at);
                }
            }
            sleep(Duration::from_secs(1));
        }
    }

    /// Runs a command on a machine, for as long as an operator's patience lasts.
    pub fn run(&self, at: usize, line: &str) -> (bool, String) {
        self.machines[at].run(&self.harness, &self.flags(at), line, 20.0)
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

    /// Call this right after destroying copies of `writes`, so that Mainstay isn't blamed for those that had no other.
    pub fn record_loss(&mut self, writes: impl IntoIterator<Item = u64>, excuse: &'static str) {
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
