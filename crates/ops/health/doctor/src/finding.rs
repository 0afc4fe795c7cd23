//! The output of the checks: a [`Finding`] says what is wrong and why it matters, and its [`Step`]s say what to do.
//!
//! A check doesn't know whether a member runs under systemd, in a container or in a static pod. It therefore describes
//! steps such as "stop the member" as an [`Action`], which is turned into a real command afterwards.

use api::etcdserverpb::AlarmType;
use installation::Kind;
use serde::Serialize;

/// How urgent a finding is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Something could be better.
    Note,
    /// Clients are affected, or the problem will turn into an error if it is left alone.
    Warning,
    /// Writes are failing, or one more fault would make them fail.
    Error,
}

impl Severity {
    /// All severities, the lowest first.
    pub const ALL: [Severity; 3] = [Severity::Note, Severity::Warning, Severity::Error];

    /// The name in the output and in `--fail-on`.
    pub fn name(self) -> &'static str {
        match self {
            Severity::Note => "note",
            Severity::Warning => "warning",
            Severity::Error => "error",
        }
    }

    /// The severity with this name.
    pub fn parse(name: &str) -> Option<Severity> {
        Severity::ALL.into_iter().find(|severity| severity.name() == name)
    }

    /// Rates a value against the thresholds for a note, a warning and an error. `None` if it exceeds none of them.
    pub(crate) fn above(value: f64, limits: [f64; 3]) -> Option<Severity> {
        let [note, warning, error] = limits;
        match value {
            _ if value > error => Some(Severity::Error),
            _ if value > warning => Some(Severity::Warning),
            _ if value > note => Some(Severity::Note),
            _ => None,
        }
    }
}

/// What a finding means for the cluster's [`Health`](crate::Health), from least to most.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Impact {
    /// Nothing: the finding is advice.
    #[default]
    None,
    /// The cluster works, but it or its backups are in danger.
    Risk,
    /// A member is missing, or doesn't accept writes.
    Reduced,
    /// The whole cluster doesn't accept writes, or has split.
    Outage,
}

/// A problem that an operator can act on.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Finding {
    /// The name of the check, which stays the same between releases.
    pub check: &'static str,
    /// How much it matters.
    pub severity: Severity,
    /// The name of the member that has the problem. Empty if it concerns the cluster.
    pub member: String,
    /// What is wrong, with the evidence, and why it matters. Usually one or two sentences.
    pub text: String,
    /// What the operator should do, in order.
    pub steps: Vec<Step>,
    /// The alarm that the finding reports, if any.
    #[serde(skip)]
    pub alarm: Option<AlarmType>,
    /// What it means for the verdict.
    pub impact: Impact,
    /// If it has an impact, its sentence in [`Verdict::problems`](crate::Verdict::problems).
    #[serde(skip)]
    pub summary: String,
}

/// One thing for the operator to do: a command to run, or advice in words.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Step {
    /// A command to type. Empty if there is none.
    pub command: String,
    /// If there is a command, a lower-case phrase that says when, where or why to run it. Otherwise, advice in full
    /// sentences.
    pub text: String,
    /// An action that [`Step::resolve`] has yet to turn into a command.
    #[serde(skip)]
    pub(crate) action: Option<Action>,
}

/// Splits an `etcdctl` or `mainstay ctl` command so that the caller can insert its own connection settings. Returns
/// `None` for other commands.
///
/// The first part is `ETCDCTL_ENDPOINTS=…` with its trailing space if the command is meant for one particular member,
/// and empty otherwise. The second part holds the subcommand and its arguments.
pub fn split_ctl(command: &str) -> Option<(&str, &str)> {
    // Subcommands that etcd's own etcdctl lacks are written as `mainstay ctl ...`, and all others as `etcdctl ...`.
    match command.strip_prefix("mainstay ctl ") {
        Some(rest) => Some(("", rest)),
        None => command
            .split_once("etcdctl ")
            .filter(|(before, _)| before.is_empty() || before.starts_with("ETCDCTL_ENDPOINTS=")),
    }
}

/// Something to do on a member's machine, for which the command depends on how the member is installed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Action {
    Status,
    Stop,
    Settings,
    /// Searches the server log for a regular expression.
    Log(&'static str),
    /// Changes a resource limit, given as a systemd property.
    Limit(String),
}

impl Step {
    /// Whether the command asks the cluster to change its membership.
    pub(crate) fn changes_membership(&self) -> bool {
        let arguments = split_ctl(&self.command).map_or("", |(_, arguments)| arguments);
        let verb = arguments.strip_prefix("member ");
        verb.is_some_and(|verb| !verb.starts_with("list") && !verb.ends_with("--help"))
    }

    /// Fills in the command for this kind of installation, or describes the action if it has no command.
    pub(crate) fn resolve(&mut self, kind: &Kind) {
        use installation::Step::{Do, Run};
        let resolved = match (self.action.take(), kind) {
            (None, _) => return,
            (Some(Action::Status), _) => kind.status(),
            (Some(Action::Stop), _) => kind.stop(),
            (Some(Action::Settings), _) => kind.settings(),
            (Some(Action::Log(pattern)), _) => kind.log(pattern),
            (Some(Action::Limit(property)), Kind::Systemd { unit }) => Run(format!(
                "systemctl set-property {} {property}",
                installation::quote(unit)
            )),
            (Some(Action::Limit(_)), _) => Do("raise the member's limit".to_owned()),
        };
        match resolved {
            Run(command) => self.command = command,
            Do(words) => {
                self.text = format!("{words} {}.", self.text);
                self.text
                    .get_mut(..1)
                    .into_iter()
                    .for_each(str::make_ascii_uppercase);
            }
        }
    }
}

impl Finding {
    /// Adds a step that the operator performs on a member's machine. `text` says where and why.
    ///
    /// Depending on the installation, `text` is shown either as a comment on a command, or after a phrase such as "read
    /// the member's log". It must read well in both places.
    pub(crate) fn control(mut self, action: Action, text: impl Into<String>) -> Finding {
        self.steps.push(Step {
            command: String::new(),
            text: text.into(),
            action: Some(action),
        });
        self
    }

    /// Strips the finding down to what the metric `mainstay_doctor_findings` already publishes, for a client that isn't
    /// allowed to see addresses, paths or settings.
    pub fn withheld(&self) -> Finding {
        let text = format!(
            "The check {} has found a problem, but you need the root role to see the details.",
            self.check
        );
        Finding {
            check: self.check,
            impact: self.impact,
            summary: self.summary.clone(),
            ..Finding::new(self.severity, "", text)
        }
        .advise("Run 'mainstay doctor' against a client URL, as the root user if authentication is enabled.")
    }

    pub(crate) fn new(severity: Severity, member: &str, text: impl Into<String>) -> Finding {
        Finding {
            check: "",
            severity,
            member: member.to_owned(),
            text: text.into(),
            steps: Vec::new(),
            alarm: None,
            impact: Impact::None,
            summary: String::new(),
        }
    }

    /// Makes the finding count for the verdict. `summary` must be fit for users without the root role.
    pub(crate) fn causes(self, impact: Impact, summary: impl Into<String>) -> Finding {
        Finding {
            impact,
            summary: summary.into(),
            ..self
        }
    }

    /// Adds a command, and when or where to run it.
    pub(crate) fn run(mut self, command: impl Into<String>, text: impl Into<String>) -> Finding {
        self.steps.push(Step {
            command: command.into(),
            text: text.into(),
            action: None,
        });
        self
    }

    /// Adds advice without a command.
    pub(crate) fn advise(self, text: impl Into<String>) -> Finding {
        self.run("", text)
    }
}
