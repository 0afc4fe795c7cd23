//! The `top` command, a terminal version of the console's Traffic and Space pages. It uses the console's API, so it
//! works even without a leader.

use std::time::Duration;

use client::{Config, Identity, page};
use serde_json::{Value, json};

use crate::context::print::Format;
use crate::context::{Context, within};
use crate::flags::{Command, Kind, command, flag, text_flag};
use crate::screen::{Stream, one_line, trusted};
use crate::{EXIT_ERROR, Failure, json, table, text};

pub(crate) const TOP: Command = command(
    &["top"],
    "[options] [prefixes|clients|slow|watchers|space|limits]",
    "Shows which key prefixes and clients put the most load on the cluster",
)
.flags(&[
    flag(
        "window",
        Kind::Text,
        "10s",
        "Period over which rates are averaged: 10s, 1m, 1h or 1d",
    ),
    text_flag(
        "sort",
        "Column to sort by: writes, reads, bytes_in, bytes_out or errors. For 'top space': keys, bytes, \
         old_bytes, growth_hour or growth_day",
    ),
    flag(
        "by",
        Kind::Text,
        "prefix",
        "How 'top space' groups keys: by prefix, or by Kubernetes kind or namespace",
    ),
    flag(
        "limit",
        Kind::Int,
        "20",
        "Maximum number of rows to show, or 0 for all",
    ),
    flag(
        "interval",
        Kind::Duration,
        "0s",
        "Refresh the output at this interval until Ctrl-C",
    ),
]);

/// The pause between two requests while the member counts its keys.
const COUNT_PAUSE: Duration = Duration::from_millis(500);

/// A table column: its title, the JSON pointer to its value within a row, and a function that formats the value.
type Column = (&'static str, &'static str, fn(&Value) -> String);

const CLIENT: Column = ("CLIENT", "/client/label", plain);
const AGENT: Column = ("AGENT", "/client/agent", plain);
const MEMBER: Column = ("MEMBER", "/member", plain);
const RANGE: Column = ("RANGE", "/range", plain);
const RATES: &[Column] = &[
    ("WRITES/S", "/rate/writes", decimal),
    ("READS/S", "/rate/reads", decimal),
    ("IN/S", "/rate/bytes_in", bytes),
    ("OUT/S", "/rate/bytes_out", bytes),
    ("ERRORS/S", "/rate/errors", decimal),
];

fn columns(view: &str) -> Option<Vec<Column>> {
    let parts: &[&[Column]] = match view {
        "prefixes" => &[
            &[("PREFIX", "/name", plain)],
            RATES,
            &[("TOP CLIENT", "/client/label", plain)],
        ],
        "clients" => &[&[CLIENT, AGENT], RATES, &[("TOP PREFIX", "/name", plain)]],
        "slow" => &[
            &[("AGO", "/ago", plain), ("COUNT", "/count", plain), MEMBER, CLIENT],
            &[("METHOD", "/method", plain), RANGE, ("IN", "/bytes_in", bytes)],
            &[
                ("OUT", "/bytes_out", bytes),
                ("STAGES", "/stages", stages),
                ("ERROR", "/error", plain),
            ],
        ],
        "watchers" => &[
            &[RANGE, CLIENT, AGENT, MEMBER, ("WATCHERS", "/count", plain)],
            &[("REVISIONS BEHIND", "/behind", plain)],
        ],
        "space" => &[&[
            ("NAME", "/name", plain),
            ("KEYS", "/keys", plain),
            ("LIVE", "/bytes", bytes),
            ("OLD", "/old_bytes", bytes),
            ("GROWTH 1H", "/growth_hour", bytes),
            ("GROWTH 1D", "/growth_day", bytes),
            ("LAST WRITER", "/last_write/by", plain),
        ]],
        "limits" => &[&[
            ("PREFIX", "/prefix", plain),
            ("MODE", "/mode", plain),
            ("USED", "/used", percent),
            ("KEYS", "/keys", plain),
            ("OF", "/keys_max", plain),
            ("SIZE", "/bytes", bytes),
            ("OF", "/bytes_max", optional_bytes),
            ("REFUSED", "/refusals", plain),
            ("AGO", "/refused_seconds_ago", seconds),
            ("LAST CLIENT", "/refused_client", plain),
        ]],
        _ => return None,
    };
    Some(parts.concat())
}

pub(crate) async fn top(context: &Context) -> Result<(), Failure> {
    if ![Format::Simple, Format::Table, Format::Json].contains(&context.printer.format) {
        return Err(context.printer.unsupported());
    }
    let view = context.args().first().map_or("prefixes", String::as_str);
    let columns = columns(view).filter(|_| context.args().len() <= 1);
    let columns = columns.ok_or_else(|| {
        Failure::bad_args("top shows one of prefixes, clients, slow, watchers, space and limits")
    })?;
    let mut session = Session::open(context).await?;
    let shown = show(&mut session, view, &columns).await;
    if !session.cookie.is_empty() {
        // Errors don't matter, because the session will expire anyway.
        let _ = session.call("sign-out", &json!({})).await;
    }
    shown
}

