//! Reads passwords from a flag, from a pipe, or from the terminal without echo. Never prints them.

use std::io::{BufRead, IsTerminal, Read, Write};

use crate::Failure;
use client::Identity;

/// The longest line that is read as a password.
const BYTES_MAX: u64 = 4096;

/// The user from `name:password`. If the text has no password, it comes from `password` or from the prompt. `None` if the
/// name or the password is empty, because etcd does not log in then (client/v3/client.go getToken).
pub(super) fn identity(user: &str, password: &str, prompt: &str) -> Result<Option<Identity>, Failure> {
    let (name, password) = match (user.split_once(':'), password) {
        (Some((name, password)), "") => (name, password.to_string()),
        _ if user.is_empty() => return Ok(None),
        (None, "") => (user, ask(prompt)?),
        (_, password) => (user, password.to_string()),
    };
    let is_complete = !name.is_empty() && !password.is_empty();
    Ok(is_complete.then(|| Identity::User(name.to_string(), password)))
}

/// Asks twice for a new password.
pub(super) fn ask_twice(name: &str) -> Result<String, Failure> {
    let failed = |error| Failure::bad_args(format!("failed to ask password: {error}"));
    let first = ask(&format!("Password of {name}: ")).map_err(failed)?;
    if first.is_empty() {
        return Err(Failure::bad_args("empty password"));
    }
    let second = ask(&format!("Type password of {name} again for confirmation: ")).map_err(failed)?;
    if first != second {
        return Err(Failure::bad_args("given passwords are different"));
    }
    Ok(first)
}

/// The first word of standard input.
pub(super) fn from_input() -> Result<String, Failure> {
    let line = match read_line() {
        Err(error) if error.kind() == std::io::ErrorKind::InvalidData => {
            return Err(Failure::bad_args("the password is not UTF-8"));
        }
        line => line.unwrap_or_default(),
    };
    Ok(line.split_whitespace().next().unwrap_or_default().to_string())
}

/// Asks on the terminal. Without a terminal, reads a line, as etcd does.
fn ask(prompt: &str) -> std::io::Result<String> {
    if std::io::stdin().is_terminal() {
        return rpassword::prompt_password(prompt);
    }
    let mut stdout = std::io::stdout();
    stdout.write_all(prompt.as_bytes())?;
    let line = read_line();
    stdout.write_all(b"\n")?;
    line
}

fn read_line() -> std::io::Result<String> {
    let mut line = String::new();
    std::io::stdin().lock().take(BYTES_MAX).read_line(&mut line)?;
    Ok(line.trim_end_matches(['\n', '\r']).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_passwords_are_separated() {
        for (user, password, expect) in [
            ("root:secret", "", ("root", "secret")),
            ("root:a:b", "", ("root", "a:b")),
            ("root", "secret", ("root", "secret")),
            ("ro:ot", "secret", ("ro:ot", "secret")),
        ] {
            match identity(user, password, "") {
                Ok(Some(Identity::User(name, password))) => {
                    assert_eq!((name.as_str(), password.as_str()), expect);
                }
                other => panic!("{user}: {other:?}"),
            }
        }
    }

    #[test]
    fn an_empty_name_or_password_means_no_login() {
        for (user, password) in [("", ""), ("", "secret"), ("root:", ""), (":secret", "")] {
            assert!(identity(user, password, "").unwrap().is_none(), "{user}");
        }
    }

    #[test]
    fn debug_output_hides_passwords() {
        let shown = format!("{:?}", identity("root", "secret", "").unwrap());
        assert!(!shown.contains("secret"), "{shown}");
    }
}
