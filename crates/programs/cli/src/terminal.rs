//! Output for people: colour, wrapped text, questions, and short forms of keys, values and times.

use std::fmt::Display;
use std::io::{IsTerminal, stdin};

use clap::builder::styling::{AnsiColor, Style};
use console_values::{Format, Mask, Value};
pub(crate) use console_values::{count, shown};

pub(crate) use crate::screen::width;
use crate::screen::{self, Stream, trusted};
use crate::{EXIT_ERROR, Failure};

pub(crate) const GOOD: Style = AnsiColor::Green.on_default().bold();
pub(crate) const WARNING: Style = AnsiColor::Yellow.on_default().bold();
pub(crate) const BAD: Style = AnsiColor::Red.on_default().bold();
pub(crate) const NAME: Style = AnsiColor::Blue.on_default().bold();
pub(crate) const FAINT: Style = Style::new().dimmed();

/// Styles text for standard output.
pub(crate) fn paint(style: Style, text: impl Display) -> String {
    paint_for(Stream::Out, style, text)
}

/// Styles text if `stream` is a terminal and the user hasn't turned colour off (<https://no-color.org>).
pub(crate) fn paint_for(stream: Stream, style: Style, text: impl Display) -> String {
    let variable = |name| std::env::var_os(name).unwrap_or_default();
    match stream.is_terminal() && variable("NO_COLOR").is_empty() && variable("TERM") != "dumb" {
        true => format!("{}{text}{}", trusted(style), trusted(style.render_reset())),
        false => text.to_string(),
    }
}

/// Breaks text at spaces so that it fits in `width` columns, given that each line starts at column `indent`. The first
/// line is returned without its indentation.
pub(crate) fn wrap(text: &str, indent: usize, width: usize) -> String {
    let mut wrapped = String::new();
    let mut column = indent;
    for word in screen::one_line(text).split(' ') {
        let length = word.chars().count();
        if column > indent && column + 1 + length > width {
            wrapped += &format!("\n{:indent$}", "");
            column = indent;
        } else if column > indent {
            wrapped.push(' ');
            column += 1;
        }
        wrapped += word;
        column += length;
    }
    wrapped
}

/// Like [`wrap`] for the terminal's width. Text that goes to a pipe stays on one line.
pub(crate) fn fit(text: &str, indent: usize) -> String {
    width().map_or_else(
        || screen::one_line(text).into_owned(),
        |width| wrap(text, indent, width),
    )
}

/// Asks a question at the terminal, and fails unless the user agrees. Without a terminal, it fails without asking.
pub(crate) fn confirm(question: &str) -> Result<(), Failure> {
    let refused = Failure::new(EXIT_ERROR, "nothing was changed");
    if !stdin().is_terminal() {
        return Err(refused.with_tip("there is no terminal to ask at, so add --yes to go ahead"));
    }
    screen::write_error(format!("{question} [y/N] ").as_bytes());
    let mut answer = String::new();
    stdin().read_line(&mut answer)?;
    match answer.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(refused),
    }
}

/// A value in one line of up to `chars_max` characters. Secrets are masked as in the web console, because the user
/// didn't ask to see this particular value.
pub(crate) fn brief(mask: &Mask, key: &[u8], value: &[u8], chars_max: usize) -> String {
    let value = Value::new(mask, key, value);
    let text = match (value.format(), value.document()) {
        (Format::Json | Format::Yaml, Some(document)) => document.to_string(),
        (Format::Json | Format::Yaml | Format::Text | Format::Hidden, _) => {
            value.text().split_whitespace().collect::<Vec<_>>().join(" ")
        }
        _ => format!("‹{}›", value.label()),
    };
    console_values::shorten(&text, chars_max)
}

/// How long ago a Unix time was, such as "3 minutes ago".
pub(crate) fn ago(time: i64) -> String {
    let seconds = usize::try_from(backup::now().saturating_sub(time)).unwrap_or(0);
    let (unit, noun) = match seconds {
        0 => return "just now".to_owned(),
        1..120 => (1, "second"),
        120..7200 => (60, "minute"),
        7200..172_800 => (3600, "hour"),
        _ => (86_400, "day"),
    };
    format!("{} ago", count(seconds / unit, noun))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrapped_lines_fit_and_keep_their_indentation() {
        assert_eq!(wrap("one two three", 2, 9), "one two\n  three");
        assert_eq!(wrap("one two three", 2, 8), "one\n  two\n  three");
        assert_eq!(wrap("unbreakable", 2, 4), "unbreakable");
    }

    #[test]
    fn neither_keys_nor_values_can_control_the_terminal_or_show_a_password() {
        assert_eq!(shown("städte/köln".as_bytes()), "städte/köln");
        assert_eq!(shown(b"a\x1b[2J"), r#""a\x1b[2J""#);
        assert!(!brief(&Mask::default(), b"a", b"x\x1b[2Jy\nz", 40).contains(['\x1b', '\n']));
        let masked = brief(
            &Mask::default(),
            b"a",
            br#"{"pool": 3, "password": "hunter2"}"#,
            60,
        );
        assert!(
            masked.contains(r#""pool":3"#) && !masked.contains("hunter2"),
            "{masked}"
        );
    }
}
