//! Runs the commands of README.md and of every page in `docs` as a reader would, and checks the links between the pages.
//!
//! Each page runs in an empty directory and a network namespace of its own. The word after ```` ```sh ```` says how a
//! code block runs:
//!
//! - No word: the commands must succeed. If a ```` ```text ```` block follows, their output must contain that block's
//!   lines. A word that contains a digit matches any other word with a digit, and `...` matches any text.
//! - `server`: the commands occupy a terminal of their own, and the next block runs when the server is ready.
//! - `background`: the commands occupy a terminal of their own, and the next block runs at once.
//! - `packaged`: the commands need systemd or several machines, so packaging/try-containers runs them.
//! - `lab`: the commands need a Kubernetes cluster, so a test in interop/lab/tests runs them.
//! - `elsewhere`: only the syntax is checked. The comment `<!-- Not run: REASON -->` must come before the block.
//!
//! The plain blocks before the first server share one terminal, and those after it share another. A variable that is
//! set in one terminal does not exist in the others. Code blocks inside HTML comments run as well, which is how a page
//! sets the scene without showing it. These hidden blocks can find the real etcd in `$MAINSTAY_PEERS/3.7`, and this
//! repository in `$REPOSITORY`.
//!
//! `MAINSTAY_PAGE=guides/backups.md` runs only the pages whose path ends like that.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use conformance::cluster::Cluster;
use conformance::{Harness, Member, Program, Stop, eventually, http};

/// How a code block runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    Through,
    Server,
    Background,
    Elsewhere,
}

#[derive(Debug, PartialEq, Eq)]
struct Fence {
    line: usize,
    way: Way,
    commands: String,
    /// The output that the document shows.
    shown: Option<String>,
}

impl Fence {
    fn has_own_terminal(&self) -> bool {
        matches!(self.way, Way::Server | Way::Background)
    }
}

/// The code blocks with shell commands, in order.
fn fences(text: &str) -> Result<Vec<Fence>, String> {
    let mut found: Vec<Fence> = Vec::new();
    let mut lines = text.lines().enumerate();
    // Whether we have seen only blank lines since the last shell block. If so, a `text` block here is its expected
    // output.
    let mut follows = false;
    while let Some((number, line)) = lines.next() {
        let Some(info) = line.trim_start().strip_prefix("```") else {
            follows &= line.trim().is_empty();
            continue;
        };
        let body: Vec<&str> = lines
            .by_ref()
            .map(|(_, line)| line)
            .take_while(|line| line.trim() != "```")
            .collect();
        let body = body.join("\n");
        let way = match info.trim() {
            "sh" => Way::Through,
            "sh server" => Way::Server,
            "sh background" => Way::Background,
            "sh elsewhere" | "sh packaged" | "sh lab" => Way::Elsewhere,
            info if info.starts_with("sh") || info.starts_with("bash") || info.starts_with("console") => {
                return Err(format!("line {}: no test knows how to run `{info}`", number + 1));
            }
            "text" if follows => {
                if let Some(fence) = found.last_mut() {
                    fence.shown = Some(body);
                }
                follows = false;
                continue;
            }
            _ => {
                follows = false;
                continue;
            }
        };
        follows = way == Way::Through;
        found.push(Fence {
            line: number + 1,
            way,
            commands: body,
            shown: None,
        });
    }
    Ok(found)
}

/// Combines a page's code blocks into one shell script, which writes each block's output to a separate file.
fn script(fences: &[Fence]) -> String {
    let mut text = String::from("set -euo pipefail\ntrap 'kill $(jobs -p) 2>/dev/null || true' EXIT\n");
    let first_server = fences
        .iter()
        .position(|fence| fence.has_own_terminal())
        .unwrap_or(fences.len());
    // Use a subshell to imitate a separate terminal, so that its variables aren't visible to later terminals.
    text.push_str("(\n:\n");
    for (number, fence) in fences.iter().enumerate() {
        let commands = &fence.commands;
        if number == first_server {
            text.push_str(")\n");
        }
        text.push_str(&match fence.way {
            Way::Through => format!("{{\n{commands}\n}} > out.{number} 2>&1 < /dev/null\n"),
            Way::Background => own_terminal(number, commands),
            Way::Server => format!(
                "{}until grep -qs 'ready to \\(serve\\|proxy\\) client requests\\|^Ctrl-C ends the cluster' out.{number}; do\n\
                 kill -0 $!; [ $SECONDS -lt 60 ]; sleep 0.05\ndone\n",
                own_terminal(number, commands)
            ),
            Way::Elsewhere => format!("never_called() {{\n{commands}\n}}\n"),
        });
    }
    if first_server == fences.len() {
        text.push_str(")\n");
    }
    text.push_str("exit 0\n");
    text
}

