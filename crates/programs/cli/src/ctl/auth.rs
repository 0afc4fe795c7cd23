//! The commands `auth`, `user` and `role`.

use api::authpb::{Permission, UserAddOptions, permission::Type};
use api::error::{NO_PASSWORD_USER, ROLE_ALREADY_EXIST, ROOT_USER_NOT_EXIST};
use api::etcdserverpb as pb;
use bytes::Bytes;
use prost::Message;

use crate::Failure;
use crate::context::print::Format;
use crate::context::{Context, decode, password};
use crate::flags::{Command, Flag, Kind, command, flag, switch, text_flag};
use crate::text::quote;
use client::Client;
use client::prefix_end;

pub(crate) const ENABLE: Command = command(
    &["auth", "enable"],
    "",
    "Turns on authentication. Create the root user first",
);
pub(crate) const DISABLE: Command = command(&["auth", "disable"], "", "Turns off authentication");
pub(crate) const STATUS: Command = command(&["auth", "status"], "", "Shows whether authentication is on");
pub(crate) const USER_ADD: Command = command(
    &["user", "add"],
    "<user name or user:password> [options]",
    "Creates a user",
)
.flags(&[
    INTERACTIVE,
    text_flag(
        "new-user-password",
        "Password for the new user, instead of a prompt",
    ),
    switch(
        "no-password",
        "Create a user without a password, who can log in only with a client certificate",
    ),
]);
pub(crate) const USER_DELETE: Command = command(&["user", "delete"], "<user name>", "Deletes a user");
pub(crate) const USER_GET: Command = command(
    &["user", "get"],
    "<user name> [options]",
    "Shows the roles of a user",
)
.flags(&[switch("detail", "Also show the permissions of each role")]);
pub(crate) const USER_LIST: Command = command(&["user", "list"], "", "Lists all users");
pub(crate) const USER_PASSWD: Command = command(
    &["user", "passwd"],
    "<user name> [options]",
    "Changes a user's password",
)
.flags(&[INTERACTIVE]);
pub(crate) const USER_GRANT_ROLE: Command = command(
    &["user", "grant-role"],
    "<user name> <role name>",
    "Grants a role to a user",
);
pub(crate) const USER_REVOKE_ROLE: Command = command(
    &["user", "revoke-role"],
    "<user name> <role name>",
    "Revokes a role from a user",
);
pub(crate) const ROLE_ADD: Command = command(&["role", "add"], "<role name>", "Creates a role");
pub(crate) const ROLE_DELETE: Command = command(&["role", "delete"], "<role name>", "Deletes a role");
pub(crate) const ROLE_GET: Command =
    command(&["role", "get"], "<role name>", "Shows the permissions of a role");
pub(crate) const ROLE_LIST: Command = command(&["role", "list"], "", "Lists all roles");
pub(crate) const ROLE_GRANT: Command = command(
    &["role", "grant-permission"],
    "[options] <role name> <permission type> <key> [endkey]",
    "Gives a role read, write or readwrite access to a key or a range of keys",
)
.flags(&[PREFIX, FROM_KEY]);
pub(crate) const ROLE_REVOKE: Command = command(
    &["role", "revoke-permission"],
    "<role name> <key> [endkey]",
    "Takes away a role's access to a key or a range of keys",
)
.flags(&[PREFIX, FROM_KEY]);

const INTERACTIVE: Flag = flag(
    "interactive",
    Kind::Bool,
    "true",
    "Prompt for the password. With --interactive=false, it is read from standard input",
);
const PREFIX: Flag = switch("prefix", "Cover all keys that begin with the given key");
const FROM_KEY: Flag = switch("from-key", "Cover the given key and all keys that sort after it");

/// The name of both the role with all permissions and the user that must have it.
const ROOT: &str = "root";

/// Calls a method of the Auth service. etcd's commands have no timeout here either.
async fn ask(client: &Client, method: &str, request: &impl Message) -> Result<Bytes, Failure> {
    let method = format!("/etcdserverpb.Auth/{method}");
    client.unary(&method, request).await.map_err(Failure::from)
}

