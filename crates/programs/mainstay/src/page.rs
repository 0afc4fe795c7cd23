//! Generates docs/reference/commands.md from the help texts, and checks that the file is up to date.

use std::path::Path;

use clap::{Arg, Command};

const HEAD: &str = "\
# Commands

Mainstay is a single binary with four names. Called `etcd`, `etcdctl` or `etcdutl`, usually through a link, it acts as
that program, so your scripts keep working. Called `mainstay`, it has the commands on this page. They include all of
etcdctl's, with a few improvements that [The command line](../guides/command-line.md) describes.

The server's flags have [their own page](flags.md). This page is generated from the source code.
";

const TABLE: &str = "| Flag | Default | Description |\n|---|---|---|\n";

/// Escapes text so that Markdown doesn't take it for HTML, emphasis or the end of a table cell.
fn escape(text: &str) -> String {
    text.replace('<', "&lt;").replace('|', "\\|").replace('*', "\\*")
}

fn row(flag: &Arg) -> Option<String> {
    let short = flag
        .get_short()
        .map(|letter| format!("`-{letter}`, "))
        .unwrap_or_default();
    let default = match flag.get_default_values().first().and_then(|value| value.to_str()) {
        None | Some("" | "0" | "false") => String::new(),
        Some(value) => format!("`{value}`"),
    };
    let help = escape(&flag.get_help().filter(|_| !flag.is_hide_set())?.to_string());
    Some(format!(
        "| {short}`--{}` | {default} | {help} |\n",
        flag.get_long()?
    ))
}

fn describe(command: &Command, path: &str, out: &mut String) {
    let is_ctl = path == "mainstay ctl";
    if is_ctl || !command.has_subcommands() || command.get_arguments().next().is_some() {
        let about = escape(&command.get_about().map(ToString::to_string).unwrap_or_default());
        let usage = command.clone().bin_name(path).render_usage().to_string();
        let usage = match command.get_name() {
            "gateway" | "grpc-proxy" => format!("{path} start [OPTIONS]"),
            _ => usage.trim_start_matches("Usage: ").trim_end().to_owned(),
        };
        *out += &format!("\n### {path}\n\n{about}.\n\n```text\n{usage}\n```\n");
        if is_ctl {
            return;
        }
        let rows: String = command.get_arguments().filter_map(row).collect();
        if !rows.is_empty() && command.get_name() != "server" {
            if command.has_subcommands() {
                *out += &format!("\nAll `{path}` commands accept these flags:\n");
            }
            *out += &format!("\n{TABLE}{rows}");
        }
    }
    for inner in command.get_subcommands() {
        describe(inner, &format!("{path} {}", inner.get_name()), out);
    }
}

#[test]
fn the_page_of_commands_is_up_to_date() {
    let mut page = HEAD.to_owned();
    let parts = super::parts();
    let client = cli::client_commands();
    let rows: String = client.get_arguments().filter_map(row).collect();
    page += &format!(
        "\n## Options for connecting\n\nEvery command that talks to a cluster accepts these flags:\n\n{TABLE}{rows}"
    );
    for (task, commands) in super::TASKS {
        page += &format!("\n## {task}\n");
        for (name, _) in *commands {
            let of_client = client
                .find_subcommand(name)
                .filter(|_| !["completion", "version"].contains(name));
            let command = of_client
                .or(parts.find_subcommand(name))
                .expect("the help lists only commands");
            describe(command, &format!("mainstay {name}"), &mut page);
        }
    }
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../docs/reference/commands.md");
    if std::env::var_os("MAINSTAY_WRITE_DOCS").is_some() {
        std::fs::write(&path, &page).expect("the page is writable");
    }
    assert!(
        std::fs::read_to_string(&path).unwrap_or_default() == page,
        "docs/reference/commands.md is out of date. Run MAINSTAY_WRITE_DOCS=1 cargo test the_page_of_commands"
    );
}
