//! Takes a member with the default data directory into `--auto-cluster` and out again, by following the errors.

use std::fs::{self, File};
use std::process::{Child, Command};

use conformance::{Harness, Member, eventually};

use crate::command_line::Shell;

/// A server that has only the given flags.
struct Bare(Child);

impl Drop for Bare {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

#[test]
fn a_member_keeps_its_data_when_it_enters_and_leaves_the_mode() {
    let (harness, member) = (Harness::find(), Member::new("mode-change"));
    let (shell, log) = (Shell::new(&harness, &member), member.dir.join("bare.log"));
    let (client, peer) = (member.endpoint(), member.peer());
    // Returns the running server, or the flags that its refusal ends with.
    let start = |flags: &str| {
        let mut command = Command::new(&harness.mainstay);
        command
            .arg(format!("--listen-client-urls={client}"))
            .args(flags.split_whitespace());
        command
            .current_dir(&member.dir)
            .stderr(File::create(&log).expect("a file"));
        let mut server = Bare(command.spawn().expect("it runs"));
        let has_ended = eventually("the server is ready or has ended", || {
            let has_ended = server.0.try_wait().expect("a status").is_some();
            (has_ended || member.healthy()).then_some(has_ended)
        });
        let text = fs::read_to_string(&log).expect("a log");
        let advice = text
            .rsplit(" add ")
            .next()
            .unwrap_or_default()
            .trim_end_matches(['"', '}', '\n']);
        if has_ended {
            Err(advice.to_owned())
        } else {
            Ok(server)
        }
    };
    let server = start(&format!(
        "--advertise-client-urls={client} --listen-peer-urls={peer} --initial-advertise-peer-urls={peer} \
         --initial-cluster=default={peer}"
    ));
    shell.put("k=kept");
    drop(server);
    for flags in [&format!("--name=m --auto-cluster=m={peer}"), "--name=m"] {
        let advice = start(flags).err().expect("a refusal");
        let _server = start(&format!("{flags} {advice}")).expect("the advice works");
        assert_eq!(shell.pairs("k"), "k=kept");
    }
}