pub(crate) async fn auth(context: &Context, what: &str) -> Result<(), Failure> {
    if !context.args().is_empty() {
        return Err(Failure::bad_args(format!(
            "auth {what} command does not accept any arguments"
        )));
    }
    let client = context.connect().await?;
    crate::context::within(context.timeout(), async {
        match what {
            "enable" => {
                enable(&client).await?;
                say!("Authentication Enabled");
                warn_of_lockout(context, &client).await;
            }
            "disable" => {
                ask(&client, "AuthDisable", &pb::AuthDisableRequest {}).await?;
                say!("Authentication Disabled");
            }
            _ => {
                let answer = ask(&client, "AuthStatus", &pb::AuthStatusRequest {}).await?;
                if context.printer.format == Format::Fields {
                    return Err(context.printer.unsupported());
                }
                if !context.printer.raw("AuthStatusResponse", &answer)? {
                    let status: pb::AuthStatusResponse = decode(&answer)?;
                    say!("Authentication Status: {}", status.enabled);
                    say!("AuthRevision: {}", status.auth_revision);
                }
            }
        }
        Ok(())
    })
    .await
}

/// Enables authentication. If the user `root` lacks the role `root`, grants it first, as etcdctl does (etcd: auth_command.go
/// authEnableCommandFunc).
async fn enable(client: &Client) -> Result<(), Failure> {
    let name = ROOT.to_string();
    let found = ask(client, "UserGet", &pb::AuthUserGetRequest { name: name.clone() }).await;
    // If the user doesn't exist, carry on and let `AuthEnable` report the error.
    if let Ok(root) = found.and_then(|answer| decode::<pb::AuthUserGetResponse>(&answer))
        && !root.roles.contains(&name)
    {
        match ask(client, "RoleAdd", &pb::AuthRoleAddRequest { name: name.clone() }).await {
            // The role can already exist, for example if the user was deleted and added again.
            Err(failure) if failure.is(&ROLE_ALREADY_EXIST) => {}
            other => drop(other?),
        }
        let request = pb::AuthUserGrantRoleRequest {
            user: name.clone(),
            role: name,
        };
        ask(client, "UserGrantRole", &request).await?;
    }
    match ask(client, "AuthEnable", &pb::AuthEnableRequest {}).await {
        Err(failure) if failure.is(&ROOT_USER_NOT_EXIST) => {
            Err(failure.with_tip("create the user first, with 'user add root'"))
        }
        other => other.map(drop),
    }
}

/// Warns if `root` has no password and this command has no client certificate, because the operator may just have
/// locked themselves out. We can only warn after enabling authentication, since the API doesn't reveal a missing
/// password before that.
async fn warn_of_lockout(context: &Context, client: &Client) {
    if context.has_certificate() {
        return;
    }
    let request = pb::AuthenticateRequest {
        name: ROOT.to_string(),
        password: String::new(),
    };
    let answer = client.unary("/etcdserverpb.Auth/Authenticate", &request).await;
    if answer.is_err_and(|status| status.message == NO_PASSWORD_USER.message) {
        note!(
            "warning: root has no password, so it can log in only with a client certificate whose common name is root\n\n  \
             tip: without one, start a member with TLS and --client-cert-auth, and run 'auth disable' with such a certificate"
        );
    }
}

/// Sends a request that changes a user or role, and prints the result. The `simple` format prints `line`, the `fields`
/// format prints the response header, and the other formats print the whole response.
async fn change(
    context: &Context,
    method: &str,
    request: &impl Message,
    line: String,
) -> Result<(), Failure> {
    let client = context.connect().await?;
    let answer = ask(&client, method, request).await?;
    if context.printer.raw(&format!("Auth{method}Response"), &answer)? {
        return Ok(());
    }
    if context.printer.format == Format::Fields {
        // Every auth response has the header as its first field, so we can decode any of them as an
        // `AuthEnableResponse`.
        let answer: pb::AuthEnableResponse = decode(&answer)?;
        context.printer.header(answer.header.as_ref());
    } else {
        say!("{line}");
    }
    Ok(())
}

