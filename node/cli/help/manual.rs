//! The built-in manual: a cheat sheet, man pages and shell completions.
//!
//! All three are generated from the clap grammar that also parses commands, so they cannot become
//! outdated. A test parses every example.

use std::{ffi::OsString, fs, io};

use clap::{
    Command as Grammar, CommandFactory as _,
    error::{ContextKind, ErrorKind},
};
use serde_json::json;

use super::{command_groups, other_systems::equivalent_commands};
use crate::{
    arguments::{Cli, Command, ManualCommand},
    cluster::{ClusterCommand, RingCommand},
    failure::Failure,
    help_examples::extract_examples,
    terminal::output::{CommandOutput, print_to_stderr},
};

/// Returns the grammar of the command line, with its help texts. It hides the global options, so man pages
/// and completions use `Cli::command`.
pub(crate) fn build_clap_command() -> Grammar {
    command_groups::with_grouped_help(Cli::command())
}

/// Returns the error for an unknown command, which suggests the most similar one. `None` if the
/// command exists.
pub(crate) fn unknown_command_error(command: &Command) -> Option<Failure> {
    let (group, words) = if let Command::Other(words) = command {
        ("", words)
    } else if let Command::Cluster(ClusterCommand::Ring(RingCommand::Other(words))) = command {
        ("ring ", words)
    } else {
        return None;
    };
    let word = words.first().map_or("", String::as_str);
    let typed = group.split_whitespace().chain(words.iter().map(String::as_str));
    if let Some(commands) = equivalent_commands(typed) {
        return Some(suggest_commands(&format!("{group}{word}"), commands));
    }
    let suggestion = match closest_command(group.trim_end(), word) {
        Some(suggestion) => format!("; did you mean `{group}{suggestion}`?"),
        None => format!("; see quorate {group}--help"),
    };
    Some(Failure::usage(format!("there is no command `{group}{word}`{suggestion}")))
}

/// Returns the error for a subcommand that clap has rejected, if it is a command of another system. `words`
/// are the arguments of the program.
pub(crate) fn other_systems_command_error(
    error: &clap::Error,
    words: &[OsString],
) -> Option<Failure> {
    let unknown = error.get(ContextKind::InvalidSubcommand)?.to_string();
    let grammar = Cli::command();
    // Global options and their values may precede the command.
    let words = words.iter().filter_map(|word| word.to_str());
    let words =
        words.skip_while(|word| *word != unknown && grammar.find_subcommand(word).is_none());
    let mut typed: Vec<&str> = words.take_while(|word| *word != unknown).collect();
    typed.push(&unknown);
    let commands = equivalent_commands(typed.iter().copied())?;
    (error.kind() == ErrorKind::InvalidSubcommand)
        .then(|| suggest_commands(&typed.join(" "), commands))
}

fn suggest_commands(unknown: &str, commands: &[&str]) -> Failure {
    let commands = commands.join("` or `");
    Failure::usage(format!("there is no command `{unknown}`; did you mean `{commands}`?"))
}

/// Returns the command in or below `group` whose name is closest to `word`, if one is close enough.
fn closest_command(group: &str, word: &str) -> Option<String> {
    let grammar = Cli::command();
    let outer = match group {
        "" => &grammar,
        group => grammar.find_subcommand(group)?,
    };
    let near = visible_subcommands(outer, "").into_iter().map(|(path, command)| {
        let depth = path.matches(' ').count();
        (strsim::osa_distance(command.get_name(), word), depth, path)
    });
    // Suggest the command with the smallest edit distance; among equals, the one with the shortest full name.
    let (change, _, path) = near.min()?;
    // Suggest it only if at most a third of the letters differ.
    (3 * change <= word.len()).then_some(path)
}

/// All visible commands below `outer`, each with its path, in the order of the help texts.
fn visible_subcommands<'a>(outer: &'a Grammar, path: &str) -> Vec<(String, &'a Grammar)> {
    let mut found = Vec::new();
    for inner in outer.get_subcommands().filter(|inner| !inner.is_hide_set()) {
        let path = format!("{path} {}", inner.get_name());
        found.push((path.trim_start().to_owned(), inner));
        found.extend(visible_subcommands(inner, &path));
    }
    found
}

impl ManualCommand {
    pub(crate) fn run(&self, out: &mut CommandOutput) -> Result<(), Failure> {
        match self {
            Self::Cheat => print_cheat_sheet(out),
            Self::Completions { shell } => {
                let mut script = Vec::new();
                clap_complete::generate(*shell, &mut Cli::command(), "quorate", &mut script);
                out.write_bytes(&script)
            }
            Self::Man { dir } => {
                fs::create_dir_all(dir).map_err(|error| cannot_write_error(dir, &error))?;
                let written = clap_mangen::generate_to(Cli::command(), dir);
                written.map_err(|error| cannot_write_error(dir, &error))?;
                print_to_stderr(&format!(
                    "wrote the manual to {0}; man {0}/quorate.1 shows the first page",
                    dir.display()
                ));
                Ok(())
            }
        }
    }
}

