//! What each step of a story does. Any step may come in any state, because shrinking removes the steps before it.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::thread::sleep;
use std::time::Duration;

use serde_json::json;

use crate::client::{FIRST_WRITE, encode, post};
use crate::machine::{Machine, NetworkFault};
use crate::operator::SNAPSHOT;
use crate::story::Step;
use crate::world::{World, count};
use crate::{database, excuses, neighbours, operator, repair, shell, volume};

/// The verbs that tamper with a machine's data or settings, after which we no longer count on its member.
const TAMPERING: [&str; 13] = [
    "force",
    "mistype-list",
    "list-only-itself",
    "boot-without-volume",
    "lose-volume",
    "restore",
    "restore-alone",
    "interrupt-restore",
    "roll-back",
    "copy",
    "damage",
    "spoil-sector",
    "reuse-machine",
];

/// The age in seconds at which a rule deletes the files in the target.
const EXPIRY: u16 = 12;

pub fn take(world: &mut World, step: &Step) {
    let chosen = Vec::from_iter(step.args.iter().filter_map(|name| world.resolve(name)));
    if TAMPERING.contains(&step.verb) || step.verb.starts_with("move-names") {
        for &at in &chosen {
            let had_vote = !world.machines[at].is_in_doubt || world.machines[at].is_only_damaged;
            world.doubt(at);
            world.machines[at].is_only_damaged = had_vote && step.verb == "damage";
        }
    }
    match step.verb {
        "wait" => return world.wait(step.args[0].parse().expect("seconds")),
        "save" => save(world, chosen[0]),
        "restart"
        | "force"
        | "mistype-list"
        | "list-only-itself"
        | "correct-settings"
        | "cut-power"
        | "defrag-as-root"
        | "boot-without-volume"
        | "boot-with-volume" => reboot(world, step.verb, &chosen),
        "lose-volume" | "restore" | "restore-alone" | "interrupt-restore" | "roll-back" | "reuse-machine" => {
            wipe(world, &chosen);
            reboot(world, step.verb, &chosen);
        }
        "copy" => {
            world.machines[chosen[0]].take_image("../copy");
            wipe(world, &chosen[1..]);
            reboot(world, step.verb, &chosen[1..]);
        }
        // The machine that loses the name keeps running.
        "move-names" | "move-names-back" => {
            let prefix = if step.verb == "move-names" { "n" } else { "m" };
            let heirs = Vec::from_iter(
                step.args
                    .iter()
                    .filter_map(|name| world.find(&name.replace('m', prefix))),
            );
            world
                .names
                .extend(heirs.iter().map(|at| (world.machines[*at].host(), *at)));
            world.publish_names();
            heirs.into_iter().for_each(|at| world.start(at));
        }
        "pause" | "blip" | "jump-clock" => {
            let length = step.args.last().and_then(|arg| arg.parse().ok());
            let verbs = match step.verb {
                "pause" => ["freeze", "thaw"],
                "blip" => ["cut", "reconnect"],
                _ => ["advance-clock", "correct-clock"],
            };
            chosen.iter().for_each(|at| act(world, verbs[0], *at));
            sleep(Duration::from_millis(length.expect("milliseconds")));
            chosen.iter().for_each(|at| act(world, verbs[1], *at));
        }
        "vanish" => {
            let machines = world.machines.iter_mut().enumerate();
            let machines = machines.filter_map(|(at, machine)| chosen.contains(&at).then_some(machine));
            Machine::vanish(&mut Vec::from_iter(machines));
        }
        "fill-store" => fill_store(world),
        "expire-backups" => {
            world.wait((EXPIRY + 2).saturating_sub(world.seconds));
            // A read-only target keeps its files.
            shell::sh(&format!(
                "find $TMPDIR/nfs -type f ! -newermt '{EXPIRY} seconds ago' -delete || true"
            ));
            world.record_loss(0..=world.client.sent(), excuses::EXPIRED);
        }
        "fill-target" | "protect-target" | "mend-target" => {
            let nfs = std::env::temp_dir().join("nfs");
            volume::set_tmpfs_full(&nfs, step.verb == "fill-target");
            volume::remount(&nfs, if step.verb == "protect-target" { "ro" } else { "rw" });
            world.is_target_unwritable = step.verb != "mend-target";
        }
        "copy-settings" => neighbours::copy_settings(world, chosen[0]),
        "grow-list" | "grow-list-onto-leftovers" => neighbours::grow_list(world, step.verb != "grow-list"),
        "rehearse-restore" => {
            let at = world.find("x1").expect("the story has that machine");
            operator::restore_copy(world, at, "mainstay recover --at=latest");
        }
        verb if verb.ends_with("-postgres") || verb == "promote-standby" => database::take(world, verb),
        "repair" => {
            end_faults(world);
            world.wait(1);
            world.failed_repair = repair::repair(world).err();
        }
        "end-faults" => end_faults(world),
        verb => chosen.into_iter().for_each(|at| act(world, verb, at)),
    }
    if world.has_unfinished_import
        && world.database_fault.is_none()
        && let Some(at) = world
            .members()
            .into_iter()
            .find(|at| !world.machines[*at].is_cut())
    {
        world.has_unfinished_import = false;
        operator::follow(world, at, "$ mainstay journal status");
    }
    world.wait(1);
}

