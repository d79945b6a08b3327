//! The parts of the help that clap does not derive: the short first page (`yard -h`), the overview
//! of all commands by category (`yard --help`), and the examples.

use clap::Command;
use std::ffi::OsString;

/// The everyday commands, which `yard` and `yard -h` list.
const COMMON_COMMANDS: [&str; 12] = [
    "run", "submit", "ls", "show", "why", "logs", "top", "exec", "cancel", "files", "login", "dev",
];

const FIRST_PAGE_FOOTER: &str = "\
Example: yard run --gpus 1 --code . -- python3 train.py

`yard --help` lists all commands and the global options.
`yard help COMMAND` shows the flags and examples of a command.";

/// A command group without examples of its own shows one example from each of its subcommands, up
/// to this many.
const GROUP_EXAMPLES_MAX: usize = 3;

/// The headings of `yard --help` in order, each with the space-separated names of its commands.
pub(super) const HELP_CATEGORIES: [(&str, &str); 6] = [
    (
        "Run jobs",
        "run submit plan wait cancel retry set hold release suspend resume requeue checkpoint \
         rehearse report exec step forward notebook ssh rm",
    ),
    (
        "Inspect jobs",
        "ui ls show why logs top stacks metrics results diff experiment tensorboard events",
    ),
    ("Manage data", "data files items mount fileserver secret image"),
    (
        "Administer the cluster",
        "node pool machine queue workspace user service share reserve reservation scheduler \
         cluster usage cost budget audit",
    ),
    ("Run daemons", "deploy dev coordinator agent provider portal"),
    ("Set up and get help", "login config init import slurm schema completion doctor explain help"),
];

/// The examples of all commands. Blank lines separate the sections, one per command. A section has
/// a header such as `[node drain]`, followed by comments and command lines.
const EXAMPLES: &str = include_str!("examples.txt");

/// The summary of `yard help`, a command that clap adds only while it parses.
const HELP_SUMMARY: &str = "Print this overview, or the help and examples of a command";

pub(super) const OVERVIEW_FOOTER: &str = "\
Examples:
  # Start a cluster on this machine, and run a job on two nodes
  yard dev --detach
  yard run --nodes 2 -- hostname
  # Show the flags and examples of a command
  yard help node drain

Select a job by id (812), name, `last` or `@2` (your second-latest), and array tasks as '812[3-7]'.
`-` reads a list of jobs from stdin. Durations and sizes need a unit: 90s, 12h, 2d, 64GiB.

Exit codes: 0 success, 1 rejected, 64 usage error or invalid job file, 66 not found,
69 no coordinator reachable, 77 permission denied. `run` and `wait` exit with the job's code.";

/// Returns the definition of all commands with their examples and help templates. If `arguments`
/// contain `--help` or `help`, the top-level help is the overview of all commands. Otherwise it is
/// the short first page.
pub(super) fn command_with_help(arguments: &[OsString]) -> Command {
    let parent_path = "";
    let root = super::command().mut_subcommands(|command| with_examples(command, parent_path));
    let heading = "{about-with-newline}\n{usage-heading} {usage}\n";
    if arguments.iter().any(|argument| argument == "--help" || argument == "help") {
        let commands = render_overview(&root);
        let template =
            format!("{heading}\nCommands:\n{commands}\nOptions:\n{{options}}{{after-help}}");
        root.help_template(template).after_help(OVERVIEW_FOOTER)
    } else {
        let commands = render_common_commands(&root);
        root.help_template(format!("{heading}\nCommon commands:\n{commands}\n{FIRST_PAGE_FOOTER}"))
    }
}

fn render_common_commands(root: &Command) -> String {
    let commands = COMMON_COMMANDS.iter().filter_map(|name| root.find_subcommand(name));
    let rows =
        commands.map(|command| format!("  {:<7} {}\n", command.get_name(), summary(command)));
    rows.collect::<Vec<_>>().concat()
}

/// Renders all commands by category. Scripts can parse the result like clap's own list: it has no
/// blank line, and only commands are indented by two spaces.
fn render_overview(root: &Command) -> String {
    let mut lines = Vec::new();
    for (title, names) in HELP_CATEGORIES {
        lines.push(format!(" {title}:\n"));
        for name in names.split(' ') {
            let description =
                root.find_subcommand(name).map_or_else(|| HELP_SUMMARY.into(), summary);
            lines.push(format!("  {name:<12} {description}\n"));
        }
    }
    lines.concat()
}

/// The one-line description of a command, with its aliases.
pub(super) fn summary(command: &Command) -> String {
    let about = command.get_about().map(ToString::to_string).unwrap_or_default();
    command.get_visible_aliases().fold(about, |text, alias| format!("{text} (alias: {alias})"))
}