async fn show(session: &mut Session<'_>, view: &str, columns: &[Column]) -> Result<(), Failure> {
    let context = session.context;
    let parsed = &context.parsed;
    let sort = parsed.given("sort").then(|| parsed.text("sort"));
    let (name, request) = match view {
        "limits" => ("limits", json!({})),
        "space" => ("space", json!({"by": parsed.text("by"), "sort": sort})),
        _ => (
            "traffic",
            json!({"view": view, "window": parsed.text("window"), "sort": sort}),
        ),
    };
    let interval = parsed.duration("interval");
    let mut has_waited = false;
    // Accept a key count that the member started after our first request, even if it is marked as outdated. While the
    // store keeps growing, every count is marked as outdated, so we would otherwise wait forever.
    let mut first_ms = None;
    let mut is_outdated = |response: &Value| {
        let first_ms = *first_ms.get_or_insert(response["at"].as_u64());
        response["outdated"] == true && response["counted_at"].as_u64() < first_ms
    };
    loop {
        let response = session.call(name, &request).await?;
        if view == "space" && (response["counted_at"].is_null() || is_outdated(&response)) {
            if !std::mem::replace(&mut has_waited, true) {
                note!("The member counts its keys ...");
            }
            tokio::time::sleep(COUNT_PAUSE).await;
            continue;
        }
        if context.printer.format == Format::Json {
            say!("{}", json::line(&response));
        } else {
            if !interval.is_zero() && Stream::Out.is_terminal() {
                say!("{}", trusted("\x1b[H\x1b[2J"));
            }
            print(context, &response, columns);
        }
        if interval.is_zero() {
            return Ok(());
        }
        tokio::time::sleep(interval).await;
    }
}

/// The console of one member.
struct Session<'a> {
    context: &'a Context,
    config: Config,
    cookie: String,
}

impl Session<'_> {
    /// Signs in at the first endpoint that has a console.
    async fn open(context: &Context) -> Result<Session<'_>, Failure> {
        let mut failures = Vec::new();
        for endpoint in context.endpoints() {
            let config = context.config(vec![endpoint.clone()]);
            let cookie = String::new();
            let mut session = Session {
                context,
                config,
                cookie,
            };
            match (session.call("session", &json!({})).await, &context.identity) {
                (Err(failure), _) => failures.push((endpoint, failure)),
                (Ok(_), Some(Identity::User(user, password))) => {
                    session
                        .call("sign-in", &json!({"user": user, "password": password}))
                        .await?;
                    return Ok(session);
                }
                (Ok(state), _) if state["signed_in"] == true => return Ok(session),
                (Ok(_), _) => {
                    return Err(Failure::new(
                        EXIT_ERROR,
                        "authentication is on: give --user or a client certificate",
                    ));
                }
            }
        }
        if failures.len() <= 1 {
            return Err(failures
                .pop()
                .map_or(Failure::bad_args("--endpoints is empty"), |(_, only)| only));
        }
        let tip = failures
            .iter()
            .map(|(_, failure)| &failure.tip)
            .find(|tip| !tip.is_empty());
        let mut text = "no endpoint has answered:".to_owned();
        let tip = tip.cloned().unwrap_or_default();
        for (endpoint, failure) in failures {
            let host = endpoint.rsplit('@').next().unwrap_or_default();
            text += &format!("\n  {host}: {}", failure.text);
        }
        Err(Failure::new(EXIT_ERROR, text).with_tip(tip))
    }

    async fn call(&mut self, name: &str, request: &Value) -> Result<Value, Failure> {
        let path = format!("/console/api/{name}");
        let body = request.to_string();
        let headers = [
            ("Content-Type", "application/json"),
            ("X-Mainstay-Console", "1"),
            ("Cookie", &self.cookie),
        ];
        let posted = async { Ok(page::post(&self.config, &path, &headers, &body).await?) };
        let page = within(self.context.timeout(), posted).await?;
        let Ok(response) = serde_json::from_str::<Value>(&page.body) else {
            let endpoint = self.config.endpoints.concat();
            let text = format!(
                "{endpoint} has no console: top needs a member that runs Mainstay without --console=off, and either TLS or the JSON gateway"
            );
            return Err(Failure::new(EXIT_ERROR, text));
        };
        if !page.is_ok() {
            let error = &response["error"];
            let text = format!("{} {}", plain(&error["message"]), plain(&error["detail"]));
            // Strip the line and column from a JSON parsing error. They refer to the request that we built, and mean
            // nothing to a user who only typed flags.
            let text = text.split(" at line ").next().unwrap_or_default();
            return Err(Failure::new(EXIT_ERROR, text.trim_end()));
        }
        if let Some(cookie) = page.cookie {
            self.cookie = cookie;
        }
        Ok(response)
    }
}