/// Wrong settings and moved names stay, since they don't go away by themselves.
pub fn end_faults(world: &mut World) {
    database::take(world, "mend-postgres");
    if std::mem::take(&mut world.is_target_unwritable) {
        volume::remount(&std::env::temp_dir().join("nfs"), "rw,size=8g");
    }
    world.roles = None;
    for verb in [
        "boot-with-volume",
        "free-disk",
        "mount-target",
        "reconnect",
        "thaw",
        "quicken-syncs",
        "start",
    ] {
        world.all().for_each(|at| act(world, verb, at));
    }
}

/// Saves a snapshot from this member for later restores, and volume images for `roll-back`.
pub fn save(world: &mut World, at: usize) {
    world.run(at, &format!("etcdctl snapshot save {SNAPSHOT}"));
    for machine in &mut world.machines {
        if world.story.does("roll-back", &machine.name) {
            machine.take_image("image");
        }
    }
}

/// The part of a step that concerns a single machine.
fn act(world: &mut World, verb: &str, at: usize) {
    // The empty disk may have taken the member's place by now. As in etcd, the old data then belongs to a removed member or
    // to another cluster. Only --auto-cluster promises to bring a removed member back.
    if verb == "boot-with-volume" && !world.machines[at].has_volume {
        match world.is_auto(at) && world.is_original {
            true => world.machines[at].has_lost_vote |= !world.machines[at].is_in_doubt,
            false => world.doubt(at),
        }
    }
    let machine = &mut world.machines[at];
    let data = machine.member.data().display().to_string();
    let restore = format!("etcdutl snapshot restore --data-dir={data}");
    machine.has_foreign_data |= ["restore", "restore-alone", "copy"].contains(&verb);
    match verb {
        "restart" => {}
        "lose-volume" => machine.has_foreign_data = false,
        "kill" => machine.kill(),
        "start" => world.start(at),
        "damage" => damage(world, at),
        // A store as small as ours only has a checkpoint once its member has found damage.
        "damage-checkpoint" => machine.sh("find data -name '*.idx' -exec shred --size=64 {} +"),
        "freeze" | "thaw" => machine.set_frozen(verb == "freeze"),
        "cut" => machine.set_network(Some(NetworkFault::Cut)),
        "drop-large-packets" => machine.set_network(Some(NetworkFault::DropsLargePackets)),
        "lose-dns" => machine.set_network(Some(NetworkFault::NoNames)),
        "reconnect" => machine.set_network(None),
        // The peers see their connections close, but new ones hang instead of being refused.
        "kill-behind-firewall" => {
            machine.set_network(Some(NetworkFault::DropsConnects));
            machine.kill();
        }
        "slow-syncs" | "quicken-syncs" => machine.set_slow_syncs(verb == "slow-syncs"),
        "advance-clock" => machine.sh("echo +365d > clock"),
        "correct-clock" => machine.sh("echo +0 > clock"),
        "cut-power" => machine.cut_power(),
        "spoil-sector" => spoil_sector(world, at),
        "reuse-machine" => machine.is_stranger = true,
        // The directory is private, so people use sudo.
        "defrag-as-root" => {
            let line = format!("etcdutl defrag --data-dir={data}");
            world.machines[at].run(&world.harness, &world.flags(at), 0, &line);
        }
        // The operator takes it back at once, which needs the quorum that the cluster should have insisted on.
        "add-absent-voter" => {
            let add = "etcdctl member add absent --peer-urls=http://absent:2380";
            let remove = "awk '/^Member/ { print $2 }' | xargs -r etcdctl member remove";
            world.run(at, &format!("{add} | {remove}"));
        }
        "fill-disk" | "free-disk" => machine.volume.set_full(verb == "fill-disk"),
        "boot-with-volume" | "boot-without-volume" => machine.set_volume(verb == "boot-with-volume"),
        "mount-target" => machine.mount_target(),
        "unmount-target" => machine.unmount_target(),
        "stall-target" => {
            if !machine.stall_target() {
                count("skipped", "stall-target, which needs /dev/fuse");
            }
        }
        // The others carry on while the operator adds the flag, which stays set until `correct-settings`.
        "force" => {
            machine.is_forced = true;
            // As in etcd, the forced member tells the others that they have been removed.
            if !world.is_auto(at) && !world.machines[at].is_outsider() {
                (world.is_replaced, world.has_forked) = (true, true);
            }
            world.wait(2);
        }
        "mistype-list" => machine.list.last_mut().expect("a host").push_str("-typo"),
        "list-only-itself" => machine.list = vec![machine.host()],
        "correct-settings" => world.correct_settings(at),
        "roll-back" => machine.sh("cp -a image/. data"),
        "copy" => machine.sh("cp -a ../copy/. data"),
        "restore" => drop(world.run(at, &format!("{restore} {} {SNAPSHOT}", world.identity(at)))),
        // Without the member's flags, the result is a cluster of one.
        "restore-alone" => drop(world.run(at, &format!("{restore} {SNAPSHOT}"))),
        "interrupt-restore" => {
            // These are the two meta pages. A fragment with values would pass for a copy of them.
            let input = format!("(head -c 8192 {SNAPSHOT}; sleep 1.1)");
            world.run(
                at,
                &format!(
                    "{input} | timeout -s KILL 1 {restore} {} /dev/stdin",
                    world.identity(at)
                ),
            );
        }
        "recover" => drop(operator::recover(world, at, "mainstay recover")),
        "interrupt-recover" => operator::interrupt_recover(world, at),
        "rejoin" => operator::follow(world, at, "$ mainstay rejoin"),
        "import" => {
            let import = "mainstay journal import --replace --bump-revision=1000000000";
            operator::follow(world, at, &format!("$ {import} {data}/member/snap/db"));
        }
        "follow-doctor" => operator::follow(world, at, "$ mainstay doctor --window=0s --command-timeout=5s"),
        "follow-log" => operator::follow(world, at, &operator::complaints(world, at)),
        _ => unreachable!("{verb} has no action"),
    }
}