/// Returns the command's single argument, or fails with the message `what`.
fn only<'a>(context: &'a Context, what: &str) -> Result<&'a str, Failure> {
    match context.args() {
        [only] => Ok(only),
        _ => Err(Failure::bad_args(what)),
    }
}

pub(crate) async fn user(context: &Context, what: &str) -> Result<(), Failure> {
    match what {
        "add" => user_add(context).await,
        "get" => user_get(context).await,
        "list" => {
            if !context.args().is_empty() {
                return Err(Failure::bad_args("user list command requires no arguments"));
            }
            let client = context.connect().await?;
            let answer = ask(&client, "UserList", &pb::AuthUserListRequest {}).await?;
            if context.printer.format == Format::Fields {
                return Err(context.printer.unsupported());
            }
            if !context.printer.raw("AuthUserListResponse", &answer)? {
                let list: pb::AuthUserListResponse = decode(&answer)?;
                list.users.iter().for_each(|user| say!("{user}"));
            }
            Ok(())
        }
        "delete" => {
            let name = only(context, "user delete command requires user name as its argument")?;
            let request = pb::AuthUserDeleteRequest { name: name.into() };
            change(context, "UserDelete", &request, format!("User {name} deleted")).await
        }
        "passwd" => {
            let name = only(context, "user passwd command requires user name as its argument")?;
            let password = match context.parsed.is("interactive") {
                true => password::ask_twice(name)?,
                false => password::from_input()?,
            };
            let request = pb::AuthUserChangePasswordRequest {
                name: name.into(),
                password,
                ..Default::default()
            };
            let line = "Password updated".to_string();
            change(context, "UserChangePassword", &request, line).await
        }
        _ => user_role(context, what).await,
    }
}

async fn user_role(context: &Context, what: &str) -> Result<(), Failure> {
    let ([user, role], is_grant) = (context.args(), what == "grant-role") else {
        return Err(Failure::bad_args(match what {
            "grant-role" => "user grant command requires user name and role name as its argument",
            _ => "user revoke-role requires user name and role name as its argument",
        }));
    };
    let name = user.clone();
    let role = role.clone();
    if is_grant {
        let line = format!("Role {role} is granted to user {user}");
        let request = pb::AuthUserGrantRoleRequest { user: name, role };
        change(context, "UserGrantRole", &request, line).await
    } else {
        let line = format!("Role {role} is revoked from user {user}");
        let request = pb::AuthUserRevokeRoleRequest { name, role };
        change(context, "UserRevokeRole", &request, line).await
    }
}

async fn user_add(context: &Context) -> Result<(), Failure> {
    let given = only(context, "user add command requires user name as its argument")?;
    let no_password = context.parsed.is("no-password");
    let (name, password) = match (context.parsed.text("new-user-password"), given.split_once(':')) {
        _ if no_password => (given, String::new()),
        ("", Some(("", _))) => return Err(Failure::bad_args("empty user name is not allowed")),
        ("", Some((name, password))) => (name, password.to_string()),
        ("", None) if context.parsed.is("interactive") => (given, password::ask_twice(given)?),
        ("", None) => (given, password::from_input()?),
        (password, _) => (given, password.to_string()),
    };
    let request = pb::AuthUserAddRequest {
        name: name.to_string(),
        password,
        options: Some(UserAddOptions { no_password }),
        ..Default::default()
    };
    change(context, "UserAdd", &request, format!("User {name} created")).await?;
    if name == ROOT && no_password && !context.has_certificate() {
        note!(
            "warning: root has no password, and this command has no client certificate. 'auth enable' would lock you \
             out\n\n  tip: run 'user delete root', and then 'user add root' with a password"
        );
    }
    Ok(())
}