/// Returns a command that runs code block `number` in a clean environment, as if in a new terminal.
fn own_terminal(number: usize, commands: &str) -> String {
    // PostgreSQL refuses to run as root, which is the only user in the page's namespace, so it needs a nested one.
    let prefix = match commands.contains("mainstay dev --journal") {
        true => "TMPDIR=\"$HOME\" unshare --map-user=1000 --map-group=1000 ",
        false => "",
    };
    format!(
        "env -i PATH=\"$PATH\" HOME=\"$HOME\" MAINSTAY_PEERS=\"${{MAINSTAY_PEERS-}}\" \
         {prefix}bash -eu terminal.{number} > out.{number} 2>&1 < /dev/null &\n"
    )
}

/// Checks that `output` contains each line of `shown` (the output printed in the docs), in order. Any word containing a
/// digit matches any other such word, and `...` matches any text.
fn shows(output: &str, shown: &str) -> Result<(), String> {
    let mut rest = output.lines();
    for line in shown.lines().filter(|line| !line.trim().is_empty()) {
        if line.trim() == "..." {
            continue;
        }
        let wanted = normalize(line);
        let (start, end) = wanted.split_once("...").unwrap_or((&wanted, ""));
        let fits = |line: &str| {
            let line = normalize(line);
            line == wanted || (wanted.contains("...") && line.starts_with(start) && line.ends_with(end))
        };
        if !rest.any(fits) {
            return Err(format!("no line like {line:?}"));
        }
    }
    Ok(())
}

/// A line without the parts that differ from run to run: a word with a digit becomes `N`, and the borders of tables are
/// dropped.
fn normalize(line: &str) -> String {
    line.split(|c: char| c.is_whitespace() || "|+-,:{}[]()\"".contains(c))
        .filter(|word| !word.is_empty())
        .map(|word| {
            if word.contains(|c: char| c.is_ascii_digit()) {
                "N"
            } else {
                word
            }
        })
        .collect::<Vec<_>>()
        .join(" ")
}

/// A command that runs a script in its own network namespace, so that the ports in the documents are free. Empty if the
/// system does not permit that.
fn namespace_command() -> Vec<&'static str> {
    let words = vec![
        "unshare",
        "--map-root-user",
        "--net",
        "--ipc",
        "--pid",
        "--fork",
        "--kill-child",
        "--mount-proc",
        "sh",
        "-c",
        "ip link set lo up && exec \"$@\"",
        "sh",
    ];
    let works = Command::new(words[0])
        .args(&words[1..])
        .arg("true")
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status()
        .is_ok_and(|status| status.success());
    if works { words } else { Vec::new() }
}

