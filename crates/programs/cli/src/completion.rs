//! The command `completion`: prints a script with which a shell completes commands and flags.

use clap_complete::Shell;

use crate::flags::{Command, command};
use crate::{EXIT_ERROR, Failure};

/// The `completion` command, which `etcdctl` and `etcdutl` share.
pub(crate) const COMPLETION: Command = command(
    &["completion"],
    "[bash|elvish|fish|powershell|zsh]",
    "Prints a shell completion script for this tool (for 'mainstay' itself, run 'mainstay completion')",
);

/// Prints the script for a shell.
pub(crate) fn print(program: clap::Command, args: &[String]) -> Result<(), Failure> {
    let failed = |text: String| Failure::new(EXIT_ERROR, text);
    let [shell] = args else {
        return Err(failed(format!("accepts 1 arg(s), received {}", args.len())));
    };
    let known = shell.parse();
    let shell = known.map_err(|_| {
        failed(format!(
            "unknown shell {shell:?}: give one of {}",
            COMPLETION.usage
        ))
    })?;
    say!("{}", script(program, shell).trim_end());
    Ok(())
}

fn script(mut program: clap::Command, shell: Shell) -> String {
    let name = program.get_name().to_string();
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut program, name, &mut script);
    let script = String::from_utf8_lossy(&script);
    match shell {
        Shell::Bash => without_flags(&script),
        _ => script.into_owned(),
    }
}

/// Patches the bash script to offer flags only once a dash has been typed, as the other shells do. Otherwise the
/// subcommands would be lost among the flags.
fn without_flags(script: &str) -> String {
    script
        .replacen(
            "    opts=\"\"\n",
            "    opts=\"\"\n    local hidden=\"-*\"\n    [[ \"${cur}\" == -* ]] && hidden=\"\"\n",
            1,
        )
        .replace(
            "compgen -W \"${opts}\"",
            "compgen -X \"${hidden}\" -W \"${opts}\"",
        )
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum;

    use super::*;

    #[test]
    fn every_tool_has_a_script_for_every_shell() {
        for tool in crate::commands() {
            for shell in Shell::value_variants() {
                let script = script(tool.clone(), *shell);
                let last = tool.get_subcommands().last().unwrap().get_name();
                assert!(script.contains(last), "{shell}: {script}");
            }
        }
    }

    #[test]
    fn bash_completes_flags_only_after_a_dash() {
        let [ctl, _, _] = crate::commands();
        let script = script(ctl, Shell::Bash);
        assert!(script.contains("local hidden=\"-*\""), "{script}");
        let mut lists = script.lines().filter(|line| line.contains("\"${opts}\" --"));
        assert!(lists.all(|line| line.contains("-X \"${hidden}\"")), "{script}");
        assert!(script.contains("-X \"${hidden}\""), "{script}");
    }
}
