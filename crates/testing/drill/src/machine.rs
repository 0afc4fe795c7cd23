//! A machine is a [`Member`] with its own network and mount namespaces, a data volume, and a shell for the operator.
//!
//! The drill's own namespace routes between the machines. It also sees all their disks, whether or not they are mounted.

use std::fs::{self, File};
use std::io::Read;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use conformance::{Harness, Member, Program, Server};

use crate::client::writes_in;
use crate::shell::{USER, sh};
use crate::story::Story;
use crate::volume::Volume;

/// The address at which machines reach PostgreSQL.
pub const ROUTER: &str = "10.0.0.1";

/// A fault between a machine and the others. The client and the target always stay reachable.
#[derive(Clone, Copy, PartialEq)]
pub enum NetworkFault {
    /// All packets vanish, including those for PostgreSQL.
    Cut,
    /// A firewall drops attempts to connect to the machine.
    DropsConnects,
    /// Full-size packets vanish, as they do when a link's MTU is wrong.
    DropsLargePackets,
    /// The machine can't resolve any name.
    NoNames,
}

pub struct Machine {
    pub name: String,
    pub address: String,
    pub member: Member,
    pub server: Option<Server>,
    /// The host names in its `--auto-cluster` or `--initial-cluster` list.
    pub list: Vec<String>,
    /// The value of its `--join`. etcd has no such flag, and gets `--initial-cluster-state=existing` instead.
    pub join: Option<String>,
    pub is_forced: bool,
    pub is_frozen: bool,
    /// Whether it runs an unrelated cluster of one, without automation.
    pub is_stranger: bool,
    /// The member name that a stranger has copied from our cluster.
    pub copied_name: Option<String>,
    pub has_copied_target: bool,
    /// See `service.rs`.
    pub is_in_doubt: bool,
    /// Whether a damaged value is the only reason for that doubt, so that the member still has to vote.
    pub is_only_damaged: bool,
    /// Whether its data is that of a removed member. It has to join again, which needs a quorum of the others.
    pub has_lost_vote: bool,
    pub has_target: bool,
    /// Whether the operator has restored or copied data onto it since it last lost its volume.
    pub has_foreign_data: bool,
    /// Whether the operator has run `recover` on that data.
    pub is_recovered: bool,
    pub volume: Volume,
    pub has_volume: bool,
    network_fault: Option<NetworkFault>,
    /// Whether its wall clock is ours to set.
    has_fake_clock: bool,
    has_slow_syncs: bool,
    /// The `strace` that delays the syncs of the running member.
    tracer: Option<Child>,
    /// While the target is stalled, the FUSE connection on which we never answer.
    stall: Option<File>,
    /// A process that keeps the namespaces alive.
    holder: Child,
}

impl Machine {
    pub fn new(name: &str, subnet: usize, story: &Story) -> Machine {
        let member = Member::new(name);
        let (dir, user) = (member.dir.display().to_string(), *USER);
        let volume = Volume::new(
            &member.dir,
            name,
            story.file_system(),
            story.does("fill-disk", name),
        );
        sh(&format!(
            "ln -s $PWD/{name}.log {dir}/log; cd {dir}; mkdir -p under-nfs home etc/systemd/system
             mkdir -m 700 data; chown {user}:{user} data volume under-nfs home; echo +0 > clock"
        ));
        let mut holder = Command::new("unshare")
            .args([
                "--net",
                "--mount",
                "--propagation=slave",
                "sh",
                "-c",
                "echo; exec sleep infinity",
            ])
            .stdout(Stdio::piped())
            .spawn()
            .expect("unshare runs");
        holder
            .stdout
            .take()
            .expect("a pipe")
            .read_exact(&mut [0])
            .expect("the namespaces exist");
        let (address, gateway) = (format!("10.0.{subnet}.2"), format!("10.0.{subnet}.1"));
        // Without segmentation offload, our filters see the packets that a wire would carry, instead of bundles of them.
        sh(&format!(
            "ip link add name {name} up type veth peer name eth0 gso_max_segs 1 netns {}; \
             ip address add {gateway}/24 dev {name}",
            holder.id()
        ));
        let mut machine = Machine {
            name: name.to_owned(),
            address: address.clone(),
            member,
            server: None,
            list: Vec::new(),
            join: None,
            is_forced: false,
            is_frozen: false,
            is_stranger: name == "y1",
            copied_name: None,
            has_copied_target: false,
            is_in_doubt: false,
            is_only_damaged: false,
            has_lost_vote: false,
            has_target: true,
            has_foreign_data: false,
            is_recovered: false,
            volume,
            has_volume: false,
            network_fault: None,
            has_fake_clock: story.does("jump-clock", name),
            has_slow_syncs: false,
            tracer: None,
            stall: None,
            holder,
        };
        machine.sh(&format!(
            "mount --bind etc $TMPDIR/etc; ip link set lo up
             ip link set eth0 up; ip address add {address}/24 dev eth0; ip route add default via {gateway}"
        ));
        machine.set_volume(true);
        machine
    }