/// Adds the examples to a command and its subcommands. `parent_path` is the path of the enclosing
/// command, such as `node`; it is empty at the top level.
fn with_examples(command: Command, parent_path: &str) -> Command {
    let path = format!("{parent_path} {}", command.get_name());
    let path = path.trim_start();
    let text = examples(path).map_or_else(|| group_examples(&command, path), String::from);
    command
        .mut_subcommands(|subcommand| with_examples(subcommand, path))
        .after_help(format!("Examples:\n  {}", text.replace('\n', "\n  ")))
}

/// Returns the examples for a command group that has none of its own. Each subcommand contributes
/// its first example with the preceding comment, up to [`GROUP_EXAMPLES_MAX`] examples in total.
fn group_examples(group: &Command, path: &str) -> String {
    let sections = group
        .get_subcommands()
        .filter_map(|subcommand| examples(&format!("{path} {}", subcommand.get_name())));
    let mut lines = Vec::new();
    for section in sections.take(GROUP_EXAMPLES_MAX) {
        let comment_line_count = section.lines().take_while(|line| line.starts_with('#')).count();
        lines.extend(section.lines().take(comment_line_count + 1));
    }
    lines.join("\n")
}

/// The examples of the command with this path, such as `node drain`.
pub(super) fn examples(path: &str) -> Option<&'static str> {
    example_sections().find(|(name, _)| *name == path).map(|(_, text)| text)
}

/// The command path and the text of each section of the examples.
fn example_sections() -> impl Iterator<Item = (&'static str, &'static str)> {
    let sections = EXAMPLES.trim_end().split("\n\n");
    sections.filter_map(|section| section.strip_prefix('[')?.split_once("]\n"))
}

