//! Completion at the prompt: commands, options, their values, and earlier arguments.
//!
//! Commands and options come from the clap grammar, so they are always complete. Bucket, key and node names
//! come from the same argument in the history, and not from the cluster, which may be down.

use std::{borrow::Cow, collections::BTreeSet};

use clap::{Arg, ArgAction, Command as Grammar};
use rustyline::{
    Context, Helper,
    completion::Completer,
    highlight::Highlighter,
    hint::{Hinter, HistoryHinter},
    history::SearchDirection,
    validate::Validator,
};

/// The number of earlier lines that are searched for arguments.
const HISTORY_LINES_MAX: usize = 500;

/// Completes the words of a line.
pub(crate) struct LineCompleter {
    grammar: Grammar,
    /// Commands of the prompt itself, with their possible arguments.
    prompt_commands: &'static [(&'static str, &'static [&'static str])],
    hinter: HistoryHinter,
}

/// The parsed part of the line before the word that is being completed.
struct ParsedLinePrefix<'g> {
    command: &'g Grammar,
    /// The number of positional arguments already given.
    positionals: usize,
    /// The option whose value is being completed.
    option: Option<&'g Arg>,
}

impl<'g> ParsedLinePrefix<'g> {
    /// Returns the positional argument that the next word would fill; `None` if that word is an
    /// option's value.
    fn next_positional(&self) -> Option<&'g Arg> {
        let argument = self.command.get_positionals().nth(self.positionals);
        argument.filter(|_| self.option.is_none())
    }
}

impl LineCompleter {
    pub(crate) fn new(
        mut grammar: Grammar,
        prompt_commands: &'static [(&'static str, &'static [&'static str])],
    ) -> Self {
        grammar.build();
        Self { grammar, prompt_commands, hinter: HistoryHinter::new() }
    }

    /// Returns the offset of the last word of `line`, and its possible completions.
    fn candidates(&self, line: &str, history: &[&str]) -> (usize, Vec<String>) {
        let start = line.rfind(char::is_whitespace).map_or(0, |at| at + 1);
        let (before, word) = line.split_at(start);
        let mut before: Vec<&str> = before.split_whitespace().collect();
        if before.first() == Some(&"quorate") {
            before.remove(0);
        }
        let mut found: BTreeSet<String> = BTreeSet::new();
        match before.as_slice() {
            [] => found.extend(self.prompt_commands.iter().map(|(verb, _)| (*verb).to_owned())),
            [verb] => {
                let own = self.prompt_commands.iter().find(|(own, _)| own == verb);
                found.extend(
                    own.into_iter().flat_map(|(_, rest)| rest.iter().map(ToString::to_string)),
                );
            }
            _ => {}
        }
        let parsed = self.parse_prefix(&before);
        match parsed.option {
            Some(option) => found.extend(possible_values(option)),
            None if word.starts_with('-') => found.extend(visible_option_names(parsed.command)),
            None => {
                let commands = parsed.command.get_subcommands();
                // After a positional argument, there can be no subcommand.
                let commands = commands.filter(|_| parsed.positionals == 0);
                found.extend(commands.map(|command| command.get_name().to_owned()));
                let argument = parsed.command.get_positionals().nth(parsed.positionals);
                found.extend(argument.into_iter().flat_map(possible_values));
            }
        }
        if let Some(argument) = parsed.next_positional()
            && !word.starts_with('-')
        {
            found.extend(self.argument_values_in_history(argument, history));
        }
        found.retain(|candidate| candidate.starts_with(word) && candidate != word);
        (start, found.into_iter().collect())
    }

    /// Returns the values that earlier lines have given for this argument, in any command.
    fn argument_values_in_history(&self, argument: &Arg, history: &[&str]) -> BTreeSet<String> {
        let mut used = BTreeSet::new();
        if argument.get_id() == "bucket" {
            used.insert("default".to_owned());
        }
        for line in history {
            let words: Vec<&str> = line.split_whitespace().collect();
            let words = words.strip_prefix(&["quorate"]).unwrap_or(&words);
            let given = words.iter().enumerate().filter(|(at, word)| {
                let awaited = self.parse_prefix(&words[..*at]).next_positional().map(Arg::get_id);
                !word.starts_with('-') && awaited == Some(argument.get_id())
            });
            used.extend(given.map(|(_, word)| (*word).to_owned()));
        }
        used
    }

    fn parse_prefix(&self, before: &[&str]) -> ParsedLinePrefix<'_> {
        let mut parsed = ParsedLinePrefix { command: &self.grammar, positionals: 0, option: None };
        for word in before {
            if parsed.option.take().is_some() {
                continue;
            }
            if let Some(name) = word.strip_prefix("--") {
                let mut arguments = parsed.command.get_arguments();
                let option = arguments.find(|argument| argument.get_long() == Some(name));
                parsed.option = option.filter(|option| takes_value(option));
            } else if let Some(inner) = parsed.command.find_subcommand(word) {
                parsed.command = inner;
                parsed.positionals = 0;
            } else if !word.starts_with('-') {
                parsed.positionals += 1;
            }
        }
        parsed
    }
}