    /// The member's name, which is also its DNS name. The new machine `n1` has the settings of `m1`.
    pub fn host(&self) -> String {
        self.name.replace('n', "m")
    }

    /// Whether the machine is meant for another cluster than ours.
    pub fn is_outsider(&self) -> bool {
        self.name.starts_with(['x', 'y'])
    }

    pub fn endpoint(&self) -> String {
        format!("http://{}:2379", self.address)
    }

    pub fn is_running(&mut self) -> bool {
        self.server
            .as_mut()
            .is_some_and(|server| server.ended().is_none())
    }

    /// Whether the member has got far enough in its start to open its peer port.
    pub fn is_listening(&self) -> bool {
        let address = format!("{}:2380", self.address).parse().expect("an address");
        TcpStream::connect_timeout(&address, Duration::from_secs(1)).is_ok()
    }

    pub fn spawn(&mut self, harness: &Harness, program: Program, flags: &[String]) {
        let flags = Vec::from_iter(flags.iter().map(String::as_str));
        let launch = |path: &Path| {
            let mut command = self.enter(*USER, "env");
            if self.has_fake_clock {
                // Go doesn't ask the C library for the time, so a member of etcd is spared.
                let offset = format!("FAKETIME_TIMESTAMP_FILE={}/clock", self.member.dir.display());
                command.args(["LD_PRELOAD=/usr/$LIB/faketime/libfaketimeMT.so.1", &offset]);
                command.args(["FAKETIME_CACHE_DURATION=1", "DONT_FAKE_MONOTONIC=1"]);
            }
            command.arg(path);
            command
        };
        self.server = Some(self.member.spawn_with(harness, program, &flags, launch));
        self.set_slow_syncs(self.has_slow_syncs);
    }

    /// Delays every sync by 250 ms, as a throttled cloud disk does.
    pub fn set_slow_syncs(&mut self, are_slow: bool) {
        self.has_slow_syncs = are_slow;
        if let Some(mut tracer) = self.tracer.take() {
            // If we only asked it to end, it would first wait for any thread that hangs on a stalled target.
            tracer.kill().expect("strace is our child");
            tracer.wait().expect("strace ends");
        }
        if let Some(server) = self.server.as_ref().filter(|_| are_slow) {
            let mut strace = Command::new("strace");
            strace.args(["-qqq", "-f", "-o/dev/null", "-I2", "-p", &server.id().to_string()]);
            strace.args([
                "--trace=fsync,fdatasync",
                "--inject=fsync,fdatasync:delay_enter=250ms",
            ]);
            self.tracer = Some(strace.spawn().expect("strace is installed"));
        }
    }

    /// Loses what the member hasn't synced, and kills it.
    pub fn cut_power(&mut self) {
        let had_volume = self.has_volume;
        self.set_volume(false);
        self.volume.cut_power();
        self.set_volume(had_volume);
    }

