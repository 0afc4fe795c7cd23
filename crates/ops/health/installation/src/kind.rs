//! The ways in which a member can be run, such as by systemd or in a pod, and the commands that control the member in
//! each case.

use std::fmt;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::words::{quote, quote_path};

/// The supervisor that starts and stops a member, such as systemd or the kubelet. This value contains none of the
/// member's settings, so it is safe for the member to publish.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "kebab-case")]
pub enum Kind {
    /// A systemd service.
    Systemd {
        /// The unit's name without `.service`.
        unit: String,
    },
    /// A pod that the kubelet runs for as long as its manifest is in the manifest directory.
    StaticPod {
        /// Where the manifest is while the pod runs.
        manifest: PathBuf,
        /// Where the manifest is kept while the pod is stopped.
        parked: PathBuf,
    },
    /// An ordinary Kubernetes pod.
    Pod {
        /// The pod's name.
        name: String,
        /// The pod's namespace, or `None` if it can't be determined from inside the pod.
        namespace: Option<String>,
    },
    /// A container outside of Kubernetes.
    Container {
        /// Whether Podman runs it rather than Docker.
        is_podman: bool,
        /// The container's short ID.
        id: String,
    },
    /// A process whose supervisor, if it has one, is unknown.
    Process {
        /// The process ID, or `None` if the process is not running.
        pid: Option<u32>,
    },
}

/// Something for the operator to do on the member's machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// A shell command that the operator can paste unchanged into a root shell.
    Run(String),
    /// An instruction in words, where no command can be given.
    Do(String),
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Step::Run(text) | Step::Do(text)) = self;
        f.write_str(text)
    }
}

impl Kind {
    /// The static pod that kubeadm creates.
    pub fn kubeadm() -> Kind {
        Kind::StaticPod {
            manifest: "/etc/kubernetes/manifests/etcd.yaml".into(),
            parked: "/etc/kubernetes/etcd.yaml".into(),
        }
    }

    /// Stops the member so that nothing restarts it. A static pod can keep running for up to a minute after the command
    /// returns.
    pub fn stop(&self) -> Step {
        match self {
            // Stopping RKE2's unit leaves its pods running.
            Kind::Systemd { unit } if unit == "rke2-server" => Step::Run("rke2-killall.sh".into()),
            Kind::StaticPod { manifest, parked } => {
                Step::Run(format!("mv {} {}", quote_path(manifest), quote_path(parked)))
            }
            Kind::Pod { name, .. } => Step::Do(format!("scale down the workload that runs the pod {name}")),
            Kind::Process { pid: Some(pid) } => Step::Run(format!("kill {pid}")),
            _ => self.control("stop"),
        }
    }

    /// Starts a member that was stopped by [`Kind::stop`].
    pub fn start(&self) -> Step {
        match self {
            Kind::StaticPod { manifest, parked } => {
                Step::Run(format!("mv {} {}", quote_path(parked), quote_path(manifest)))
            }
            Kind::Pod { name, .. } => Step::Do(format!("scale up the workload that runs the pod {name}")),
            _ => self.control("start"),
        }
    }

    /// Restarts a running member.
    pub fn restart(&self) -> Step {
        match self {
            Kind::StaticPod { .. } => Step::Run("crictl stop $(crictl ps --quiet --name '^etcd$')".into()),
            Kind::Pod { name, namespace } => kubectl("delete pod", name, namespace.as_deref(), ""),
            _ => self.control("restart"),
        }
    }

    /// Shows whether the member runs, and how it ended if it doesn't.
    pub fn status(&self) -> Step {
        match self {
            Kind::Systemd { .. } => self.control("status"),
            Kind::StaticPod { .. } => Step::Run("crictl ps --all --name '^etcd$'".into()),
            Kind::Pod { name, namespace } => kubectl("describe pod", name, namespace.as_deref(), ""),
            Kind::Container { .. } => self.control("inspect --format '{{json .State}}'"),
            Kind::Process { .. } => Step::Do("check that the member's process is running".into()),
        }
    }

    /// Shows the lines of the server log that match an extended regular expression, or all lines if it is empty.
    pub fn log(&self, pattern: &str) -> Step {
        let filter = match (pattern, self) {
            ("", _) => String::new(),
            (_, Kind::Systemd { .. }) => format!(" --grep {}", quote(pattern)),
            _ => format!(" 2>&1 | grep -E {}", quote(pattern)),
        };
        match self {
            Kind::Systemd { unit } => Step::Run(format!("journalctl -u {}{filter}", quote(unit))),
            Kind::StaticPod { .. } => Step::Run(format!(
                "crictl logs $(crictl ps --all --latest --quiet --name '^etcd$'){filter}"
            )),
            Kind::Pod { name, namespace } => kubectl("logs", name, namespace.as_deref(), &filter),
            Kind::Container { is_podman, id } => {
                Step::Run(format!("{} logs {}{filter}", engine(*is_podman), quote(id)))
            }
            Kind::Process { .. } if pattern.is_empty() => Step::Do("read the member's log".into()),
            Kind::Process { .. } => Step::Do(format!("search the member's log for {}", quote(pattern))),
        }
    }

    /// Shows the member's settings, or where they are kept.
    pub fn settings(&self) -> Step {
        match self {
            Kind::Systemd { .. } => self.control("cat"),
            Kind::StaticPod { manifest, .. } => Step::Run(format!("cat {}", quote_path(manifest))),
            Kind::Pod { name, namespace } => kubectl("get pod", name, namespace.as_deref(), " -o yaml"),
            Kind::Container { .. } => self.control("inspect"),
            Kind::Process { .. } => Step::Do("look at the member's flags and ETCD_ variables".into()),
        }
    }

    /// Describes in words how to change a setting. `flag` is the flag's name without the leading dashes. On the
    /// member's own machine, [`Installation::set`](crate::Installation::set) knows which file holds the setting and can
    /// give a command instead.
    pub fn set(&self, flag: &str, value: &str) -> Step {
        let assignment = format!("{}={value}", variable(flag));
        Step::Do(match self {
            Kind::Systemd { unit } => {
                format!(
                    "set {assignment} in the settings that 'systemctl cat {}' shows",
                    quote(unit)
                )
            }
            Kind::StaticPod { manifest, .. } => format!("set --{flag}={value} in {}", quote_path(manifest)),
            Kind::Pod { name, .. } => format!("set {assignment} in the template of the pod {name}"),
            Kind::Container { .. } => format!("create the container again with {assignment}"),
            Kind::Process { .. } => format!("set --{flag}={value} or {assignment} for the member"),
        })
    }

    fn control(&self, verb: &str) -> Step {
        match self {
            Kind::Systemd { unit } => Step::Run(format!("systemctl {verb} {}", quote(unit))),
            Kind::Container { is_podman, id } => {
                Step::Run(format!("{} {verb} {}", engine(*is_podman), quote(id)))
            }
            _ => Step::Do(format!("{verb} the member as you usually do")),
        }
    }
}

/// The environment variable of a flag.
pub(crate) fn variable(flag: &str) -> String {
    format!("ETCD_{}", flag.to_uppercase().replace('-', "_"))
}

fn engine(is_podman: bool) -> &'static str {
    if is_podman { "podman" } else { "docker" }
}

fn kubectl(verb: &str, pod: &str, namespace: Option<&str>, rest: &str) -> Step {
    let namespace = namespace.map(|name| format!(" --namespace {}", quote(name)));
    Step::Run(format!(
        "kubectl{} {verb} {}{rest}",
        namespace.unwrap_or_default(),
        quote(pod)
    ))
}
