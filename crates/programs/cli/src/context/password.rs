//! Reads passwords from a flag, from a pipe, or from the terminal without echo. Never prints them.

use std::io::{BufRead, IsTerminal};

use crate::Failure;
use crate::screen;
use client::Identity;

/// The longest line that is read as a password.
const BYTES_MAX: u64 = 4096;

/// Builds the credentials from `--user`, which is `name` or `name:password`. If `user` includes no password, we use
/// `password`, or prompt for one if that is empty.
///
/// Returns `None` if the name or password ends up empty, because etcd's client skips the login in that case
/// (client/v3/client.go getToken).
pub(crate) fn identity(user: &str, password: &str, prompt: &str) -> Result<Option<Identity>, Failure> {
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
pub(crate) fn ask_twice(name: &str) -> Result<String, Failure> {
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

/// Reads a password from the first line of standard input. etcd's etcdctl takes only the first word, which silently
/// weakens a passphrase, so we deliberately take the whole line.
pub(crate) fn from_input() -> Result<String, Failure> {
    match read_line(std::io::stdin().lock()) {
        Ok(line) if line.is_empty() => Err(Failure::bad_args("empty password")
            .with_tip("write the password to standard input, as its first line")),
        line => line.map_err(|error| Failure::bad_args(error.to_string())),
    }
}

/// Prompts for a password on the terminal. If standard input isn't a terminal, reads a line from it instead, as etcd
/// does.
fn ask(prompt: &str) -> std::io::Result<String> {
    if std::io::stdin().is_terminal() {
        return rpassword::prompt_password(screen::safe(prompt.as_bytes()));
    }
    screen::write_out(|out| out.write_all(prompt.as_bytes()));
    let line = read_line(std::io::stdin().lock());
    say!("");
    line
}

/// Reads a line without its LF or CRLF, and changes nothing else.
fn read_line(input: impl BufRead) -> std::io::Result<String> {
    let mut line = Vec::new();
    input.take(BYTES_MAX).read_until(b'\n', &mut line)?;
    if line.len() as u64 == BYTES_MAX {
        return Err(std::io::Error::other("the password is too long"));
    }
    line.pop_if(|last| *last == b'\n');
    line.pop_if(|last| *last == b'\r');
    String::from_utf8(line).map_err(|_| std::io::Error::other("the password is not UTF-8"))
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
    fn a_line_is_read_whole_or_refused() {
        for (input, expected) in [
            (&b" two\twords \r\nnext"[..], Some(" two\twords ")),
            (b"no end", Some("no end")),
            (b"\xff\n", None),
            (&[b'x'; 5000], None),
        ] {
            assert_eq!(read_line(input).ok().as_deref(), expected);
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
