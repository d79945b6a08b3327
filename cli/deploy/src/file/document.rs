//! Turns the bytes of a cluster file into a tree whose root is a mapping. A plain list becomes the
//! value of `hosts`. Another kind of file, such as a job file or an SSH key, causes a single error
//! that names that kind.

use super::host_line::{group_name, strip_comment};
use super::reader::{Mistake, Reader, WHOLE_FILE};
use yard_common::decode::{find_look_alike, without_inner_marks};
use yard_common::limits::JOB_FILE_BYTES_MAX;
use yard_common::spec;
use yard_common::spec::tree::{self, Key, Location, Node, Origin, Style, Value};

/// The fix for a file that is not a cluster file.
pub(super) const LIST_FIX: &str =
    "write one `[user@]host[:port]` per line, or YAML with a list under `hosts:`";

/// Returns the root mapping, or `None` after it has reported an error.
pub(super) fn parse(reader: &mut Reader<'_>, bytes: &[u8]) -> Option<Node> {
    if bytes.len() > JOB_FILE_BYTES_MAX {
        let message = format!("the file is larger than {JOB_FILE_BYTES_MAX} bytes");
        reader.error_at(WHOLE_FILE, Mistake::new(message, LIST_FIX));
        return None;
    }
    let text = match tree::decode_document(bytes) {
        Ok(text) => without_inner_marks(&text),
        Err(problems) => {
            report_syntax_errors(reader, &problems, /* text */ "");
            return None;
        }
    };
    let lines = content_lines(&text);
    if let Some((line, mistake)) = recognize_other_text(&text, &lines) {
        reader.error_at(line, mistake);
        return None;
    }
    if !is_yaml(&lines) {
        return Some(hosts_mapping(plain_list(&lines)));
    }
    let subject_in_messages = "cluster";
    let (root, problems) = tree::parse_document_about(subject_in_messages, &text);
    report_syntax_errors(reader, &problems, &text);
    let root = root?;
    if !matches!(root.value, Value::Map(_)) {
        return Some(hosts_mapping(root));
    }
    if let Some(mistake) = recognize_other_yaml(&root) {
        reader.error_at(WHOLE_FILE, mistake);
        return None;
    }
    Some(root)
}

/// A line that is neither blank nor a comment.
struct Line<'a> {
    number: u32,
    /// The text without indentation and comment.
    text: &'a str,
}

fn content_lines(text: &str) -> Vec<Line<'_>> {
    let texts = text.lines().map(strip_comment);
    let lines = (1..).zip(texts).map(|(number, text)| Line { number, text });
    lines.filter(|line| !matches!(line.text, "" | "---" | "...")).collect()
}

