//! The steps in which another cluster, or a new member, appears beside ours.

use crate::operator;
use crate::world::World;

/// A staging cluster on `y1` is restored from its own snapshot. Its settings, with the name of member `original` and the
/// backup target, were copied from ours.
pub fn copy_settings(world: &mut World, original: usize) {
    let at = world.find("y1").expect("the story has that machine");
    world.machines[at].kill();
    world.machines[at].copied_name = Some(world.machines[original].host());
    world.start(at);
    world.wait(3);
    if world.run(at, "etcdctl snapshot save staging.db").0 {
        world.machines[at].kill();
        world.erase(&[at]);
        world.machines[at].has_copied_target = true;
        operator::restore_copy(world, at, "mainstay recover --snapshot=staging.db");
    }
}

/// Adds a member to the list. If it `has_leftovers`, somebody has tried out a cluster of one on its machine before.
pub fn grow_list(world: &mut World, has_leftovers: bool) {
    let name = world.story.newcomer();
    if world.voters.contains(&name) {
        return;
    }
    let at = world.find(&name).expect("the story has that machine");
    if has_leftovers {
        world.machines[at].is_stranger = true;
        world.start(at);
        world.wait(3);
        world.machines[at].kill();
    }
    let before = world.voters.clone();
    world.voters.push(name);
    for other in world.all() {
        if other == at || world.machines[other].list == before {
            world.machines[other].list = world.voters.clone();
            world.publish_list(other);
        }
    }
    world.machines[at].is_stranger = false;
    world.start(at);
}