fn takes_value(option: &Arg) -> bool {
    matches!(option.get_action(), ArgAction::Set | ArgAction::Append)
}

fn possible_values(argument: &Arg) -> Vec<String> {
    let values = argument.get_possible_values();
    values.iter().map(|value| value.get_name().to_owned()).collect()
}

fn visible_option_names(command: &Grammar) -> impl Iterator<Item = String> {
    let shown = command.get_arguments().filter(|argument| !argument.is_hide_set());
    shown.filter_map(|argument| Some(format!("--{}", argument.get_long()?)))
}

impl Completer for LineCompleter {
    type Candidate = String;

    fn complete(
        &self,
        line: &str,
        at: usize,
        context: &Context<'_>,
    ) -> rustyline::Result<(usize, Vec<String>)> {
        let history = context.history();
        let first = history.len().saturating_sub(HISTORY_LINES_MAX);
        let lines = (first..history.len())
            .filter_map(|at| history.get(at, SearchDirection::Forward).ok().flatten());
        let lines: Vec<Cow<'_, str>> = lines.map(|found| found.entry).collect();
        let lines: Vec<&str> = lines.iter().map(AsRef::as_ref).collect();
        let (start, mut found) = self.candidates(&line[..at], &lines);
        if let [one] = found.as_mut_slice() {
            one.push(' ');
        }
        Ok((start, found))
    }
}

impl Hinter for LineCompleter {
    type Hint = String;

    fn hint(&self, line: &str, at: usize, context: &Context<'_>) -> Option<String> {
        self.hinter.hint(line, at, context)
    }
}

impl Highlighter for LineCompleter {
    /// Shows the inline suggestion in dim text.
    fn highlight_hint<'h>(&self, hint: &'h str) -> Cow<'h, str> {
        Cow::Owned(format!("\x1b[2m{hint}\x1b[0m"))
    }
}

impl Validator for LineCompleter {}
impl Helper for LineCompleter {}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::arguments::Cli;

    fn candidates(line: &str) -> Vec<String> {
        let words = LineCompleter::new(Cli::command(), &[(":kill", &["n1", "n2"])]);
        let history = [
            "put carts anna milk",
            "get carts berta",
            "quorate put users x y",
            "ring stage weight n3 2",
        ];
        words.candidates(line, &history).1
    }

    #[test]
    fn completion_offers_commands_options_and_values() {
        assert_eq!(candidates("expl"), ["explain"]);
        assert_eq!(candidates("quorate ring stage re"), ["remove", "replace", "resize"]);
        assert_eq!(candidates("put b k v --slo"), ["--sloppy"]);
        assert_eq!(candidates("put b k v --sloppy "), ["false", "true"]);
        assert_eq!(candidates("--pin --output j"), ["json"]);
        assert_eq!(candidates("--output json clus"), ["cluster"]);
        assert_eq!(candidates("dev node k"), ["kill"]);
        assert_eq!(candidates("completions f"), ["fish"]);
        assert_eq!(candidates("get b k -"), candidates("get b k --"));
    }

    #[test]
    fn completion_offers_history_values_of_same_argument() {
        assert_eq!(candidates("put "), ["carts", "default", "users"]);
        assert_eq!(candidates("export de"), ["default"]);
        assert_eq!(candidates("put --w 2 carts be"), ["berta"]);
        assert_eq!(candidates("put carts berta an"), Vec::<String>::new());
        assert_eq!(candidates("ring stage leave "), ["n3"]);
        assert_eq!(
            candidates("cluster "),
            ["check", "finalize", "help", "status", "wait-converged"]
        );
    }

    #[test]
    fn completion_offers_prompt_commands() {
        assert_eq!(candidates(":"), [":kill"]);
        assert_eq!(candidates(":kill n"), ["n1", "n2"]);
        assert_eq!(candidates("nonsense --what "), Vec::<String>::new());
    }
}
