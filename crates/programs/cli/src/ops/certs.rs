//! `mainstay certs`: its command line and its output. The `certs` crate does the work.

use std::path::PathBuf;

use certs::{
    Change, Directory, Entry, Kind, MEMBER_COMMON_NAME, Problem, Renewal, Request, parse_named_hosts,
};
use clap::builder::styling::{AnsiColor, Styles};
use clap::{Arg, ArgAction, ArgGroup, ArgMatches, Command, value_parser};
use installation::quote_path;
use serde_json::{Value, json};

use crate::{EXIT_ERROR, Failure, table};

const EXAMPLES: &str =
    "  mainstay certs create --member m1=10.0.0.1 --member m2=10.0.0.2 --member m3=10.0.0.3
  mainstay certs add --member m4=10.0.0.4,m4.example.com --client app
  mainstay certs list
  mainstay certs renew";

/// Where the documentation keeps a member's certificates on its machine.
const MEMBER_FOLDER: &str = "/etc/etcd";

/// The command's definition.
pub(crate) fn command() -> Command {
    let repeatable = |name: &'static str, value, help| {
        Arg::new(name)
            .long(name)
            .value_name(value)
            .help(help)
            .action(ArgAction::Append)
    };
    let member = repeatable(
        "member",
        "NAME=HOSTS",
        "A member and its IP addresses or host names, such as m1=10.0.0.1,m1.example.com. Repeat the flag for each \
         member. Without hosts, the name is the host name. localhost is always included",
    );
    let client = repeatable(
        "client",
        "NAMES",
        "Clients, separated by commas. Each name is also the client's RBAC user",
    )
    .value_delimiter(',');
    let anonymous = repeatable(
        "anonymous-client",
        "NAMES",
        "Clients whose certificates name no user, which the JSON API and the gRPC proxy need when RBAC is on",
    )
    .value_delimiter(',');
    let days = Arg::new("days")
        .long("days")
        .value_name("DAYS")
        .value_parser(value_parser!(u16).range(1..=36500));
    let first_days = days
        .clone()
        .default_value("365")
        .help("Lifetime of the member and client certificates");
    let styles = Styles::styled();
    let heading = styles.get_header();
    Command::new("certs")
        .about("Creates and renews the TLS certificates of members and clients")
        .after_help(format!("{heading}Examples:{heading:#}\n{EXAMPLES}"))
        .subcommand_required(true)
        .max_term_width(100)
        .args([
            Arg::new("dir")
                .long("dir")
                .value_name("PATH")
                .help("Directory of the CA and its certificates")
                .default_value("certs")
                .value_parser(value_parser!(PathBuf))
                .global(true),
            Arg::new("write-out")
                .short('w')
                .long("write-out")
                .value_name("FORMAT")
                .help("Output format")
                .default_value("simple")
                .value_parser(["simple", "json"])
                .global(true),
        ])
        .subcommands([
            Command::new("create")
                .about("Creates a CA with member and client certificates. Existing files are kept")
                .args([
                    member.clone().required(true),
                    client.clone().default_value("root"),
                    anonymous.clone(),
                    first_days.clone(),
                ]),
            Command::new("add")
                .about("Issues certificates for more members or clients from the existing CA")
                .args([member, client, anonymous, first_days])
                .group(
                    ArgGroup::new("holders")
                        .args(["member", "client", "anonymous-client"])
                        .multiple(true)
                        .required(true),
                ),
            Command::new("list").about("Shows the certificates and when they expire"),
            Command::new("renew")
                .about("Renews all member and client certificates, or the named ones. Their keys stay the same")
                .args([
                    Arg::new("names")
                        .value_name("NAME[=HOSTS]")
                        .help("A member or client to renew. HOSTS replace the addresses of a member")
                        .action(ArgAction::Append),
                    Arg::new("ca")
                        .long("ca")
                        .help("Renew the CA's certificate too. The old and the new one trust the same certificates")
                        .action(ArgAction::SetTrue),
                    days.help("New lifetime. By default, each certificate gets the lifetime that it had before"),
                ]),
        ])
}

/// Runs the command. `args` are the words after `certs`.
pub(crate) fn run(args: &[String]) -> Result<(), Failure> {
    let help = ["--help".to_owned()];
    let args = if args.is_empty() { &help } else { args };
    let matches = command()
        .bin_name("mainstay certs")
        .no_binary_name(true)
        .try_get_matches_from(args)?;
    let (name, options) = matches.subcommand().expect("a subcommand is required");
    let path: &PathBuf = options.get_one("dir").expect("it has a default");
    let now = backup::now();
    let directory = Directory::new(path, now)?;
    let days = || *options.get_one("days").expect("it has a default");
    let entries = match name {
        "create" => directory.create(&requests(options)?, days())?,
        "add" => directory.add(&requests(options)?, days())?,
        "renew" => directory.renew(&Renewal {
            names: parse_named_hosts(values(options, "names")),
            days: options.get_one("days").copied(),
            authority: options.get_flag("ca"),
        })?,
        _ => directory.list()?,
    };
    if values(options, "write-out").eq(["json"]) {
        let certificates: Vec<Value> = entries.iter().map(|entry| to_json(entry, now)).collect();
        say!(
            "{}",
            json!({"directory": directory.path().to_string_lossy(), "certificates": certificates})
        );
    } else {
        say!("Certificates in {}:\n", directory.path().display());
        print_table(&entries, now);
        match name {
            "create" | "add" => print_settings(&entries),
            "renew" => print_renewal_steps(&entries),
            _ => {}
        }
    }
    if let [authority, others @ ..] = &entries[..]
        && others.iter().any(|entry| entry.expiry > authority.expiry)
    {
        note!(
            "\nwarning: the CA expires before some of these certificates, and they will stop working with it. Renew it \
             in time with 'mainstay certs renew --ca'."
        );
    }
    Ok(())
}

