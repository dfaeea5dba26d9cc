//! Lists the commands in groups in `quorate --help`, and shortens the global options in all other help.
//!
//! clap has no headings for subcommands, so this module writes a help template. A group is one of
//! the enums that the grammar consists of: a new command appears in the group that declares it.

use std::fmt::Write as _;

use clap::{Arg, Command as Grammar, Subcommand as _};

use crate::{
    arguments::ShellOrManualCommand, bulk::BulkCommand, cluster::ClusterCommand, data::DataCommand,
    maintenance::MaintenanceCommand, node_setup::NodeSetupCommand,
};

/// Returns whether a group declares the command with this name.
type HasSubcommandFn = fn(&str) -> bool;

/// The groups with their titles, in the order of the help text.
const GROUPS: [(&str, HasSubcommandFn); 6] = [
    ("Data", DataCommand::has_subcommand),
    ("Import, export and backup", BulkCommand::has_subcommand),
    ("Buckets, cluster and ring", ClusterCommand::has_subcommand),
    ("Maintenance", MaintenanceCommand::has_subcommand),
    ("Running nodes", NodeSetupCommand::has_subcommand),
    ("Shell and manual", ShellOrManualCommand::has_subcommand),
];

/// Changes the help texts. Parsing is not affected.
pub(super) fn with_grouped_help(grammar: Grammar) -> Grammar {
    let template = top_level_template(&grammar);
    let globals = grammar.get_arguments().filter_map(Arg::get_long).map(|name| format!("--{name}"));
    let header = grammar.get_styles().get_header();
    let inner = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{{all-args}}\n\n\
         {header}Global options:{header:#} {} (see `quorate --help`){{after-help}}",
        globals.collect::<Vec<_>>().join(", ")
    );
    // Subcommands inherit the global options as they are, so these must be hidden at the top too.
    with_subcommand_template(grammar.mut_args(|option| option.hide(true)), &inner)
        .help_template(template)
}

fn with_subcommand_template(outer: Grammar, template: &str) -> Grammar {
    outer.mut_subcommands(|inner| {
        with_subcommand_template(inner, template).help_template(template.to_owned())
    })
}

fn top_level_template(grammar: &Grammar) -> String {
    let styles = grammar.get_styles();
    let header = styles.get_header();
    let literal = styles.get_literal();
    let visible = || grammar.get_subcommands().filter(|command| !command.is_hide_set());
    let width = visible().map(|command| command.get_name().len()).max().unwrap_or(0);
    let mut text = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (title, declares) in GROUPS {
        let _ = writeln!(text, "\n{header}{title}:{header:#}");
        for command in visible().filter(|command| declares(command.get_name())) {
            let name = command.get_name();
            let about = command.get_about();
            let about = about.map_or_default(ToString::to_string);
            let _ = writeln!(text, "  {literal}{name:width$}{literal:#}  {about}");
        }
    }
    let globals = Grammar::new("").args(grammar.get_arguments()).disable_help_flag(true);
    let globals = globals.max_term_width(100).help_template("{options}").render_help();
    let _ = write!(
        text,
        "\n{header}Global options:{header:#}\n{}\n{header}Options:{header:#}\n{{options}}\n\n\
         `quorate help COMMAND` describes one command, with examples.\n\
         `quorate help ring` explains how to add, replace and remove nodes.",
        globals.ansi()
    );
    text
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::arguments::Cli;

    #[test]
    fn help_lists_each_command_in_one_group() {
        let help = with_grouped_help(Cli::command()).render_help().to_string();
        for command in Cli::command().get_subcommands() {
            let name = command.get_name();
            let groups = GROUPS.iter().filter(|(_, declares)| declares(name));
            assert_eq!(groups.count(), 1, "{name}");
            let listed = help.matches(&format!("\n  {name} ")).count();
            assert_eq!(listed, usize::from(!command.is_hide_set()), "{name}: {help}");
        }
        assert!(help.contains("\nData:\n  put ") && help.contains("--profile"), "{help}");
    }
}
