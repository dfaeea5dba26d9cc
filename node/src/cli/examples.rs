//! The examples of a command. They are declared with the command, and end its help text.

/// The text for `#[command(after_help = ..)]`. Each line is what follows `quorate`.
pub(crate) fn examples(lines: &[&str]) -> String {
    format!("Examples:\n  quorate {}", lines.join("\n  quorate "))
}

/// The examples in the help text of a command, as they are typed.
pub(crate) fn examples_of(command: &clap::Command) -> Vec<String> {
    let help = command.get_after_help().map(ToString::to_string);
    let lines = help.iter().flat_map(|help| help.lines().skip(1));
    lines.map(|line| line.trim_start().to_owned()).collect()
}
