//! A test cluster in which each member runs either Mainstay or etcd. Tests use it to start, stop and replace members,
//! choose the leader, send requests, and check that the members agree. Members are identified by their index, which the
//! methods call `at`.

use std::io::Write;
use std::process::Stdio;
use std::{fs, thread};

use serde_json::{Value, json};

use crate::keys::Keys;
use crate::{Answer, Harness, Member, Program, Question, Server, Stop, eventually, post, run};

/// How often members take snapshots. With the defaults, a test would need thousands of writes to trigger a snapshot.
#[derive(Clone, Copy, Debug)]
pub struct SnapshotSettings {
    /// `--snapshot-count`: entries from one snapshot to the next.
    pub count: u32,
    /// `--snapshot-catchup-entries`: entries that stay in memory for followers that lag behind.
    pub catchup_entries: u32,
}

/// Settings under which a follower needs a snapshot after missing only sixteen entries.
pub const FREQUENT_SNAPSHOTS: SnapshotSettings = SnapshotSettings {
    count: 10,
    catchup_entries: 5,
};

/// A cluster with the data directories of its members.
pub struct Cluster<'a> {
    /// The programs to run.
    pub harness: &'a Harness,
    /// The program that each member runs. A change takes effect at the member's next start.
    pub programs: Vec<Program>,
    /// The directory and the addresses of each member.
    pub members: Vec<Member>,
    /// Each member's process, or `None` while that member is stopped.
    pub servers: Vec<Option<Server>>,
    /// Command-line flags that are passed to every member.
    pub flags: Vec<String>,
    /// The snapshot settings, if they differ from the defaults.
    pub snapshots: Option<SnapshotSettings>,
    /// The scheme of the peer URLs.
    pub scheme: &'static str,
    /// The scheme of the client URLs.
    pub client_scheme: &'static str,
    /// Command-line flags that are passed to etcdctl and to the interop tool (our Go test client).
    pub client_flags: Vec<String>,
    /// Whether methods such as [`Cluster::ctl`] run Mainstay's etcdctl even if etcd's is available.
    pub has_own_client: bool,
}