async fn user_get(context: &Context) -> Result<(), Failure> {
    let name = only(context, "user get command requires user name as its argument")?;
    let client = context.connect().await?;
    let request = pb::AuthUserGetRequest { name: name.into() };
    let answer = ask(&client, "UserGet", &request).await?;
    let user: pb::AuthUserGetResponse = decode(&answer)?;
    if context.parsed.is("detail") {
        say!("User: {name}");
        for role in &user.roles {
            say!("");
            role_get(context, &client, role).await?;
        }
        return Ok(());
    }
    if context.printer.format == Format::Fields {
        return Err(context.printer.unsupported());
    }
    if !context.printer.raw("AuthUserGetResponse", &answer)? {
        let roles: String = user.roles.iter().map(|role| format!(" {role}")).collect();
        say!("User: {name}\nRoles:{roles}");
    }
    Ok(())
}

pub(crate) async fn role(context: &Context, what: &str) -> Result<(), Failure> {
    let named = || {
        only(
            context,
            &format!("role {what} command requires role name as its argument"),
        )
    };
    match what {
        "add" => {
            let name = named()?;
            let request = pb::AuthRoleAddRequest { name: name.into() };
            change(context, "RoleAdd", &request, format!("Role {name} created")).await
        }
        "delete" => {
            let name = named()?;
            let request = pb::AuthRoleDeleteRequest { role: name.into() };
            change(context, "RoleDelete", &request, format!("Role {name} deleted")).await
        }
        "get" => {
            let name = named()?;
            let client = context.connect().await?;
            role_get(context, &client, name).await
        }
        "list" => role_list(context).await,
        "grant-permission" => grant(context).await,
        _ => revoke(context).await,
    }
}

async fn role_list(context: &Context) -> Result<(), Failure> {
    if !context.args().is_empty() {
        return Err(Failure::bad_args("role list command requires no arguments"));
    }
    let client = context.connect().await?;
    let answer = ask(&client, "RoleList", &pb::AuthRoleListRequest {}).await?;
    if context.printer.raw("AuthRoleListResponse", &answer)? {
        return Ok(());
    }
    let list: pb::AuthRoleListResponse = decode(&answer)?;
    if context.printer.format == Format::Fields {
        context.printer.header(list.header.as_ref());
        let roles: String = list
            .roles
            .iter()
            .map(|role| format!(" {}", quote(role.as_bytes())))
            .collect();
        say!("\"Roles\" :{roles}");
    } else {
        list.roles.iter().for_each(|role| say!("{role}"));
    }
    Ok(())
}

async fn role_get(context: &Context, client: &Client, role: &str) -> Result<(), Failure> {
    let request = pb::AuthRoleGetRequest { role: role.into() };
    let answer = ask(client, "RoleGet", &request).await?;
    if context.printer.raw("AuthRoleGetResponse", &answer)? {
        return Ok(());
    }
    let found: pb::AuthRoleGetResponse = decode(&answer)?;
    if context.printer.format == Format::Fields {
        context.printer.header(found.header.as_ref());
        for perm in &found.perm {
            // The double space after the colon matches the output of etcd's etcdctl.
            say!("\"PermType\" :  {}", perm.perm_type().as_str_name());
            say!(
                "\"Key\" : {}\n\"RangeEnd\" : {}",
                quote(&perm.key),
                quote(&perm.range_end)
            );
        }
        return Ok(());
    }
    say!("Role {role}");
    for (title, kinds) in [
        ("KV Read:", [Type::Read, Type::Readwrite]),
        ("KV Write:", [Type::Write, Type::Readwrite]),
    ] {
        say!("{title}");
        if role == ROOT && found.perm.is_empty() {
            say!("\t[, <open ended>");
        }
        for perm in found.perm.iter().filter(|perm| kinds.contains(&perm.perm_type())) {
            say!("\t{}", range_text(perm));
        }
    }
    Ok(())
}

/// The keys of a permission: `key`, `[key, end)` or `[key, <open ended>`.
fn range_text(perm: &Permission) -> String {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let key = text(&perm.key);
    let range = match &perm.range_end[..] {
        [] => return key,
        [0] => format!("[{key}, <open ended>"),
        end => format!("[{key}, {})", text(end)),
    };
    match !perm.key.is_empty() && prefix_end(&perm.key) == perm.range_end {
        true => format!("{range} (prefix {key})"),
        false => range,
    }
}