    /// Deletes everything in the data directory. The member must be down.
    pub fn wipe(&mut self) {
        self.sh("find data -mindepth 1 -delete");
    }

    pub fn kill(&mut self) {
        (self.server, self.is_frozen) = (None, false);
    }

    pub fn set_frozen(&mut self, is_frozen: bool) {
        if self.is_running()
            && let Some(server) = &self.server
        {
            server.signal(if is_frozen { "STOP" } else { "CONT" });
            self.is_frozen = is_frozen;
        }
    }

    /// Whether the machine may be unable to talk to another one.
    pub fn is_cut(&self) -> bool {
        self.network_fault.is_some()
    }

    /// Cuts machines off and kills their members, so that the peers don't even see the connections close. That has to happen
    /// to all of them at once. Otherwise, how many requests fail in between would depend on which of them is the leader.
    pub fn vanish(machines: &mut [&mut Machine]) {
        let mut rules = String::new();
        for machine in machines
            .iter_mut()
            .filter(|it| !matches!(it.network_fault, Some(NetworkFault::Cut)))
        {
            machine.set_network(None);
            machine.network_fault = Some(NetworkFault::Cut);
            rules += &machine.blackholes("add");
        }
        change_rules(&rules);
        let servers = machines.iter_mut().filter_map(|machine| machine.server.as_mut());
        servers.for_each(Server::begin_kill);
        machines.iter_mut().for_each(|machine| machine.kill());
    }

    /// The lines for [`change_rules`] that `add` or `delete` a cut.
    fn blackholes(&self, verb: &str) -> String {
        let (rule, name, address) = (format!("rule {verb} blackhole"), &self.name, &self.address);
        format!("{rule} iif {name}\n{rule} to {address} sport 30000-32767\n")
    }

    /// Replaces the machine's network fault.
    pub fn set_network(&mut self, fault: Option<NetworkFault>) {
        let name = &self.name;
        let route = |verb| change_rules(&self.blackholes(verb));
        let filter = |rules: &str| {
            let chain = format!("chain fault {{ type filter hook forward priority 0; {rules}; }}");
            sh(&format!("nft 'table ip {name} {{ {chain}; }}'"));
        };
        match self.network_fault {
            Some(NetworkFault::Cut) => route("delete"),
            Some(NetworkFault::NoNames) => self.sh("umount /etc/hosts"),
            Some(_) => sh(&format!("nft delete table ip {name}")),
            None => {}
        }
        match fault {
            Some(NetworkFault::Cut) => route("add"),
            Some(NetworkFault::DropsConnects) => filter(&format!("oifname {name} tcp flags == syn drop")),
            Some(NetworkFault::DropsLargePackets) => filter(&format!(
                "iifname {name} meta length > 1450 drop; oifname {name} meta length > 1450 drop"
            )),
            Some(NetworkFault::NoNames) => {
                self.sh("echo 127.0.0.1 localhost > no-hosts; mount --bind no-hosts /etc/hosts");
            }
            None => {}
        }
        self.network_fault = fault;
    }

    /// Without its volume, the member finds the mount point on the root disk. A change kills the member.
    pub fn set_volume(&mut self, is_mounted: bool) {
        if std::mem::replace(&mut self.has_volume, is_mounted) != is_mounted {
            self.kill();
            self.sh(if is_mounted {
                "mount --bind volume data"
            } else {
                "umount -l data"
            });
        }
    }

    pub fn mount_target(&mut self) {
        if !self.has_target {
            (self.has_target, self.stall) = (true, None);
            self.sh("umount -lc $TMPDIR/nfs");
        }
    }

    pub fn unmount_target(&mut self) {
        self.mount_target();
        self.sh("mount --bind under-nfs $TMPDIR/nfs");
        self.has_target = false;
    }