fn cannot_write_error(dir: &std::path::Path, error: &io::Error) -> Failure {
    Failure::usage(format!("cannot write to {}: {error}", dir.display()))
}

/// Prints the description of each command, followed by its examples.
fn print_cheat_sheet(out: &mut CommandOutput) -> Result<(), Failure> {
    let grammar = build_clap_command();
    out.begin_item_stream();
    for (name, command) in visible_subcommands(&grammar, "") {
        let about = command.get_about();
        let about = about.map_or_default(ToString::to_string);
        for (at, text) in extract_examples(command).iter().enumerate() {
            let title = if at == 0 { format!("{about}\n") } else { String::new() };
            out.print_item(
                || json!({ "command": name, "example": text, "about": about }),
                || format!("{title}    {text}"),
            )?;
        }
    }
    out.flush()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use clap::Parser as _;

    /// Returns the text of every Markdown file at or below `path`.
    fn markdown_texts(path: &Path) -> Vec<String> {
        if path.is_dir() {
            let paths = fs::read_dir(path).unwrap().map(|it| it.unwrap().path());
            paths.flat_map(|path| markdown_texts(&path)).collect()
        } else if path.extension().is_some_and(|extension| extension == "md") {
            vec![fs::read_to_string(path).unwrap()]
        } else {
            Vec::new()
        }
    }

    /// Returns all command lines that the README and the documentation show.
    fn documented_commands() -> Vec<String> {
        let node = Path::new(env!("CARGO_MANIFEST_DIR"));
        let paths = ["../README.md", "../benches/README.md", "docs"];
        let texts = paths.map(|path| markdown_texts(&node.join(path))).concat();
        let lines = texts.iter().flat_map(|text| text.lines());
        let commands = lines.filter_map(|line| {
            let typed = line.trim_start().trim_start_matches("$ ");
            let is_code = line.starts_with("    ") || line.starts_with("$ ");
            let in_chapter = line.starts_with("quorate ");
            (typed.starts_with("quorate ") && (is_code || in_chapter)).then_some(typed)
        });
        let ends = [" #", " >", " 2>", " 2>", " |", " &", ";", " \\"];
        let whole = commands.map(|text| {
            let end = ends.iter().filter_map(|end| text.find(end)).min();
            text[..end.unwrap_or(text.len())].to_owned()
        });
        whole.collect()
    }

    #[test]
    fn documented_commands_parse() {
        let documented = documented_commands();
        assert!(documented.len() > 30, "{documented:?}");
        for text in documented {
            let words = shlex::split(&text).unwrap();
            let cli = Cli::try_parse_from(words).unwrap_or_else(|e| panic!("{text}: {e}"));
            assert!(unknown_command_error(&cli.command).is_none(), "{text}");
        }
    }

    #[test]
    fn misspelt_command_gets_suggestion() {
        assert_eq!(closest_command("", "exprot").as_deref(), Some("export"));
        assert_eq!(closest_command("", "dlete").as_deref(), Some("delete"));
        assert_eq!(closest_command("ring", "comit").as_deref(), Some("commit"));
        assert_eq!(closest_command("", "plan").as_deref(), Some("ring plan"));
        assert_eq!(closest_command("", "jion").as_deref(), Some("ring stage join"));
        assert_eq!(closest_command("", "frobnicate"), None);
        assert_eq!(closest_command("", ""), None);
    }

    #[test]
    fn every_command_has_help_example() {
        let grammar = build_clap_command();
        let found = visible_subcommands(&grammar, "");
        assert!(found.len() > 40);
        for (name, command) in found {
            let is_group = command.is_subcommand_required_set();
            assert_eq!(extract_examples(command).is_empty(), is_group, "{name}");
        }
    }

    #[test]
    fn help_examples_parse_as_their_own_command() {
        for (name, command) in visible_subcommands(&build_clap_command(), "") {
            for text in extract_examples(command) {
                let text = text.split(" > ").next().unwrap();
                let cli = Cli::try_parse_from(text.split(' '));
                let cli = cli.unwrap_or_else(|error| panic!("{error}"));
                assert!(unknown_command_error(&cli.command).is_none(), "{text}");
                assert!(text.contains(&name), "{text} is no example of {name}");
            }
        }
    }
}