fn run_document(harness: &Harness, path: &Path) {
    let name = path
        .file_stem()
        .map_or_else(String::new, |stem| stem.to_string_lossy().into_owned());
    let text = fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    let fences = fences(&text).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    if fences.is_empty() {
        return;
    }
    let member = Member::new(&format!("docs-{name}"));
    let bin = member.dir.join(".cargo/bin");
    fs::create_dir_all(&bin).expect("a folder");
    // Readers of these pages have installed nothing but `mainstay`.
    let names: &[&str] = match name.as_str() {
        "README" | "quick-start" => &["mainstay"],
        _ => &["mainstay", "etcd", "etcdctl", "etcdutl"],
    };
    for name in names {
        std::os::unix::fs::symlink(&harness.mainstay, bin.join(name)).expect("a link");
    }
    fs::write(member.dir.join("script"), script(&fences)).expect("a script");
    for (number, fence) in fences
        .iter()
        .enumerate()
        .filter(|(_, fence)| fence.has_own_terminal())
    {
        fs::write(member.dir.join(format!("terminal.{number}")), &fence.commands).expect("a script");
    }
    let mut words = namespace_command();
    assert!(
        !words.is_empty() || !text.contains("ip address add"),
        "{name} needs a network namespace: install iproute2, and permit `unshare --map-root-user --net`"
    );
    // Set a time limit, in case a code block that is expected to finish starts a server that runs forever.
    words.extend(["timeout", "120", "bash", "script"]);
    let search = std::env::var("PATH").unwrap_or_default();
    let output = Command::new(words[0])
        .args(&words[1..])
        .current_dir(&member.dir)
        .env("PATH", format!("{}:{search}", bin.display()))
        .env("HOME", &member.dir)
        .env("REPOSITORY", root())
        .output()
        .expect("bash runs");
    let said = |number: usize| {
        String::from_utf8_lossy(&fs::read(member.dir.join(format!("out.{number}"))).unwrap_or_default())
            .into_owned()
    };
    if !output.status.success() {
        let last = (0..fences.len())
            .rev()
            .find(|number| member.dir.join(format!("out.{number}")).exists())
            .unwrap_or_default();
        panic!(
            "{}:{}: {} {}\n{}\n{}",
            path.display(),
            fences[last].line,
            output.status,
            String::from_utf8_lossy(&output.stderr),
            fences[last].commands,
            said(last)
        );
    }
    for (number, fence) in fences.iter().enumerate() {
        if let Some(shown) = &fence.shown
            && let Err(error) = shows(&said(number), shown)
        {
            panic!("{}:{}: {error} in\n{}", path.display(), fence.line, said(number));
        }
    }
}

pub(crate) fn root() -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
    root.canonicalize().expect("the repository")
}

/// The files below `folder` whose names end in one of `endings`. The `target` and `node_modules` directories are
/// skipped.
pub(crate) fn files(folder: &Path, endings: &[&str]) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).expect("a folder") {
        let path = entry.expect("an entry").path();
        let name = path.file_name().expect("a name").to_string_lossy();
        if path.is_dir() && !["target", "node_modules"].contains(&&*name) {
            found.extend(files(&path, endings));
        } else if path.is_file() && endings.iter().any(|ending| name.ends_with(ending)) {
            found.push(path);
        }
    }
    found.sort();
    found
}

/// README.md and the pages of the site.
fn documents() -> Vec<PathBuf> {
    let mut found = vec![root().join("README.md")];
    found.extend(files(&root().join("docs"), &[".md"]));
    found
}

pub(crate) fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

#[test]
#[ignore = "needs a network namespace and the tools of the docs: run `cargo xtask interop`"]
fn commands_in_the_documents_succeed() {
    let harness = Harness::find();
    let mut selected = documents();
    selected.retain(|path| path.ends_with(std::env::var("MAINSTAY_PAGE").unwrap_or_default()));
    assert!(!selected.is_empty(), "MAINSTAY_PAGE matches no page");
    for document in selected {
        eprintln!("{}", document.display());
        run_document(&harness, &document);
    }
}

/// Extracts the metric names from the alert rules. The `_bucket` suffix of histograms is removed.
fn alert_metrics(rules: &str) -> BTreeSet<&str> {
    let is_name = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let words = rules.split(|c| !is_name(c));
    let prefixes = ["etcd_", "grpc_server_", "mainstay_doctor_", "process_"];
    words
        .filter(|word| prefixes.iter().any(|prefix| word.starts_with(prefix)))
        .map(|word| word.trim_end_matches("_bucket"))
        .collect()
}

