//! The usage examples at the end of each command's help text.

/// Returns the text for `#[command(after_help = ..)]`. Each line is prefixed with `quorate`.
pub(crate) fn examples(lines: &[&str]) -> String {
    format!("Examples:\n  quorate {}", lines.join("\n  quorate "))
}

/// Extracts the example command lines from a command's help text.
pub(crate) fn extract_examples(command: &clap::Command) -> Vec<String> {
    let help = command.get_after_help().map(ToString::to_string);
    let lines = help.iter().flat_map(|help| help.lines().skip(1));
    lines.map(|line| line.trim_start().to_owned()).collect()
}