    /// Makes every access to the target hang, as on an overloaded NFS server. Returns false if we may not use FUSE.
    pub fn stall_target(&mut self) -> bool {
        self.mount_target();
        let Ok(fuse) = File::options().read(true).write(true).open("/dev/fuse") else {
            return false;
        };
        let mut mount = self.shell(
            0,
            "mount -ic -t fuse -o fd=0,rootmode=40000,user_id=0,group_id=0,allow_other nfs $TMPDIR/nfs",
        );
        mount.stdin(fuse.try_clone().expect("a descriptor"));
        (self.has_target, self.stall) = (!mount.status().expect("mount runs").success(), Some(fuse));
        !self.has_target
    }

    /// Where the drill sees the files that are now in the member's data directory.
    pub fn disk(&self) -> PathBuf {
        self.member
            .dir
            .join(if self.has_volume { "volume" } else { "data" })
    }

    /// All places in which Mainstay or the operator's commands may have left data.
    pub fn places(&self) -> [PathBuf; 4] {
        ["volume", "data", "under-nfs", "home"].map(|name| self.member.dir.join(name))
    }

    pub fn has_data(&self) -> bool {
        !writes_in(&self.disk()).is_empty()
    }

    /// Runs `work` while the member is frozen.
    pub fn while_frozen(&mut self, work: impl FnOnce(&Machine)) {
        let was_frozen = self.is_frozen;
        self.set_frozen(true);
        if self.is_running()
            && let Some(server) = &self.server
        {
            // A thread may also be held by `strace`, be stuck in a target that hangs, or have ended.
            server.wait_for_thread_states("TtDZ");
        }
        work(self);
        self.set_frozen(was_frozen);
    }

    /// Copies the data directory at one instant, like a volume snapshot.
    pub fn take_image(&mut self, image: &str) {
        // The member may still complete a rename after it has been sent the signal.
        let copy = format!("(rm -rf {image}; cp -a --sparse=always data {image})");
        let script = format!("{copy} || {copy} || {}", self.volume.has_bad_sector);
        self.while_frozen(|machine| machine.sh(&script));
    }

    /// Runs an operator's command, which finds the member's flags in a systemd unit. Returns whether it succeeded
    /// before the operator's patience ran out, and its output.
    pub fn run(&self, harness: &Harness, flags: &[String], user: u32, line: &str) -> (bool, String) {
        let unit = format!("[Service]\nExecStart=/usr/bin/etcd {}\n", flags.join(" "));
        fs::write(self.member.dir.join("etc/systemd/system/etcd.service"), unit).expect("written");
        let output = self
            .shell(
                user,
                "cd home; PATH=$TMPDIR/bin:$PATH timeout -s KILL 20 sh -c \"$LINE\" 2>&1",
            )
            .env("LINE", line)
            .env("MAINSTAY_ROOT", std::env::temp_dir())
            .envs(harness.env.clone())
            .output()
            .expect("the shell runs");
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        eprintln!("{}$ {line}\n{text}", self.name);
        (output.status.success(), text)
    }

    /// Runs a script of the drill in the machine's directory. It must succeed.
    pub fn sh(&self, script: &str) {
        assert!(
            self.shell(0, script).status().expect("the shell runs").success(),
            "{script}"
        );
    }

    fn shell(&self, user: u32, script: &str) -> Command {
        let mut command = self.enter(user, "sh");
        command.args(["-ec", &format!("cd {}; {script}", self.member.dir.display())]);
        command
    }

    fn enter(&self, user: u32, program: &str) -> Command {
        let mut command = Command::new("nsenter");
        command
            .args(["--net", "--mount", "--target", &self.holder.id().to_string()])
            .args(
                [format!("--setuid={user}"), format!("--setgid={user}")]
                    .iter()
                    .filter(|_| user != 0),
            )
            .arg(program)
            .env("HOME", self.member.dir.join("home"));
        command
    }
}

fn change_rules(lines: &str) {
    sh(&format!("exec ip -batch - <<END\n{lines}END"));
}