fn values<'a>(options: &'a ArgMatches, flag: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    options
        .get_many::<String>(flag)
        .into_iter()
        .flatten()
        .map(String::as_str)
}

fn requests(options: &ArgMatches) -> Result<Vec<Request>, certs::Error> {
    let members = parse_named_hosts(values(options, "member"));
    let members = members.iter().map(|(name, hosts)| Request::member(name, hosts));
    members
        .chain(values(options, "client").map(Request::client))
        .chain(values(options, "anonymous-client").map(Request::anonymous_client))
        .collect()
}

fn days_left(expiry: i64, now: i64) -> i64 {
    (expiry - now).div_euclid(24 * 3600)
}

fn status(entry: &Entry) -> &'static str {
    match entry.problem {
        None => "ok",
        Some(Problem::Damaged) => "damaged",
        Some(Problem::OtherAuthority) => "from-another-ca",
        Some(Problem::WrongKey) => "wrong-key",
        Some(Problem::Expired) => "expired",
        Some(Problem::Expiring) => "expires-soon",
        Some(Problem::ExposedKey) => "world-readable-key",
        Some(Problem::NoKey) => "key-not-here",
    }
}

fn change(entry: &Entry) -> Option<&'static str> {
    match entry.change {
        Change::Kept => None,
        Change::Created => Some("created"),
        Change::Renewed => Some("renewed"),
    }
}

fn to_json(entry: &Entry, now: i64) -> Value {
    json!({
        "name": entry.name,
        "kind": entry.kind.label(),
        "common_name": entry.common_name,
        "hosts": entry.hosts,
        "serial": entry.serial,
        "expires": entry.expiry.map(backup::format_time),
        "days_left": entry.expiry.map(|expiry| days_left(expiry, now)),
        "status": status(entry),
        "change": change(entry),
        "cert_file": entry.certificate.to_string_lossy(),
        "key_file": entry.key.to_string_lossy(),
    })
}

fn print_table(entries: &[Entry], now: i64) {
    let row = |entry: &Entry| {
        let expiry = entry.expiry.map(backup::format_time).unwrap_or_default();
        vec![
            entry.name.clone(),
            entry.kind.label().to_owned(),
            match (change(entry), entry.problem) {
                (Some(change), None) => change.to_owned(),
                (Some(change), Some(_)) => format!("{change}, {}", status(entry)),
                (None, _) => status(entry).to_owned(),
            },
            expiry.split('T').next().unwrap_or_default().to_owned(),
            entry
                .expiry
                .map(|expiry| days_left(expiry, now).to_string())
                .unwrap_or_default(),
            entry.hosts.join(","),
        ]
    };
    let head = ["name", "kind", "status", "expires", "days left", "hosts"];
    let table = table::aligned(&head, entries.iter().map(row).collect());
    // The leading `None` is for the table's heading.
    let problems = std::iter::once(None).chain(entries.iter().map(|entry| entry.problem));
    for (line, problem) in table.lines().zip(problems) {
        let style = match problem {
            None | Some(Problem::NoKey) => Default::default(),
            Some(Problem::Expiring | Problem::ExposedKey) => AnsiColor::Yellow.on_default(),
            Some(_) => AnsiColor::Red.on_default(),
        };
        say!("{}", crate::terminal::paint(style, line));
    }
}

fn print_settings(entries: &[Entry]) {
    if entries.iter().any(|entry| entry.kind == Kind::Member) {
        say!(
            "\nCopy the files in each member's folder to {MEMBER_FOLDER} on its machine, and let the member's user read \
             them.\nGive every member https:// URLs and these settings, for example in /etc/default/etcd:\n"
        );
        for port in ["ETCD", "ETCD_PEER"] {
            say!("  {port}_CERT_FILE={MEMBER_FOLDER}/member.crt");
            say!("  {port}_KEY_FILE={MEMBER_FOLDER}/member.key");
            say!("  {port}_TRUSTED_CA_FILE={MEMBER_FOLDER}/ca.crt");
            say!("  {port}_CLIENT_CERT_AUTH=true");
        }
        say!("  ETCD_PEER_CERT_ALLOWED_CN={MEMBER_COMMON_NAME}");
    }
    let clients = entries
        .iter()
        .filter(|entry| matches!(entry.kind, Kind::Client | Kind::AnonymousClient));
    for entry in clients {
        say!("\nTo connect as the client {}:\n", entry.name);
        say!(
            "  export ETCDCTL_CACERT={}",
            quote_path(&entry.certificate.with_file_name("ca.crt"))
        );
        say!("  export ETCDCTL_CERT={}", quote_path(&entry.certificate));
        say!("  export ETCDCTL_KEY={}", quote_path(&entry.key));
    }
    if let Some(authority) = entries.first().filter(|entry| entry.change == Change::Created) {
        say!(
            "\nBack up {}, and keep it off the members.\nYou need it to renew, and anyone who has it can issue \
             certificates for this cluster.",
            authority.key.display()
        );
    }
}

fn print_renewal_steps(entries: &[Entry]) {
    say!(
        "\nCopy each renewed member.crt and client.crt to where it is used. The keys haven't changed.\nMembers load the \
         new certificates without a restart."
    );
    if entries
        .first()
        .is_some_and(|authority| authority.change != Change::Kept)
    {
        say!(
            "\nBefore the old ca.crt expires, copy the new one to all members and clients, in any order.\nMembers that \
             run etcd need a restart to load it."
        );
    }
}

impl From<certs::Error> for Failure {
    fn from(error: certs::Error) -> Failure {
        Failure::new(EXIT_ERROR, error.to_string())
    }
}
