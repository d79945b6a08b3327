//! Turns the commands of a Markdown page of the documentation into a script. One virtual machine
//! takes the roles of all machines that the page mentions.

use std::fmt::Write;
use std::path::Path;

/// The line that opens a block of shell commands.
const SHELL_BLOCK_START: &str = "```sh";
/// The example node names, as the page lists them.
const NODE_LIST: &str = "n1 n2 n3 n4 n5";
/// The node that the page's examples use.
const EXAMPLE_NODE: &str = "n1";
/// The host name of the virtual machine, which replaces [`NODE_LIST`] and [`EXAMPLE_NODE`].
const VM_HOST_NAME: &str = "head";
/// The shell function of `scenes/lib.sh` that runs commands as a given user.
const RUN_AS_USER_FUNCTION: &str = "run_as_user";

/// A Markdown code block of shell commands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Block {
    /// The heading of the block's section.
    pub(crate) section: String,
    /// The number of the first line inside the block.
    line_number: usize,
    /// The user who runs the commands, from the block's `# as USER` comment.
    user: String,
    commands: String,
}

/// Reads the blocks of a page.
pub(crate) fn read_blocks(path: &Path) -> Vec<Block> {
    let text = std::fs::read_to_string(path);
    parse_blocks(&text.unwrap_or_else(|error| panic!("{}: {error}", path.display())))
}

fn parse_blocks(text: &str) -> Vec<Block> {
    let mut section = String::new();
    let mut open_block: Option<Block> = None;
    let mut parsed_blocks = Vec::new();
    for (line_index, line) in text.lines().enumerate() {
        match (&mut open_block, line) {
            (None, SHELL_BLOCK_START) => {
                let section = section.clone();
                // Lines are numbered from 1, and the commands start after the opening line.
                let line_number = line_index + 2;
                open_block = Some(Block {
                    section,
                    line_number,
                    user: String::new(),
                    commands: String::new(),
                });
            }
            (Some(_), "```") => parsed_blocks.extend(open_block.take()),
            (Some(block), line) => match line.strip_prefix("# as ") {
                Some(description) if block.user.is_empty() => {
                    let name: String =
                        description.chars().take_while(char::is_ascii_lowercase).collect();
                    block.user = name;
                }
                _ => {
                    block.commands.push_str(line);
                    block.commands.push('\n');
                }
            },
            (None, line) => {
                if let Some(heading) = line.strip_prefix("## ") {
                    section = heading.to_string();
                }
            }
        }
    }
    parsed_blocks
}

/// Builds a script that runs the blocks in order, each as the block's user.
pub(crate) fn build_script(blocks: &[Block]) -> String {
    let mut text = String::new();
    for block in blocks {
        assert!(
            !block.user.is_empty(),
            "line {}: a block begins with `# as USER`",
            block.line_number
        );
        let commands = block.commands.replace(NODE_LIST, VM_HOST_NAME);
        let commands = replace_whole_word(&commands, EXAMPLE_NODE, VM_HOST_NAME);
        let line_number = block.line_number;
        let user = &block.user;
        // Writing to a string cannot fail.
        let _ = writeln!(
            text,
            "{RUN_AS_USER_FUNCTION} {line_number} {user} <<'COMMANDS'\n{commands}COMMANDS"
        );
    }
    text
}

/// Replaces `from` with `to` wherever it is a whole word.
fn replace_whole_word(text: &str, from: &str, to: &str) -> String {
    let is_word_char = |c: Option<char>| c.is_some_and(|c| c.is_ascii_alphanumeric() || c == '_');
    let mut replaced = String::new();
    let mut rest = text;
    while let Some(start) = rest.find(from) {
        let prefix = &rest[..start];
        let suffix = &rest[start + from.len()..];
        let is_inside_word =
            is_word_char(prefix.chars().next_back()) || is_word_char(suffix.chars().next());
        replaced.push_str(prefix);
        replaced.push_str(if is_inside_word { from } else { to });
        rest = suffix;
    }
    replaced.push_str(rest);
    replaced
}

#[test]
fn blocks_are_parsed_with_their_section_user_and_line() {
    let text = "# A\n## B\n```sh\n# as root on head\nyard node drain n1\nn1x xn1 @n1:\n```\n\
                ```\nyard not run\n```\n## C\n```sh\n# as ben\nfor n in n1 n2 n3 n4 n5; do\n```\n";
    let parsed_blocks = parse_blocks(text);
    let headers: Vec<(&str, &str, usize)> = parsed_blocks
        .iter()
        .map(|block| (&*block.section, &*block.user, block.line_number))
        .collect();
    assert_eq!(headers, [("B", "root", 4), ("C", "ben", 13)]);
    let script = build_script(&parsed_blocks);
    let expected = "run_as_user 4 root <<'COMMANDS'\n\
                    yard node drain head\nn1x xn1 @head:\nCOMMANDS\n\
                    run_as_user 13 ben <<'COMMANDS'\nfor n in head; do\nCOMMANDS\n";
    assert_eq!(script, expected);
}
