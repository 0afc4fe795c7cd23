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

/// The address at which machines reach PostgreSQL.
pub const ROUTER: &str = "10.0.0.1";

pub struct Machine {
    pub name: String,
    pub address: String,
    pub member: Member,
    pub server: Option<Server>,
    /// The host names in its `--auto-cluster` or `--initial-cluster` list.
    pub list: Vec<String>,
    pub join: Option<String>,
    pub is_forced: bool,
    pub is_frozen: bool,
    pub is_cut: bool,
    pub has_target: bool,
    /// Whether the operator has restored or copied data onto it since it last lost its volume.
    pub has_foreign_data: bool,
    has_volume: bool,
    is_full: bool,
    /// While the target is stalled, the FUSE connection on which we never answer.
    stall: Option<File>,
    /// A process that keeps the namespaces alive.
    holder: Child,
}

impl Machine {
    /// A volume that `can_fill` is a tmpfs. The others are plain directories, in which preallocating a WAL costs nothing.
    pub fn new(name: &str, subnet: usize, can_fill: bool) -> Machine {
        let member = Member::new(name);
        let dir = member.dir.display().to_string();
        sh(&format!(
            "ln -s $PWD/{name}.log {dir}/log; cd {dir}; mkdir -p under-nfs home etc/systemd/system
             mkdir -m 700 data volume; if {can_fill}; then mount -t tmpfs -o size=8g,mode=700 volume volume; fi"
        ));
        let mut holder = Command::new("unshare")
            .args(["--net", "--mount", "sh", "-c", "echo; exec sleep infinity"])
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
        sh(&format!(
            "ip link add name {name} up type veth peer name eth0 netns {}; ip address add {gateway}/24 dev {name}",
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
            is_cut: false,
            has_target: true,
            has_foreign_data: false,
            has_volume: false,
            is_full: false,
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
        self.server = Some(
            self.member
                .spawn_with(harness, program, &flags, |path| self.enter(path)),
        );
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

    /// Cuts the machine off from the others and from PostgreSQL's ports. The client and the target stay reachable.
    pub fn set_cut(&mut self, is_cut: bool) {
        if std::mem::replace(&mut self.is_cut, is_cut) != is_cut {
            let rule = format!("ip rule {} blackhole", if is_cut { "add" } else { "delete" });
            sh(&format!(
                "{rule} iif {}; {rule} to {} sport 30000-32767",
                self.name, self.address
            ));
        }
    }

    pub fn set_full(&mut self, is_full: bool) {
        if std::mem::replace(&mut self.is_full, is_full) == is_full {
            return;
        }
        // Size 0 would mean that there is no limit.
        let size = if is_full { "$((used ? used : 4))k" } else { "8g" };
        let measure = "used=$(df -k --output=used volume | tail -1)";
        let resize = format!("mount --options-mode=ignore -o remount,size={size} volume");
        // This fails if the member has written more in between.
        self.sh(&format!(
            "for try in $(seq 100); do {measure}; {resize} && exit; sleep 0.1; done; false"
        ));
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
        let mut mount =
            self.shell("mount -ic -t fuse -o fd=0,rootmode=40000,user_id=0,group_id=0 nfs $TMPDIR/nfs");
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

    /// Copies the data directory at one instant, like a volume snapshot.
    pub fn take_image(&mut self, image: &str) {
        let was_frozen = self.is_frozen;
        self.set_frozen(true);
        // The member may still complete a rename after it has been sent the signal.
        let copy = format!("(rm -rf {image}; cp -a --sparse=always data {image})");
        self.sh(&format!("{copy} || {copy}"));
        self.set_frozen(was_frozen);
    }

    /// Runs an operator's command, which finds the member's flags in a systemd unit. Returns whether it succeeded within
    /// the time limit, and its output.
    pub fn run(&self, harness: &Harness, flags: &[String], line: &str, seconds: f64) -> (bool, String) {
        let unit = format!("[Service]\nExecStart=/usr/bin/etcd {}\n", flags.join(" "));
        fs::write(self.member.dir.join("etc/systemd/system/etcd.service"), unit).expect("written");
        let output = self
            .shell(&format!(
                "cd home; PATH=$TMPDIR/bin:$PATH timeout -s KILL {seconds} sh -c \"$LINE\" 2>&1"
            ))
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
            self.shell(script).status().expect("the shell runs").success(),
            "{script}"
        );
    }

    fn shell(&self, script: &str) -> Command {
        let mut command = self.enter(Path::new("sh"));
        command.args(["-ec", &format!("cd {}; {script}", self.member.dir.display())]);
        command
    }

    fn enter(&self, program: &Path) -> Command {
        let mut command = Command::new("nsenter");
        command
            .args(["--net", "--mount", "--target", &self.holder.id().to_string()])
            .arg(program);
        command
    }
}

/// Runs a script in the drill's own namespaces. It must succeed.
pub fn sh(script: &str) {
    let (is_done, text) = conformance::run(Path::new("sh"), &["-ec", script]);
    assert!(is_done, "{script}: {text}");
}