#[test]
fn alerts_use_metrics_that_a_member_has() {
    let harness = Harness::find();
    let rules = read(&root().join("deploy/helm/mainstay/files/alerts.yaml"));
    let metrics = alert_metrics(&rules);
    assert!(metrics.len() > 10, "{metrics:?}");
    // Some metrics exist only after a message to another member has succeeded or failed.
    let mut cluster = Cluster::start(&harness, "alerts", &[Program::Mainstay("3.7"); 2], &[]);
    let port = cluster
        .endpoint(0)
        .rsplit_once(':')
        .and_then(|(_, port)| port.parse().ok());
    let page = || {
        http(
            port.expect("a port"),
            "GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n",
        )
        .ok()
    };
    let has = |page: &str, metric: &str| page.contains(&format!("# TYPE {metric} "));
    eventually("a round trip is measured", || {
        has(&page()?, "etcd_network_peer_round_trip_time_seconds").then_some(())
    });
    cluster.stop(1, Stop::Kill);
    for metric in metrics {
        eventually(metric, || has(&page()?, metric).then_some(()));
    }
}

/// The lines of a page that are outside code blocks.
fn prose(text: &str) -> impl Iterator<Item = &str> {
    let mut in_block = false;
    text.lines().filter(move |line| {
        let is_fence = line.trim_start().starts_with("```");
        in_block ^= is_fence;
        !in_block && !is_fence
    })
}

/// The anchor that both mdBook and GitHub give to a heading.
fn anchor(heading: &str) -> String {
    let kept = |c: &char| c.is_alphanumeric() || "-_ ".contains(*c);
    let text: String = heading.trim().chars().filter(kept).collect();
    text.to_lowercase().replace(' ', "-")
}

/// Resolves a relative link, with or without an anchor, and returns the file or says what is wrong.
fn follow(from: &Path, link: &str) -> Result<PathBuf, &'static str> {
    let (file, wanted) = link.split_once('#').unwrap_or((link, ""));
    let target = match file {
        "" => from.to_path_buf(),
        _ => from.with_file_name(file),
    };
    let target = target.canonicalize().map_err(|_| "does not exist")?;
    let has_heading = || {
        let text = read(&target);
        let mut headings = prose(&text).filter_map(|line| line.strip_prefix('#'));
        headings.any(|heading| anchor(heading.trim_start_matches('#')) == wanted)
    };
    match wanted.is_empty() || has_heading() {
        true => Ok(target),
        false => Err("names no heading"),
    }
}

#[test]
fn links_lead_to_pages_and_headings() {
    let (site, mut count, mut wrong) = (root().join("docs"), 0, Vec::new());
    let others = [
        "ARCHITECTURE.md",
        "CONTRIBUTING.md",
        "SECURITY.md",
        "CHANGELOG.md",
    ];
    for document in documents()
        .into_iter()
        .chain(others.map(|name| root().join(name)))
    {
        let text = read(&document);
        let links = prose(&text).flat_map(|line| line.split("](").skip(1));
        for link in links.filter_map(|rest| rest.split(')').next()) {
            count += 1;
            let problem = match follow(&document, link) {
                _ if link.contains("://") => continue,
                Ok(target) if document.starts_with(&site) && !target.starts_with(&site) => "leaves the site",
                Ok(_) => continue,
                Err(problem) => problem,
            };
            wrong.push(format!("{}: {link} {problem}", document.display()));
        }
    }
    assert!(count >= 200, "the scan has found only {count} links");
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Error messages, comments and the runbook links of alerts refer to pages by path, so check that those pages exist.
#[test]
fn pages_that_the_sources_name_exist() {
    let mut sources = files(&root().join("packaging"), &[""]);
    for folder in ["crates", "xtask", "examples", "docs", "deploy"] {
        sources.extend(files(
            &root().join(folder),
            &[".rs", ".js", ".go", ".py", ".toml", ".yaml"],
        ));
    }
    let (mut count, mut wrong) = (0, Vec::new());
    for source in sources {
        let text = read(&source);
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && !"/-_.#".contains(c));
        for link in words.filter(|word| word.starts_with("docs/") && word.contains(".md")) {
            count += 1;
            if let Err(problem) = follow(&root().join("README.md"), link.trim_end_matches('.')) {
                wrong.push(format!("{}: {link} {problem}", source.display()));
            }
        }
    }
    assert!(count >= 20, "the scan has found only {count} links");
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// mdBook silently leaves out a page that the table of contents does not list.
#[test]
fn every_page_is_in_the_table_of_contents() {
    let site = root().join("docs");
    let contents = read(&site.join("SUMMARY.md"));
    for page in files(&site, &[".md"]) {
        let name = page.strip_prefix(&site).expect("it is in the site").display();
        assert!(
            page.ends_with("SUMMARY.md") || contents.contains(&format!("]({name})")),
            "docs/SUMMARY.md does not list {name}"
        );
    }
}

#[test]
fn blocks_that_no_test_runs_give_a_reason() {
    for document in documents() {
        let text = read(&document);
        let lines: Vec<&str> = text
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty())
            .collect();
        for pair in lines.windows(2).filter(|pair| pair[1] == "```sh elsewhere") {
            assert!(
                pair[0].starts_with("<!-- Not run: "),
                "{}: the block after {:?} needs a `<!-- Not run: REASON -->`",
                document.display(),
                pair[0]
            );
        }
    }
}