/// A command and all visible commands below it except `help`, each with its path.
#[cfg(test)]
pub(super) fn command_and_descendants<'a>(
    command: &'a Command,
    path: &str,
) -> Vec<(String, &'a Command)> {
    let mut commands = vec![(path.to_string(), command)];
    for child in command.get_subcommands() {
        if !child.is_hide_set() && child.get_name() != "help" {
            commands.extend(command_and_descendants(
                child,
                format!("{path} {}", child.get_name()).trim_start(),
            ));
        }
    }
    commands
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{Cli, command};
    use clap::error::ErrorKind;

    /// Parses a command line that must fail. Clap also returns the help text as an error.
    fn parse_error(line: &str) -> clap::Error {
        let version = "1";
        let long_version = "1";
        Cli::parse_arguments(version, long_version, line.split(' ').map(OsString::from))
            .unwrap_err()
    }

    /// Extracts the arguments of each `yard` command from a shell line, which may have single
    /// quotes, pipes and redirections.
    fn yard_invocations(line: &str) -> Vec<Vec<String>> {
        let mut is_quoted = false;
        let words = line.split(|c: char| {
            is_quoted ^= c == '\'';
            c == ' ' && !is_quoted
        });
        let words: Vec<&str> = words.collect();
        let mut invocations = Vec::new();
        for segment in words.split(|word| ["|", "<", ">"].contains(word)) {
            if segment.first() == Some(&"yard") {
                invocations.push(segment.iter().map(|word| word.replace('\'', "")).collect());
            }
        }
        invocations
    }

    /// The path of the command that the arguments select.
    fn selected_command_path(arguments: &[String]) -> String {
        let parsed = command().try_get_matches_from(arguments);
        let matches = parsed.unwrap_or_else(|error| panic!("{arguments:?}: {error}"));
        let levels =
            std::iter::successors(matches.subcommand(), |(_, submatches)| submatches.subcommand());
        levels.map(|(name, _)| name).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn every_command_and_argument_has_self_contained_help() {
        let root = command();
        for (path, command) in command_and_descendants(&root, "") {
            let arguments = command
                .get_arguments()
                .map(|argument| (argument.get_id().as_str(), argument.get_help()));
            for (name, help) in arguments.chain([("", command.get_about())]) {
                let help = help.map(ToString::to_string).unwrap_or_default();
                // A help text must exist, and must not begin by referring to the previous one.
                let first_word = help.split(' ').next().unwrap();
                assert!(
                    !["", "It", "Its", "Of"].contains(&first_word),
                    "yard {path} {name}: {help:?}"
                );
            }
        }
    }

    #[test]
    fn every_command_shows_examples_that_the_parser_accepts() {
        let root = command_with_help(&[]);
        for (path, command) in command_and_descendants(&root, "").into_iter().skip(1) {
            let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            let text = help.strip_prefix("Examples:\n").unwrap_or_default();
            let lines = text.lines().map(str::trim);
            let lines: Vec<&str> =
                lines.filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
            assert!(!lines.is_empty(), "yard {path} has no example");
            for line in lines {
                let runs_command = |arguments: &Vec<String>| {
                    format!("{} ", selected_command_path(arguments))
                        .starts_with(&format!("{path} "))
                };
                let invocation_count =
                    yard_invocations(line).into_iter().filter(runs_command).count();
                assert!(invocation_count > 0, "not an example of {path}: {line}");
            }
        }
    }

    #[test]
    fn each_section_of_the_examples_belongs_to_one_command() {
        assert_eq!(
            example_sections().count(),
            EXAMPLES.split("\n\n").count(),
            "a section has no header"
        );
        let root = command();
        let commands = command_and_descendants(&root, "");
        for (path, text) in example_sections() {
            assert_eq!(examples(path), Some(text), "yard {path} has two sections");
            assert!(
                commands.iter().any(|(command_path, _)| command_path == path),
                "no command yard {path}"
            );
        }
    }

    #[test]
    fn the_parser_accepts_the_examples_of_the_overview() {
        for arguments in
            OVERVIEW_FOOTER.lines().flat_map(|line| yard_invocations(line.trim_start()))
        {
            if let Err(error) = command().try_get_matches_from(arguments) {
                assert_eq!(error.kind(), ErrorKind::DisplayHelp, "{error}");
            }
        }
    }

    #[test]
    fn the_fast_parser_and_the_complete_parser_agree_on_the_examples() {
        let mut compared_count = 0;
        for example in EXAMPLES.lines().flat_map(yard_invocations) {
            let mut arguments: Vec<OsString> = example.iter().map(Into::into).collect();
            arguments.insert(2, "--context=other".into());
            let Some(fast_result) = crate::args::fast_path::parse(&arguments) else { continue };
            let complete_result: Cli = clap::Parser::try_parse_from(&arguments).unwrap();
            assert_eq!(format!("{fast_result:?}"), format!("{complete_result:?}"));
            compared_count += 1;
        }
        assert!(compared_count > 40, "{compared_count}");
    }

    #[test]
    fn every_command_is_in_exactly_one_help_category() {
        let root = command();
        let mut defined_names: Vec<&str> = root.get_subcommands().map(Command::get_name).collect();
        defined_names.push("help");
        defined_names.sort_unstable();
        let mut categorized_names: Vec<&str> =
            HELP_CATEGORIES.iter().flat_map(|(_, names)| names.split(' ')).collect();
        categorized_names.sort_unstable();
        assert_eq!(categorized_names, defined_names);
    }

    #[test]
    fn the_first_page_fits_one_screen_and_points_to_the_complete_list() {
        for (line, is_error) in [("yard", true), ("yard -h", false)] {
            let error = parse_error(line);
            assert_eq!(error.use_stderr(), is_error, "{line}");
            let help = error.to_string();
            // The command line and the next prompt take two of a terminal's 24 rows.
            assert!(help.lines().count() <= 22, "{help}");
            assert!(help.lines().all(|row| row.len() < 80), "{help}");
            let rows = help.lines().filter_map(|row| row.strip_prefix("  "));
            let listed_commands: Vec<&str> = rows.filter_map(|row| row.split(' ').next()).collect();
            assert_eq!(listed_commands, COMMON_COMMANDS);
            assert!(help.contains("`yard --help`"), "{help}");
            let example = help.lines().find_map(|row| row.strip_prefix("Example: ")).unwrap();
            assert_eq!(selected_command_path(&yard_invocations(example)[0]), "run");
        }
    }

    #[test]
    fn the_overview_lists_every_command_in_one_block() {
        for line in ["yard --help", "yard help"] {
            let help = parse_error(line).to_string();
            let (_, after_heading) = help.split_once("\nCommands:\n").unwrap();
            let (block, options) = after_heading.split_once("\n\n").unwrap();
            let rows = block.lines().filter_map(|row| row.strip_prefix("  "));
            let listed_commands: Vec<&str> = rows.filter_map(|row| row.split(' ').next()).collect();
            assert_eq!(
                listed_commands.join(" "),
                HELP_CATEGORIES.map(|(_, names)| names).join(" "),
                "{line}"
            );
            assert!(block.lines().all(|row| row.len() <= 100), "{block}");
            assert!(options.contains("--context") && options.contains("--version"), "{options}");
        }
    }

    #[test]
    fn the_help_command_prints_the_help_of_a_nested_command() {
        let help = parse_error("yard help node drain");
        assert_eq!(help.kind(), ErrorKind::DisplayHelp);
        assert!(help.to_string().contains("\nExamples:\n"), "{help}");
        assert_eq!(help.to_string(), parse_error("yard node drain --help").to_string());
        assert_eq!(parse_error("yard help nothing").kind(), ErrorKind::InvalidSubcommand);
    }
}