impl<'a> Cluster<'a> {
    /// A cluster that has not been started.
    pub fn new(harness: &'a Harness, name: &str, programs: &[Program], flags: &[&str]) -> Cluster<'a> {
        let members = (0..programs.len()).map(|at| Member::new(&format!("{name}-{at}")));
        Cluster {
            harness,
            programs: programs.to_vec(),
            members: members.collect(),
            servers: programs.iter().map(|_| None).collect(),
            flags: flags.iter().map(ToString::to_string).collect(),
            snapshots: None,
            scheme: "http",
            client_scheme: "http",
            client_flags: Vec::new(),
            has_own_client: false,
        }
    }

    /// Creates a Mainstay cluster without starting it. It always uses Mainstay's etcdctl.
    pub fn own(harness: &'a Harness, name: &str, members: usize) -> Cluster<'a> {
        let mut cluster = Cluster::new(harness, name, &vec![Program::Mainstay("3.7"); members], &[]);
        cluster.has_own_client = true;
        cluster
    }

    /// Creates and starts a cluster, and waits until it serves requests.
    pub fn start(harness: &'a Harness, name: &str, programs: &[Program], flags: &[&str]) -> Cluster<'a> {
        let mut cluster = Cluster::new(harness, name, programs, flags);
        cluster.start_all();
        cluster
    }

    /// Enables mTLS for clients and peers. Call it before the first start. The default client certificate has no common
    /// name, and an additional certificate is created for each of `users`.
    pub fn enable_tls(&mut self, users: &[&str]) -> Keys {
        let keys = Keys::new(&self.members[0].dir);
        let ca = keys.authority("ca");
        keys.pair("member", &ca, "");
        keys.pair("client", &ca, "");
        for user in users {
            keys.pair(user, &ca, user);
        }
        self.flags.extend(keys.server("", "ca", "member"));
        self.flags.extend(keys.server("peer-", "ca", "member"));
        (self.scheme, self.client_scheme) = ("https", "https");
        self.client_flags = keys.client("ca", "client");
        keys
    }

    /// The indexes of all members.
    pub fn all(&self) -> Vec<usize> {
        (0..self.members.len()).collect()
    }

    /// Starts all members and waits until they serve requests.
    pub fn start_all(&mut self) {
        for at in 0..self.members.len() {
            self.spawn(at, &[]);
        }
        for at in 0..self.members.len() {
            self.wait(at);
        }
    }

    /// The client URL of a member.
    pub fn endpoint(&self, at: usize) -> String {
        self.members[at].endpoint().replace("http", self.client_scheme)
    }

    /// The peer URL of a member.
    pub fn peer(&self, at: usize) -> String {
        self.members[at].peer().replace("http", self.scheme)
    }

    /// Builds the `--initial-cluster` flag for the members whose indexes are in `of`.
    pub fn initial(&self, of: &[usize]) -> String {
        let member = |at: &usize| format!("m{at}={}", self.peer(*at));
        let members: Vec<String> = of.iter().map(member).collect();
        format!("--initial-cluster={}", members.join(","))
    }

    /// Starts a member without waiting for it. The flags in `more` override the others.
    pub fn spawn(&mut self, at: usize, more: &[&str]) {
        let peer = self.peer(at);
        let mut own = vec![format!("--name=m{at}")];
        if self.harness.has_peers() {
            own.extend([
                self.initial(&self.all()),
                format!("--listen-peer-urls={peer}"),
                format!("--initial-advertise-peer-urls={peer}"),
            ]);
        }
        if let Some(snapshots) = self.snapshots {
            let catchup_entries = match self.programs[at] {
                Program::Etcd("3.7" | "3.8") | Program::Mainstay("3.7") => "snapshot-catchup-entries",
                _ => "experimental-snapshot-catchup-entries",
            };
            own.push(format!("--snapshot-count={}", snapshots.count));
            // etcd 3.5.12 doesn't have this flag yet, and always keeps 5,000 entries.
            if self.programs[at] != Program::Etcd("3.5.12") {
                own.push(format!("--{catchup_entries}={}", snapshots.catchup_entries));
            }
        }
        if self.client_scheme == "https" {
            // The same port also serves plain HTTP, so that health checks need no certificate.
            let (secure, plain) = (self.endpoint(at), self.members[at].endpoint());
            own.push(format!("--listen-client-urls={secure},{plain}"));
            own.push(format!("--advertise-client-urls={secure}"));
        }
        let flags = own.iter().chain(&self.flags).map(String::as_str);
        let flags: Vec<&str> = flags.chain(more.iter().copied()).collect();
        self.servers[at] = Some(self.members[at].spawn(self.harness, self.programs[at], &flags));
    }

    /// Waits until a member serves.
    pub fn wait(&mut self, at: usize) {
        self.server(at).wait_until_ready();
    }

    /// A member's process.
    pub fn server(&mut self, at: usize) -> &mut Server {
        self.servers[at].as_mut().expect("it runs")
    }

    /// Stops a member.
    pub fn stop(&mut self, at: usize, how: Stop) {
        let server = self.servers[at].take().expect("it runs");
        server.stop(how);
    }

    /// Kills all members and restores each from the snapshot `file`, using the etcdutl that matches its program. The
    /// cluster ID stays the same.
    pub fn restore(&mut self, file: &str) {
        for at in self.all() {
            self.stop(at, Stop::Kill);
            let data = self.members[at].data();
            fs::remove_dir_all(&data).expect("removed");
            let line = format!(
                "utl snapshot restore {file} --name=m{at} --data-dir={} {} --initial-advertise-peer-urls={}",
                data.display(),
                self.initial(&self.all()),
                self.peer(at)
            );
            let args: Vec<&str> = line.split(' ').collect();
            let (is_done, text) = match self.programs[at] {
                etcd @ Program::Etcd(_) => {
                    run(&self.harness.etcd_program(etcd.line(), "etcdutl"), &args[1..])
                }
                Program::Mainstay(_) => run(&self.harness.mainstay, &args),
            };
            assert!(is_done, "{text}");
        }
    }

    /// Restarts member `at`, and waits until it serves requests again.
    pub fn restart(&mut self, at: usize, how: Stop) {
        self.stop(at, how);
        self.spawn(at, &[]);
        self.wait(at);
    }

    /// Runs etcdctl against a member, with this standard input. Returns whether it succeeded, and its output.
    pub fn try_ctl(&self, at: usize, args: &[&str], input: &str) -> (bool, String) {
        let mut command = match self.has_own_client {
            true => self.harness.own_tool("ctl"),
            false => self.harness.etcdctl(),
        };
        let mut child = command
            .arg(format!("--endpoints={}", self.endpoint(at)))
            .args(&self.client_flags)
            .args(args)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("etcdctl runs");
        let mut stdin = child.stdin.take().expect("a pipe");
        let input = input.to_owned();
        // Ignore write errors, because a command that doesn't read its stdin may exit before we have written
        // everything.
        let writer = thread::spawn(move || drop(stdin.write_all(input.as_bytes())));
        let output = child.wait_with_output().expect("etcdctl ends");
        writer.join().expect("the writer ends");
        let mut text = String::from_utf8_lossy(&output.stdout).into_owned();
        text.push_str(&String::from_utf8_lossy(&output.stderr));
        (output.status.success(), text)
    }

    /// Runs etcdctl against a member. It must succeed.
    pub fn ctl(&self, at: usize, args: &[&str]) -> String {
        let (done, text) = self.try_ctl(at, args, "");
        assert!(
            done,
            "etcdctl {args:?} through member {at} of {:?}: {text}",
            self.programs
        );
        text
    }

    /// Runs etcdctl against a member until it succeeds. Requests may fail while members restart.
    pub fn ctl_until_success(&self, at: usize, args: &[&str]) -> String {
        let what = format!("etcdctl {args:?} through member {at} of {:?}", self.programs);
        eventually(&what, || {
            let (done, text) = self.try_ctl(at, args, "");
            done.then_some(text)
        })
    }

    /// Sends requests to a member. `flags` go to the interop tool's `call` command and override `client_flags`.
    pub fn ask_as(&self, at: usize, flags: &[String], questions: &[Question]) -> Vec<Answer> {
        let flags = [self.client_flags.as_slice(), flags].concat();
        self.harness.ask_as(&self.endpoint(at), &flags, questions)
    }

    /// Sends a request to a member. Returns `None` if it fails.
    pub fn ask(&self, at: usize, method: &str, request: &str) -> Option<Value> {
        let question = Question::new(method, request);
        let answer = self.ask_as(at, &[], &[question]).remove(0);
        (answer.code == "OK").then(|| answer.answers.into_iter().next().unwrap_or_default())
    }

    /// Writes `key` through member `at`, with the key itself as the value. Retries until the write succeeds.
    pub fn put(&self, at: usize, key: &str) {
        self.ctl_until_success(at, &["put", key, key]);
    }

    /// Raises an alarm such as `NOSPACE` for the member with this hexadecimal ID. etcdctl has no command for that.
    pub fn raise_alarm(&self, through: usize, id: &str, alarm: &str) {
        let id = u64::from_str_radix(id, 16).expect("an ID").to_string();
        let request = json!({"action": "ACTIVATE", "memberID": id, "alarm": alarm});
        post(self.members[through].client_port(), "maintenance/alarm", &request).expect("an alarm");
    }

    /// Runs etcdctl against a member with `-w json`. Returns `None` if it fails.
    fn ctl_json(&self, at: usize, args: &[&str]) -> Option<Value> {
        let (done, text) = self.try_ctl(at, &[args, &["-w", "json"]].concat(), "");
        serde_json::from_str(text.lines().next()?).ok().filter(|_| done)
    }

    /// A member's status.
    pub fn status(&self, at: usize) -> Option<Value> {
        Some(self.ctl_json(at, &["endpoint", "status"])?[0]["Status"].take())
    }

    /// A member's ID as etcdctl writes it.
    pub fn id(&self, at: usize) -> String {
        let status = eventually("a status", || self.status(at));
        format!("{:x}", status["header"]["member_id"].as_u64().expect("an ID"))
    }

    /// Waits for a leader and returns its index.
    pub fn leader(&self) -> usize {
        eventually("a member leads", || {
            (0..self.members.len()).find(|&at| {
                self.servers[at].is_some()
                    && self.status(at).is_some_and(|status| {
                        status["leader"].is_u64() && status["leader"] == status["header"]["member_id"]
                    })
            })
        })
    }

    /// Makes a member the leader, by leadership transfer.
    pub fn make_leader(&self, at: usize) {
        let id = self.id(at);
        eventually(&format!("member {at} of {:?} leads", self.programs), || {
            let leader = self.leader();
            if leader != at {
                self.try_ctl(leader, &["move-leader", &id], "");
            }
            (leader == at).then_some(())
        });
    }

    /// Waits until the members have the same keys according to HashKV. Their member lists must be equal as well.
    /// Returns the number of members.
    pub fn agree(&self, members: &[usize]) -> usize {
        let what = format!("{members:?} of {:?} agree", self.programs);
        eventually(&what, || {
            let hash = |at: &usize| {
                let hash = self.ctl_json(*at, &["endpoint", "hashkv"])?[0]["HashKV"].take();
                let revision = hash["header"]["revision"].as_i64().expect("a revision");
                Some((hash["hash"].as_u64().expect("a hash"), revision))
            };
            let hashes: Vec<(u64, i64)> = members.iter().map(hash).collect::<Option<_>>()?;
            hashes.iter().all(|other| *other == hashes[0]).then_some(())
        });
        let list = |at: &usize| {
            let list = self.ctl_json(*at, &["member", "list", "--consistency=s"]);
            list.expect("members")["members"].take()
        };
        let lists: Vec<Value> = members.iter().map(list).collect();
        assert!(lists.iter().all(|other| *other == lists[0]), "{what}: {lists:?}");
        lists[0].as_array().map_or(0, Vec::len)
    }

    /// Replaces a member that has lost its data, as docs/guides/membership.md describes: removes it, adds it again, deletes
    /// its data, and lets it join.
    pub fn replace(&mut self, at: usize, through: usize, program: Program, how: &[&str]) {
        self.prepare_replacement(at, through, program, how);
        self.spawn(at, &["--initial-cluster-state=existing"]);
    }

    /// Like [`Cluster::replace`], but leaves it to the caller to start the new member.
    pub fn prepare_replacement(&mut self, at: usize, through: usize, program: Program, how: &[&str]) {
        let id = self.id(at);
        self.stop(at, Stop::Kill);
        self.ctl_until_success(through, &["member", "remove", &id]);
        let (name, url) = (format!("m{at}"), format!("--peer-urls={}", self.peer(at)));
        let add = [&["member", "add", name.as_str(), url.as_str()], how].concat();
        self.ctl_until_success(through, &add);
        fs::remove_dir_all(self.members[at].data().join("member")).expect("its data is removed");
        self.programs[at] = program;
    }

    /// Promotes the only learner of the cluster.
    pub fn promote_learner(&self, through: usize) {
        let list = self.ctl(through, &["member", "list"]);
        let learners: Vec<&str> = list.lines().filter(|line| line.ends_with("true")).collect();
        let [learner] = learners[..] else {
            panic!("there is not one learner: {list}");
        };
        let id = learner.split(',').next().expect("an ID");
        self.ctl_until_success(through, &["member", "promote", id]);
    }

    /// Stops all members and checks their data files.
    pub fn end(mut self) {
        for at in 0..self.members.len() {
            if self.servers[at].is_some() {
                self.stop(at, Stop::Term);
                self.members[at].check_file(self.harness);
            }
        }
    }
}
