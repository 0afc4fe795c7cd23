//! What each step of a story does. Any step may come in any state, because shrinking removes the steps before it.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use crate::client::{FIRST_WRITE, writes_in};
use crate::operator::SNAPSHOT;
use crate::story::Step;
use crate::world::{World, count};
use crate::{database, operator, repair};

pub fn take(world: &mut World, step: &Step) {
    let chosen = Vec::from_iter(step.args.iter().filter_map(|name| world.find(name)));
    match step.verb {
        "wait" => return world.wait(step.args[0].parse().expect("seconds")),
        "save" => save(world, chosen[0]),
        "restart"
        | "force"
        | "mistype-list"
        | "list-only-itself"
        | "correct-settings"
        | "boot-without-volume"
        | "boot-with-volume" => reboot(world, step.verb, &chosen),
        "lose-volume" | "restore" | "restore-alone" | "interrupt-restore" | "roll-back" => {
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
        "rehearse-restore" => {
            let at = world.find("x1").expect("the story has that machine");
            match world.story.has("auto-restore") {
                true => world.start(at),
                false => {
                    let line = "mainstay recover --at=latest";
                    let (_, plan) = world.run(at, &format!("{line}{}", operator::PREVIEW));
                    let advised = if plan.contains("--as=copy") {
                        " --as=copy"
                    } else {
                        ""
                    };
                    operator::recover(world, at, &format!("{line}{advised}"));
                }
            }
        }
        verb if verb.ends_with("-postgres") || verb == "promote-standby" => database::take(world, verb),
        "repair" => {
            take(
                world,
                &Step {
                    verb: "end-faults",
                    args: Vec::new(),
                },
            );
            world.failed_repair = repair::repair(world).err();
        }
        // Wrong settings and moved names stay, since they don't go away by themselves.
        "end-faults" => {
            database::take(world, "mend-postgres");
            for verb in [
                "boot-with-volume",
                "free-disk",
                "mount-target",
                "reconnect",
                "thaw",
                "start",
            ] {
                world.all().for_each(|at| act(world, verb, at));
            }
        }
        verb => chosen.into_iter().for_each(|at| act(world, verb, at)),
    }
    world.wait(1);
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
        "freeze" | "thaw" => machine.set_frozen(verb == "freeze"),
        "cut" | "reconnect" => machine.set_cut(verb == "cut"),
        "fill-disk" | "free-disk" => machine.set_full(verb == "fill-disk"),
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
        "rejoin" => operator::follow(world, at, "$ mainstay recover --join"),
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
    let (path, value) = (
        world.machines[at].disk().join("member/snap/db"),
        format!("<drill {FIRST_WRITE}>"),
    );
    let (Ok(bytes), Ok(file)) = (fs::read(&path), File::options().write(true).open(&path)) else {
        return;
    };
    if !world.is_etcd(at) {
        for at in (0..bytes.len()).filter(|at| bytes[*at..].starts_with(value.as_bytes())) {
            file.write_all_at(b"D", at as u64 + 1).expect("written");
        }
        world.record_loss([FIRST_WRITE], "the drill has damaged the last file that had them");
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
    let mut erased = Vec::new();
    for at in chosen {
        let machine = &mut world.machines[*at];
        erased.extend(writes_in(&machine.disk()));
        machine.set_full(false);
        machine.sh("find data -mindepth 1 -delete");
    }
    world.record_loss(erased, "the drill has erased the last disk that had them");
}