/// Returns the page with a fresh copy of the file in each code block that follows a `<!-- File: PATH -->`.
fn with_current_files(page: &str) -> String {
    let (mut text, mut lines) = (String::new(), page.split_inclusive('\n'));
    let mut file = None;
    while let Some(line) = lines.next() {
        text.push_str(line);
        if let Some(path) = line.strip_prefix("<!-- File: ") {
            file = Some(root().join(path.trim_end().trim_end_matches(" -->")));
        } else if let Some(path) = file.take_if(|_| line.starts_with("```")) {
            text.push_str(&read(&path));
            text.extend(lines.find(|line| line.starts_with("```")));
        }
    }
    text
}

/// The pages contain copies of the example files, which can go stale. We don't use mdBook's includes instead, because
/// people who read the plain Markdown wouldn't see the included text.
#[test]
fn copies_of_the_examples_are_up_to_date() {
    for document in documents() {
        let text = read(&document);
        let current = with_current_files(&text);
        if text != current && std::env::var_os("MAINSTAY_WRITE_DOCS").is_some() {
            fs::write(&document, &current).expect("the page is writable");
        }
        assert!(
            read(&document) == current,
            "{} is out of date. Run MAINSTAY_WRITE_DOCS=1 cargo test copies_of_the_examples",
            document.display()
        );
    }
}

/// etcdctl refuses `--endpoints` if `ETCDCTL_ENDPOINTS` is set. The documents therefore use only the variable.
#[test]
fn etcdctl_gets_its_endpoints_from_the_variable() {
    for document in documents() {
        for fence in fences(&read(&document)).expect("it is valid") {
            let commands = fence.commands.replace("\\\n", " ");
            let wrong = commands
                .lines()
                .find(|line| line.contains("ctl ") && line.contains("--endpoints"));
            assert_eq!(wrong, None, "{}:{}", document.display(), fence.line);
        }
    }
}

#[test]
fn code_blocks_are_parsed() {
    let text = "a\n```sh\none\ntwo\n```\n\n```text\n3\n```\n```text\nnot\n```\n```sh server\nserve\n```\nb\n```text\nnot\n```\n";
    let found = fences(text).expect("it is valid");
    assert_eq!(
        found,
        [
            Fence {
                line: 2,
                way: Way::Through,
                commands: "one\ntwo".into(),
                shown: Some("3".into()),
            },
            Fence {
                line: 13,
                way: Way::Server,
                commands: "serve".into(),
                shown: None,
            },
        ]
    );
    assert!(fences("```bash\nx\n```\n").is_err());
}

#[test]
fn output_is_matched_loosely() {
    assert_eq!(
        shows("OK\nlease 7fa granted (3 s)\n", "lease 694d granted (60 s)"),
        Ok(())
    );
    assert_eq!(shows("| x1 | a |\n", "| 0 |   a   |"), Ok(()));
    assert_eq!(shows("x is a long story\n", "x is ... story"), Ok(()));
    assert!(shows("a\nb\n", "b\na").is_err());
    assert!(shows("OK\n", "FAIL").is_err());
}
