//! The only way to standard output and standard error, and the one place where text is made safe for a terminal.
//!
//! Much of what we print was chosen by somebody else: keys, values, the names of members and users, error texts, and
//! whatever is in a file. A control character in any of them could rewrite a preview or fill the clipboard. So we
//! escape everything that we print, even into a file or a pipe, since somebody will look at that later. The exception is
//! the data that scripts read ([`print_data`]).
//!
//! The escapes are those of JSON, such as `\u001b`. In JSON, such characters only occur inside strings, so a document
//! stays valid and keeps its meaning. Our own colours get through because they carry a secret ([`trusted`]).

use std::borrow::Cow;
use std::fmt::{Display, Write as _};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, IsTerminal, Write};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};

use terminal_size::{Width, terminal_size_of};

use crate::{EXIT_ERROR, progress};

/// The exit code of a program that is killed by SIGPIPE: 128 plus the signal number.
const EXIT_PIPE: i32 = 141;

/// Stands for the escape character in our own control sequences until they are printed. It is random and never leaves
/// the process, so no input can contain it.
static OWN_ESCAPE: LazyLock<String> = LazyLock::new(|| format!("<{:016x}>", RandomState::new().hash_one(0)));

/// Whether standard output is written byte for byte.
static IS_EXACT: AtomicBool = AtomicBool::new(false);

/// Whether the command is writing a file to standard output, where any other text would become part of it.
static IS_TAKEN: AtomicBool = AtomicBool::new(false);

#[derive(Clone, Copy)]
pub(crate) enum Stream {
    Out,
    Error,
}

impl Stream {
    pub(crate) fn is_terminal(self) -> bool {
        match self {
            Stream::Out => io::stdout().is_terminal(),
            Stream::Error => io::stderr().is_terminal(),
        }
    }
}

/// The number of columns, if standard output is a terminal.
pub(crate) fn width() -> Option<usize> {
    terminal_size_of(io::stdout()).map(|(Width(columns), _)| columns.into())
}

/// Declares that this command's standard output is data for scripts, which isn't escaped unless it goes to a terminal.
/// Under the names of etcd's tools, it isn't escaped there either.
pub(crate) fn print_data(imitates_etcd: bool) {
    IS_EXACT.store(imitates_etcd || !Stream::Out.is_terminal(), Ordering::Relaxed);
}

/// Sends everything that is meant for standard output to standard error from now on.
pub(crate) fn give_up_stdout() {
    IS_TAKEN.store(true, Ordering::Relaxed);
}

fn is_exact() -> bool {
    IS_EXACT.load(Ordering::Relaxed)
}

/// Vouches for one of our own control sequences, so that it isn't escaped. Never pass it anything that came from outside.
pub(crate) fn trusted(sequence: impl Display) -> String {
    sequence.to_string().replace('\x1b', &OWN_ESCAPE)
}

/// Escapes a table cell or a paragraph ahead of printing, so that its width can be measured. Unlike printing, this
/// covers line breaks and tabs, with which the text could pose as another row.
pub(crate) fn one_line(text: &str) -> Cow<'_, str> {
    match is_exact() {
        true => text.into(),
        false => escape(text.as_bytes(), &[]).into(),
    }
}

/// Escapes the bytes that aren't UTF-8, and the characters that control a terminal, are invisible or change the
/// direction of text, apart from those that are `kept`.
fn escape(text: &[u8], kept: &[char]) -> String {
    let mut out = String::with_capacity(text.len());
    for chunk in text.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                _ if !console_values::is_deceptive(character) || kept.contains(&character) => {
                    out.push(character)
                }
                '\n' | '\r' | '\t' => out.extend(character.escape_default()),
                _ => {
                    for unit in character.encode_utf16(&mut [0; 2]) {
                        let _ = write!(out, "\\u{unit:04x}");
                    }
                }
            }
        }
        out += &crate::text::hex(chunk.invalid());
    }
    out
}

/// Text as it may reach a terminal.
pub(crate) fn safe(text: &[u8]) -> String {
    escape(text, &['\n', '\t']).replace(&*OWN_ESCAPE, "\x1b")
}

/// Escapes whatever `write` writes, and passes it on to `out`.
pub(crate) fn write_safely(
    out: &mut dyn Write,
    write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<()> {
    let mut text = Vec::new();
    write(&mut text)?;
    out.write_all(safe(&text).as_bytes())
}

/// Prints whatever `write` writes to standard output, and exits the program if that fails. If the reader has closed the
/// pipe, it exits without an error message.
pub(crate) fn write_out(write: impl FnOnce(&mut dyn Write) -> io::Result<()>) {
    progress::clear();
    let mut stdout = io::stdout().lock();
    let written = if IS_TAKEN.load(Ordering::Relaxed) {
        write_safely(&mut io::stderr(), write)
    } else if is_exact() {
        write(&mut stdout)
    } else {
        write_safely(&mut stdout, write)
    };
    match written.and_then(|()| stdout.flush()) {
        Ok(()) => {}
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => std::process::exit(EXIT_PIPE),
        Err(error) => {
            note!("Error: standard output: {}", gocompat::of_system(&error));
            std::process::exit(EXIT_ERROR.into());
        }
    }
}

/// Prints a line that need not be UTF-8.
pub(crate) fn say_bytes(line: &[u8]) {
    write_out(|out| out.write_all(line).and_then(|()| out.write_all(b"\n")));
}

/// Prints to standard error. The tool continues even if that is closed.
pub(crate) fn write_error(text: &[u8]) {
    progress::clear();
    let _ = io::stderr().write_all(safe(text).as_bytes());
}

/// Shows a count on standard error, each in place of the last. Without a terminal, only the final count is printed.
pub(crate) fn count_up(done: u32, of: u32) {
    if Stream::Error.is_terminal() || done == of {
        let end = if done == of { "\n" } else { "" };
        let _ = write!(io::stderr(), "\r{done} / {of}{end}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_our_own_sequences_reach_the_terminal() {
        let red = trusted("\x1b[31m");
        for (text, expected) in [
            ("grüße\n\t日本".as_bytes(), "grüße\n\t日本"),
            (format!("{red}a\x1b[31m").as_bytes(), "\x1b[31ma\\u001b[31m"),
            (b"\x1b]52;c;aWQK\x07", r"\u001b]52;c;aWQK\u0007"),
            (b"bad\rgood\x08\x7f", r"bad\rgood\u0008\u007f"),
            ("\u{9b}2J \u{202e}txt".as_bytes(), r"\u009b2J \u202etxt"),
            (b"\x9b2J", r"\x9b2J"),
        ] {
            assert_eq!(safe(text), expected);
        }
        assert_eq!(one_line("a\nb\tc"), r"a\nb\tc");
    }

    #[test]
    fn json_keeps_its_meaning() {
        let value = serde_json::json!({"\u{202e}": ["\\\u{9b}", "\x1b\x7f\r\n\u{2028}\u{e0041}"]});
        for text in [format!("{value}"), format!("{value:#}")] {
            let printed = safe(text.as_bytes());
            assert!(printed.is_ascii(), "{printed}");
            assert_eq!(
                serde_json::from_str::<serde_json::Value>(&printed).unwrap(),
                value
            );
        }
    }
}
