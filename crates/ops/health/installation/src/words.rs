//! Splits, expands and quotes command lines, using the syntax that systemd and shells have in common.

use std::path::Path;

/// Environment variables, in the order in which they were set.
pub(crate) type Env = Vec<(String, String)>;

pub(crate) fn get<'a>(env: &'a [(String, String)], name: &str) -> Option<&'a str> {
    let found = env.iter().find(|(key, _)| key == name);
    found.map(|(_, value)| value.as_str())
}

pub(crate) fn set(env: &mut Env, name: &str, value: &str) {
    env.retain(|(key, _)| key != name);
    env.push((name.to_owned(), value.to_owned()));
}

/// Like [`quote`], for a path.
pub fn quote_path(path: &Path) -> String {
    quote(&path.to_string_lossy())
}

/// Quotes a word for a shell, unless it is safe as it is.
pub fn quote(word: &str) -> String {
    let is_safe = |c: char| c.is_ascii_alphanumeric() || "_-+=/.,:@%".contains(c);
    match !word.is_empty() && word.chars().all(is_safe) {
        true => word.to_owned(),
        false => format!("'{}'", word.replace('\'', r"'\''")),
    }
}

/// Splits at white space outside of quotes, and removes the quotes.
pub(crate) fn split(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word = None::<String>;
    let mut open_quote = None;
    let mut chars = line.chars();
    while let Some(c) = chars.next() {
        match (c, open_quote) {
            ('\\', None | Some('"')) => word.get_or_insert_default().extend(chars.next()),
            ('"' | '\'', None) => {
                open_quote = Some(c);
                // Even empty quotes make a word.
                word.get_or_insert_default();
            }
            _ if open_quote == Some(c) => open_quote = None,
            (_, None) if c.is_whitespace() => words.extend(word.take()),
            _ => word.get_or_insert_default().push(c),
        }
    }
    words.extend(word);
    words
}

/// Splits text into lines, dropping comments and joining each line that ends in a backslash with the next.
pub(crate) fn lines(text: &str) -> Vec<String> {
    let mut all = Vec::new();
    let mut current = String::new();
    for line in text
        .lines()
        .filter(|line| !line.trim_start().starts_with(['#', ';']))
    {
        match line.trim_end().strip_suffix('\\') {
            Some(start) => current.push_str(start),
            None => all.push((std::mem::take(&mut current) + line).trim().to_owned()),
        }
    }
    all.push(current.trim().to_owned());
    all
}

pub(crate) fn is_name(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

/// Expands variables such as `${NAME}`, where `open` and `close` are the brackets around the name. If `value` returns
/// `None` for a name, that variable is left unexpanded. `$$` stands for one dollar sign.
pub(crate) fn expand(text: &str, [open, close]: [char; 2], value: &dyn Fn(&str) -> Option<String>) -> String {
    let mut done = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('$') {
        done.push_str(before);
        let variable = after.strip_prefix(open).and_then(|inner| inner.split_once(close));
        let known = variable.and_then(|(name, tail)| Some((value(name)?, tail)));
        if let Some((replacement, tail)) = known {
            done.push_str(&replacement);
            rest = tail;
        } else {
            done.push('$');
            rest = after.strip_prefix('$').unwrap_or(after);
        }
    }
    done + rest
}

/// Returns the server's flags if `words` is a command line that runs the server. Returns `None` for any other command,
/// including our other programs.
pub(crate) fn server_args(words: &[String]) -> Option<&[String]> {
    let (program, args) = words.split_first()?;
    let name = program.rsplit('/').next()?;
    let args = match args.first() {
        Some(word) if word == "server" && name.starts_with("mainstay") => &args[1..],
        _ if name == "etcd" || (name.starts_with("mainstay") && !has_command(args)) => args,
        _ => return None,
    };
    let is_flag = |word: &String| word.starts_with('-');
    args.first().is_none_or(is_flag).then_some(args)
}

/// Whether some word is neither a flag nor the value of a server's flag, as in `mainstay --endpoints=a watch`.
fn has_command(args: &[String]) -> bool {
    let takes_value = |word: &str| word.starts_with('-') && config::is_flag(word.trim_start_matches('-'));
    args.windows(2)
        .any(|pair| !pair[1].starts_with('-') && !takes_value(&pair[0]))
}

/// Extracts the server's flags from a command. The command may run the server directly, through a wrapper such as
/// `nice`, or in a short `sh -c` script. Any variables that the command sets are added to `env`.
pub(crate) fn unwrap_server(words: &[String], env: &mut Env) -> Result<Vec<String>, String> {
    let program = words.first().and_then(|word| word.rsplit('/').next());
    if let (Some("sh" | "bash" | "dash"), [_, option, script, ..]) = (program, words)
        && option.starts_with('-')
        && option.ends_with('c')
    {
        return run_script(script, env);
    }
    let is_wrapper = program.is_some_and(|name| {
        name.contains('=') || ["exec", "env", "nice", "ionice", "taskset", "chrt", "numactl"].contains(&name)
    });
    // We don't parse a wrapper's own arguments, so the server's command may start at any word.
    let starts = if is_wrapper { words.len() } else { 1 };
    for start in 0..starts.min(words.len()) {
        if let Some(args) = server_args(&words[start..]) {
            let assignments = words[..start].iter().filter_map(|word| word.split_once('='));
            assignments.for_each(|(name, value)| set(env, name, value));
            return Ok(args.to_vec());
        }
    }
    Err(format!("it runs {}", program.unwrap_or("nothing")))
}

/// Follows a script's assignments up to the line that starts the server. A value that only a shell could compute keeps
/// its dollar sign, so that `launch` can reject it if it ends up in an important setting.
fn run_script(script: &str, env: &mut Env) -> Result<Vec<String>, String> {
    for line in lines(script) {
        let words: Vec<String> = split(&line)
            .iter()
            .map(|word| expand_shell_word(word, env))
            .collect();
        match words.as_slice() {
            [word, ..] if word == "." || word == "source" => {
                return Err("its script reads another file".into());
            }
            [word, assignment, ..] if word == "export" => {
                if let Some((name, value)) = assignment.split_once('=') {
                    set(env, name, value);
                }
            }
            [assignment] if assignment.contains('=') => {
                if let Some((name, value)) = assignment.split_once('=') {
                    set(env, name, value);
                }
            }
            // Nested scripts are not followed, which also guarantees that the recursion ends.
            [word, ..] if word.ends_with("sh") => {}
            _ => {
                if let Ok(args) = unwrap_server(&words, env) {
                    return Ok(args);
                }
            }
        }
    }
    Err("its script does not start the server directly".into())
}

/// Expands a `$NAME` that reaches to the end of the word, or else every `${NAME}` in it.
fn expand_shell_word(word: &str, env: &[(String, String)]) -> String {
    let value_of = |name: &str| get(env, name).map(str::to_owned);
    let (start, name) = word.split_once('$').unwrap_or((word, ""));
    match value_of(name) {
        Some(value) => start.to_owned() + &value,
        None => expand(word, ['{', '}'], &value_of),
    }
}