fn print(context: &Context, response: &Value, columns: &[Column]) {
    summary(response).iter().for_each(|line| say!("{line}"));
    let mut rows = list(&response["rows"]).to_vec();
    if let Value::Object(mut others) = response["others"].clone() {
        others.insert("name".to_owned(), "(others)".into());
        rows.push(others.into());
    }
    let limit = usize::try_from(context.parsed.int("limit"))
        .ok()
        .filter(|limit| *limit > 0);
    let hidden = rows.len().saturating_sub(limit.unwrap_or(usize::MAX));
    rows.truncate(rows.len() - hidden);
    let cells = rows.into_iter().map(|mut row| {
        if row["time"].is_u64() {
            row["ago"] = between(&row["time"], &response["at"]).into();
        }
        let cell = |(_, pointer, format): &Column| row.pointer(pointer).map(format).unwrap_or_default();
        columns.iter().map(cell).collect()
    });
    let cells: Vec<Vec<String>> = cells.collect();
    let head: Vec<&str> = columns.iter().map(|column| column.0).collect();
    match context.printer.format {
        _ if cells.is_empty() => say!("\nThe list is empty."),
        Format::Table => say!("{}", table::render(&head, &cells)),
        _ => say!("\n{}", table::aligned(&head, cells)),
    }
    if hidden > 0 {
        say!("\n--limit=0 shows {hidden} more.");
    } else if response["note"].is_string() {
        say!("\n{}", plain(&response["note"]));
    }
}

/// The lines above the table.
fn summary(response: &Value) -> Vec<String> {
    let rate = &response["total"]["rate"];
    let file = &response["file"];
    let mut lines = Vec::new();
    if rate.is_object() {
        let [writes, reads, errors] = ["writes", "reads", "errors"].map(|name| decimal(&rate[name]));
        let period = between(&response["since"], &response["at"]);
        lines.push(format!(
            "In the last {period}: {writes} writes/s, {reads} reads/s, {errors} errors/s"
        ));
    }
    for latency in list(&response["latency"]) {
        let [kind, member] = ["kind", "member"].map(|name| plain(&latency[name]));
        lines.push(format!("Mean {kind} on {member}: {}", stages(&latency["stages"])));
    }
    for member in list(&response["members"])
        .iter()
        .filter(|member| member["error"].is_string())
    {
        lines.push(format!(
            "{} is not included. {}",
            plain(&member["name"]),
            plain(&member["error"])
        ));
    }
    if file.is_object() {
        let [size, live, old, free] = ["size", "live", "old", "free"].map(|name| bytes(&file[name]));
        lines.push(format!(
            "The data file has {size}: {live} live, {old} in old revisions, {free} free."
        ));
    }
    if response["counted_at"].is_u64() {
        let age = between(&response["counted_at"], &response["at"]);
        let [hour, day] =
            ["hour_since", "day_since"].map(|name| between(&response[name], &response["counted_at"]));
        lines.push(format!(
            "Counted {age} ago. The two growth columns cover {hour} and {day}."
        ));
    }
    if response["restricted"] == true {
        lines.push("The list has only the prefixes that this user may read.".to_owned());
    }
    lines.extend(list(&response["advice"]).iter().map(plain));
    lines
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn plain(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => one_line(text).into_owned(),
        other => other.to_string(),
    }
}

fn decimal(value: &Value) -> String {
    match value.as_f64().unwrap_or_default() {
        number @ 0.001..1.0 => format!("{number:.2}"),
        number @ 1.0..100.0 => format!("{number:.1}"),
        number => format!("{number:.0}"),
    }
}

fn bytes(value: &Value) -> String {
    let number = value.as_f64().unwrap_or_default();
    let sign = if number < 0.0 { "-" } else { "" };
    format!("{sign}{}", text::bytes(number.abs() as u64))
}

fn optional_bytes(value: &Value) -> String {
    value.as_u64().map(text::bytes).unwrap_or_default()
}

fn percent(value: &Value) -> String {
    format!("{:.0}%", value.as_f64().unwrap_or_default() * 100.0)
}

fn seconds(value: &Value) -> String {
    (value.as_u64().map(Duration::from_secs).map(text::duration)).unwrap_or_default()
}

fn stages(value: &Value) -> String {
    let part = |stage: &Value| format!("{} {} ms", plain(&stage["label"]), decimal(&stage["ms"]));
    list(value).iter().map(part).collect::<Vec<_>>().join(", ")
}

/// Formats the time between two Unix timestamps in milliseconds, rounded down to whole seconds.
fn between(start: &Value, end: &Value) -> String {
    let [start, end] = [start, end].map(|time| time.as_u64().unwrap_or_default());
    text::duration(Duration::from_secs(end.saturating_sub(start) / 1000))
}
