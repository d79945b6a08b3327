//! Renders a man page for each command, from the argument definitions and the examples.

use super::help::{OVERVIEW_FOOTER, examples};
use clap::Command;
use clap_mangen::Man;
use clap_mangen::roff::{Roff, roman};

/// The man page of one command.
#[derive(Debug)]
pub struct ManPage {
    /// A name such as `yard-node-drain.1`.
    pub file_name: String,
    /// The page's source, in roff.
    pub text: String,
}

/// Returns the man pages of `yard` and of all its subcommands.
#[must_use]
pub fn man_pages(version: &'static str) -> Vec<ManPage> {
    let mut root = super::command().version(version).disable_help_subcommand(true);
    root.build();
    let mut pages = Vec::new();
    let mut pending_commands = vec![(String::new(), &root)];
    while let Some((path, command)) = pending_commands.pop() {
        pages.push(render_page(command, &path, version));
        pending_commands.extend(command.get_subcommands().map(|subcommand| {
            (format!("{path} {}", subcommand.get_name()).trim_start().to_string(), subcommand)
        }));
    }
    pages
}

/// `path` is the command's full name, such as `node drain`. It is empty for `yard` itself.
fn render_page(command: &Command, path: &str, version: &str) -> ManPage {
    let man = Man::new(command.clone()).source(format!("Trainyard {version}"));
    let mut bytes = Vec::new();
    man.render(&mut bytes).expect("writing to memory cannot fail");
    let mut text = String::from_utf8_lossy(&bytes).into_owned();
    let examples_text =
        if path.is_empty() { OVERVIEW_FOOTER.strip_prefix("Examples:\n") } else { examples(path) };
    if let Some(examples_text) = examples_text {
        let mut section = Roff::new();
        // `.nf` keeps roff from joining the lines into a paragraph, until `.fi`.
        section.control("SH", ["EXAMPLES"]).control("nf", []);
        for line in examples_text.lines() {
            section.text([roman(line)]);
        }
        text.push_str(&section.control("fi", []).render());
    }
    ManPage { file_name: man.get_filename(), text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_commands_have_pages_with_their_flags_and_examples() {
        let pages = man_pages("1.2.3");
        let text_of = |name: &str| &pages.iter().find(|page| page.file_name == name).unwrap().text;
        assert!(text_of("yard.1").contains("yard\\-node(1)"));
        assert!(text_of("yard.1").contains("Exit codes"));
        let (options, examples) = text_of("yard-node-drain.1").split_once(".SH EXAMPLES").unwrap();
        assert!(options.contains("\\-\\-wait") && options.contains("Trainyard 1.2.3"));
        assert!(examples.contains("\nyard node drain "));
    }
}