/// Changes the value of the first write in the data file. etcd wouldn't notice, so its members are spared.
fn damage(world: &mut World, at: usize) {
    let path = world.machines[at].disk().join("member/snap/db");
    let value = format!("<drill {FIRST_WRITE}>");
    let file = File::options().write(true).open(&path).ok();
    let Some(file) = file.filter(|_| !world.is_etcd(at)) else {
        return;
    };
    let mut is_readable = false;
    // Some copies are on free pages, which a running member could reuse between our search and our write.
    world.machines[at].while_frozen(|_| {
        let Ok(bytes) = fs::read(&path) else { return };
        is_readable = true;
        for at in (0..bytes.len()).filter(|at| bytes[*at..].starts_with(value.as_bytes())) {
            file.write_all_at(b"D", at as u64 + 1).expect("written");
        }
    });
    if is_readable {
        world.record_loss([FIRST_WRITE], excuses::DAMAGED);
    }
}

/// Makes the part of the data file with the first write unreadable. etcd would crash, so its members are spared.
fn spoil_sector(world: &mut World, at: usize) {
    if !world.is_etcd(at) {
        let path = world.machines[at].disk().join("member/snap/db");
        (world.machines[at].volume).spoil_sectors(&path, &format!("<drill {FIRST_WRITE}>"));
        world.record_loss(0..=world.client.sent(), excuses::DAMAGED);
    }
}

/// Overwrites one object until its history takes three quarters of the quota. Its key looks like one of Kubernetes', but no
/// API server uses this store.
fn fill_store(world: &World) {
    let put = json!({"key": encode("/registry/pods/default/busy"), "value": encode(&".".repeat(100_000))});
    let address = &world.machines[0].address;
    let size = || crate::client::number(&post(address, "maintenance/status", &json!({})).ok()?["dbSize"]);
    for _ in 0..125 {
        if size().is_none_or(|size| size > 12 << 20) || post(address, "kv/put", &put).is_err() {
            return;
        }
    }
}

/// Acts on these machines while all of them are down.
fn reboot(world: &mut World, verb: &str, chosen: &[usize]) {
    for verb in ["kill", verb, "start"] {
        chosen.iter().for_each(|at| act(world, verb, *at));
    }
}

fn wipe(world: &mut World, chosen: &[usize]) {
    chosen.iter().for_each(|at| world.machines[*at].kill());
    world.erase(chosen);
}