/// Whether the lines need the YAML parser, because they have a mapping or are a JSON list. Other
/// lines are read as a plain list, even if they start with dashes.
fn is_yaml(lines: &[Line<'_>]) -> bool {
    let starts_with_json_list = lines.first().is_some_and(|line| {
        line.text.starts_with('[') && group_name(line.text).is_none() && !has_ipv6(line.text)
    });
    starts_with_json_list || lines.iter().any(|line| starts_mapping(line.text))
}

fn starts_mapping(line: &str) -> bool {
    let line = line.trim_start_matches(['-', ' ', '\t']);
    let is_key_character =
        |character: char| character.is_alphanumeric() || "_-.\"'".contains(character);
    let is_entry = line.split_once(':').is_some_and(|(key, value)| {
        let key = key.trim_end();
        let has_separator = value.chars().next().is_none_or(char::is_whitespace);
        !key.is_empty() && key.chars().all(is_key_character) && has_separator
    });
    is_entry || line.starts_with('{')
}

/// Whether the line has an IPv6 address in brackets.
fn has_ipv6(line: &str) -> bool {
    let mut contents = line.split('[').skip(1).filter_map(|rest| rest.split([']', '%']).next());
    contents.any(|content| content.parse::<std::net::Ipv6Addr>().is_ok())
}

/// Whether the line has a range outside quotes, such as `gpu[01-04]`.
fn has_unquoted_range(line: &str) -> bool {
    line.split(['"', '\'']).step_by(2).flat_map(|part| part.as_bytes().windows(3)).any(|bytes| {
        let follows_name = bytes[0].is_ascii_alphanumeric() || b"-._".contains(&bytes[0]);
        follows_name && bytes[1] == b'[' && bytes[2].is_ascii_digit()
    })
}

/// A list with one item per line, without its bullet. The items count as quoted, so that a host
/// named `null` remains text.
fn plain_list(lines: &[Line<'_>]) -> Node {
    let items = lines.iter().map(|line| {
        let after_bullet = line.text.strip_prefix(['-', '*', '\u{2022}']);
        let text = after_bullet.filter(|rest| rest.starts_with(char::is_whitespace));
        let value = Value::Scalar(text.unwrap_or(line.text).into(), Style::Quoted);
        Node { value, at: location(line.number) }
    });
    Node { value: Value::List(items.collect()), at: location(WHOLE_FILE) }
}

fn hosts_mapping(hosts: Node) -> Node {
    let key = Key { text: "hosts".into(), at: location(WHOLE_FILE) };
    Node { value: Value::Map(vec![(key, hosts)]), at: location(WHOLE_FILE) }
}

fn location(line: u32) -> Location {
    Location { line, column: 0, origin: Origin::File }
}

/// Recognizes text that is not a cluster file, but whose words could be mistaken for hosts. Returns
/// the line number and the error to report.
fn recognize_other_text(text: &str, lines: &[Line<'_>]) -> Option<(u32, Mistake)> {
    let other_kind = |line: u32, kind: &str, fix: &str| {
        Some((line, Mistake::new(format!("this is {kind}, not a cluster file"), fix)))
    };
    if text.starts_with("#!") {
        return other_kind(1, "a script", LIST_FIX);
    }
    let first = lines.first()?;
    if first.text.starts_with("-----BEGIN") || first.text.starts_with("ssh-ed25519 ") {
        return other_kind(first.number, "a key", LIST_FIX);
    }
    if first.text.contains("<<EOT") || first.text.contains("No outputs found") {
        let fix = "after `tofu apply`, run `tofu output -raw cluster_file > cluster.yaml`";
        return other_kind(first.number, "a message of Terraform or OpenTofu", fix);
    }
    if is_yaml(lines) {
        return None;
    }
    for line in lines {
        let lowercase = line.text.to_ascii_lowercase();
        let words: Vec<&str> = lowercase.split_whitespace().collect();
        if group_name(line.text).is_some_and(|group| group.contains(':')) {
            let message = "the `:vars` and `:children` of an Ansible inventory are not supported";
            let fix = "remove the section, and write the login as in `ubuntu@HOST`";
            return Some((line.number, Mistake::new(message, fix)));
        }
        match words[..] {
            [_, "=", ..] => return other_kind(line.number, "TOML or INI", LIST_FIX),
            ["host", _, ..] if lines.iter().any(|line| is_ssh_setting(line.text)) => {
                let fix = "list its aliases, one per line; `ssh.config_file` selects the file";
                return other_kind(line.number, "an SSH configuration", fix);
            }
            _ => {}
        }
    }
    let is_heading = |word: &str| {
        let headings = ["host", "hosts", "hostname", "name", "ip", "address", "nodelist"];
        headings.iter().any(|heading| word.eq_ignore_ascii_case(heading))
    };
    if lines.len() > 1 && first.text.split([',', ';', ' ', '\t', '"']).any(is_heading) {
        let fix = "remove the heading and all columns but the hosts; in YAML, write `hosts:`";
        return Some((first.number, Mistake::in_value(first.text, "is a table heading", fix)));
    }
    None
}

fn is_ssh_setting(line: &str) -> bool {
    let keyword = line.split([' ', '\t', '=']).next().unwrap_or_default().to_ascii_lowercase();
    ["hostname", "user", "port", "identityfile", "proxyjump"].contains(&keyword.as_str())
}

/// Recognizes YAML that is not a cluster file: a job file or an Ansible inventory.
fn recognize_other_yaml(root: &Node) -> Option<Mistake> {
    let has_any = |keys: &[&str]| keys.iter().any(|key| root.get(key).is_some());
    let Value::Map(entries) = &root.value else { return None };
    if has_any(&["hosts"]) {
        None
    } else if has_any(&["command", "resources", "image", "steps"]) {
        let fix = format!("submit a job with `yard run FILE`; to deploy, {LIST_FIX}");
        Some(Mistake::new("this is a job file, not a cluster file", fix))
    } else if has_any(&["all"]) || entries.iter().any(|(_, group)| group.get("hosts").is_some()) {
        let message =
            "this looks like an Ansible inventory in YAML; `hosts` must be at the top level";
        Some(Mistake::new(message, LIST_FIX))
    } else {
        None
    }
}

/// Reports the parser's problems. If the offending line of `text` shows a common mistake, such as
/// an unquoted range, reports that mistake instead.
fn report_syntax_errors(reader: &mut Reader<'_>, problems: &spec::Problems, text: &str) {
    for problem in problems.list() {
        let line_index = (problem.at.line as usize).checked_sub(1);
        let line = line_index.and_then(|index| text.lines().nth(index)).unwrap_or_default();
        let is_in_collection = line.contains('{') || line.matches('[').count() > 1;
        let needs_quotes = has_ipv6(line) || (has_unquoted_range(line) && is_in_collection);
        let mistake = if needs_quotes && !line.contains('\t') {
            let message = "YAML reads the brackets of a range or an IPv6 address as a list";
            Mistake::new(message, "put the host in quotes, as in \"gpu[01-04]\" or \"[::1]:22\"")
        } else if let Some(look_alike) = find_look_alike(line) {
            let message = format!("this line contains {}", look_alike.name);
            Mistake::new(message, format!("replace it with {}", look_alike.replacement))
        } else {
            let separator = if problem.field.is_empty() { "" } else { ": " };
            let message = format!("{}{separator}{}", problem.field, problem.message);
            Mistake::new(message, problem.fix.clone())
        };
        reader.error_at(problem.at.line, mistake);
    }
}