/// The key and the range end that `--prefix`, `--from-key` and a second argument select (etcd: role_command.go
/// permRange).
fn perm_range(context: &Context, args: &[String]) -> Result<(Bytes, Bytes), Failure> {
    let prefix = context.parsed.is("prefix");
    let from_key = context.parsed.is("from-key");
    let both = || Failure::bad_args("--from-key and --prefix flags are mutually exclusive");
    let key = args.first().map(String::as_bytes).unwrap_or_default();
    let end = match args.get(1) {
        _ if key.is_empty() && prefix && from_key => return Err(both()),
        // An empty key becomes `\0`, the smallest key. With `--prefix` or `--from-key`, the range end is `\0` too,
        // which means "no upper limit", so the range covers all keys.
        _ if key.is_empty() => {
            let end: &[u8] = if prefix || from_key { b"\0" } else { b"" };
            return Ok((Bytes::from_static(b"\0"), Bytes::copy_from_slice(end)));
        }
        Some(_) if prefix => {
            return Err(Failure::bad_args("unexpected endkey argument with --prefix flag"));
        }
        Some(_) if from_key => {
            return Err(Failure::bad_args(
                "unexpected endkey argument with --from-key flag",
            ));
        }
        Some(end) => end.as_bytes().to_vec(),
        None if prefix && from_key => return Err(both()),
        None if prefix => prefix_end(key),
        None if from_key => vec![0],
        None => Vec::new(),
    };
    Ok((Bytes::copy_from_slice(key), end.into()))
}

async fn grant(context: &Context) -> Result<(), Failure> {
    let [role, kind, _, ..] = context.args() else {
        return Err(Failure::bad_args(
            "role grant command requires role name, permission type, and key [endkey] as its argument",
        ));
    };
    let perm_type = Type::from_str_name(&kind.to_uppercase())
        .ok_or_else(|| Failure::bad_args(format!("invalid permission type: {kind}")))?;
    let (key, range_end) = perm_range(context, &context.args()[2..])?;
    let request = pb::AuthRoleGrantPermissionRequest {
        name: role.clone(),
        perm: Some(Permission {
            perm_type: perm_type.into(),
            key,
            range_end,
        }),
    };
    change(
        context,
        "RoleGrantPermission",
        &request,
        format!("Role {role} updated"),
    )
    .await
    .map_err(|failure| match failure.is(&api::error::INVALID_AUTH_MGMT) {
        true => failure.with_tip("the end of the range must sort after its key"),
        false => failure,
    })
}

async fn revoke(context: &Context) -> Result<(), Failure> {
    let [role, shown, ..] = context.args() else {
        return Err(Failure::bad_args(
            "role revoke-permission command requires role name and key [endkey] as its argument",
        ));
    };
    let (key, range_end) = perm_range(context, &context.args()[1..])?;
    let request = pb::AuthRoleRevokePermissionRequest {
        role: role.clone(),
        key,
        range_end: range_end.clone(),
    };
    let line = match &range_end[..] {
        [] => format!("Permission of key {shown} is revoked from role {role}"),
        [0] => format!("Permission of range [{shown}, <open ended> is revoked from role {role}"),
        end => format!(
            "Permission of range [{shown}, {}) is revoked from role {role}",
            String::from_utf8_lossy(end)
        ),
    };
    change(context, "RoleRevokePermission", &request, line).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permission_ranges_are_printed_as_in_etcdctl() {
        let text = |key: &'static str, end: &'static [u8]| {
            range_text(&Permission {
                key: key.into(),
                range_end: Bytes::from_static(end),
                ..Default::default()
            })
        };
        assert_eq!(text("a", b""), "a");
        assert_eq!(text("a", b"\0"), "[a, <open ended>");
        assert_eq!(text("a", b"c"), "[a, c)");
        assert_eq!(text("a", b"b"), "[a, b) (prefix a)");
        assert_eq!(text("", b"\0"), "[, <open ended>");
    }
}
