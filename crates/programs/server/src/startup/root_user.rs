//! `--root-password-file`: turns authentication on before the member serves its first client.
//!
//! The member makes the same calls that an operator would, through its own frontend. It picks each call by looking at
//! the replicated users and roles, and no call overwrites anything. So it doesn't matter if several members do this at
//! once, or if one of them crashes half-way. Meanwhile, client connections wait in the listeners' backlog.

use std::rc::Rc;
use std::time::Duration;

use api::etcdserverpb as pb;
use api::method::Method;
use config::Config;
use member::Fatal;
use member::frontend::Context;
use prost::Message;
use state_machine::Auth;

use crate::requests::front_thread::{Front, call};

const ROOT: &str = "root";
/// bcrypt cannot hash a longer password.
const PASSWORD_BYTES_MAX: usize = 72;
/// The pause between two looks at the member's state.
const PAUSE: Duration = Duration::from_millis(20);
/// The timeout for each call.
const CALL_MAX: Duration = Duration::from_secs(5);
/// A call that fails is normally one that another member has just made, so we only log failures that persist, and at
/// most this often.
const WARNING_PAUSE: Duration = Duration::from_secs(5);

/// The root password. It has no `Debug` implementation, so that it can't reach a log.
pub struct RootPassword(String);

impl RootPassword {
    /// Reads the first line of `--root-password-file`. Returns `None` if the flag isn't set.
    pub fn read(config: &Config) -> Result<Option<RootPassword>, String> {
        let path = &config.root_password_file;
        if path.is_empty() {
            return Ok(None);
        }
        let text = std::fs::read_to_string(path)
            .map_err(|error| format!("cannot read --root-password-file {path}: {error}"))?;
        let password = text.lines().next().unwrap_or_default();
        match password.len() {
            1..=PASSWORD_BYTES_MAX => Ok(Some(RootPassword(password.to_owned()))),
            _ => Err(format!(
                "the first line of --root-password-file {path} must be a password of 1 to {PASSWORD_BYTES_MAX} bytes"
            )),
        }
    }
}

/// Waits until the member may accept clients. A member that restarts with authentication on may do so at once, so that
/// it answers status requests even without a quorum.
pub async fn until_protected(front: &Front) {
    while !front.common.config.root_password_file.is_empty() && !front.is_auth_enabled() {
        call::pause(PAUSE).await;
    }
}

/// Waits until the member has caught up, and then turns authentication on if it is off.
pub async fn enable_auth(front: Rc<Front>, password: RootPassword) {
    let common = &front.common;
    let mut warned_at = None;
    while !front.is_stopping() {
        let view = common.views.load();
        // A learner can't make these calls, so it waits until it is promoted or another member has made them.
        let state = state_machine::Shared::of(&view).filter(|_| common.shared.is_ready());
        let step = state.map(|state| next_step(&state.auth, &password, &common.config));
        drop(view);
        match step {
            Some(Step::Done { hash }) => return compare(&front, password, hash).await,
            Some(Step::WouldLockOut) => {
                return common.driver.fail(Fatal {
                    what: "--root-password-file".to_owned(),
                    reason: "the user root exists without a password, so enabling authentication would lock you out; \
                             start without this flag and run 'etcdctl user delete root', or set --client-cert-auth"
                        .to_owned(),
                });
            }
            Some(Step::Call(method, message)) if !common.shared.awaits_promotion() => {
                let context = Context {
                    deadline: Some(front.now() + CALL_MAX),
                    ..Context::default()
                };
                match call::unary(&front, method, message.into(), context).await {
                    Ok(_) if method == Method::AuthEnable => {
                        let text = "enabled authentication because --root-password-file is set";
                        common.log.info(text).emit();
                    }
                    Ok(_) => continue,
                    Err(status) if *warned_at.get_or_insert(front.now()) + WARNING_PAUSE < front.now() => {
                        warned_at = Some(front.now());
                        let text = "cannot enable authentication yet; clients have to wait";
                        common.log.warn(text).error(&status.message).emit();
                    }
                    Err(_) => {}
                }
            }
            _ => {}
        }
        call::pause(PAUSE).await;
    }
}

enum Step {
    /// Make this call, and then look again.
    Call(Method, Vec<u8>),
    /// Authentication is on. `hash` is that of root's password, if root has one.
    Done { hash: Option<bytes::Bytes> },
    /// Root could only log in with a certificate, but the member doesn't ask for one.
    WouldLockOut,
}

fn next_step(auth: &Auth, password: &RootPassword, config: &Config) -> Step {
    if auth.is_enabled() {
        let hash = auth.password_hash(ROOT.as_bytes()).ok();
        return Step::Done { hash };
    }
    let Ok(roles) = auth.roles_of(ROOT.as_bytes()) else {
        let request = pb::AuthUserAddRequest {
            name: ROOT.to_owned(),
            password: password.0.clone(),
            ..Default::default()
        };
        return Step::Call(Method::UserAdd, request.encode_to_vec());
    };
    if auth.lacks_password(ROOT.as_bytes()) && !config.client_tls.client_cert_auth {
        Step::WouldLockOut
    } else if auth.role_names().all(|role| role != ROOT) {
        let request = pb::AuthRoleAddRequest {
            name: ROOT.to_owned(),
        };
        Step::Call(Method::RoleAdd, request.encode_to_vec())
    } else if roles.iter().all(|role| role != ROOT) {
        let request = pb::AuthUserGrantRoleRequest {
            user: ROOT.to_owned(),
            role: ROOT.to_owned(),
        };
        Step::Call(Method::UserGrantRole, request.encode_to_vec())
    } else {
        Step::Call(Method::AuthEnable, Vec::new())
    }
}

/// Warns if root has a different password than the file, since the operator probably expects the file's to work.
async fn compare(front: &Front, password: RootPassword, hash: Option<bytes::Bytes>) {
    let shared = front.common.shared.clone();
    let matches = move || hash.is_some_and(|hash| shared.secrets().is_password(&password.0, &hash));
    if let Ok(false) = tokio::task::spawn_blocking(matches).await {
        let text = "root keeps its password, which differs from --root-password-file; change it with 'etcdctl user passwd root'";
        front.common.log.warn(text).emit();
    }
}
