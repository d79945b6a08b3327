//! Texts with rules: names, variables, labels, paths. Each is a type that only its check makes.

use super::json::Json;
use super::problem::Issue;
use super::typography::words;
use super::walk::{Reading, Scalar, UserKey};
use crate::ErrorCode;
use crate::image::Reference;
use crate::limits::{LABELS_MAX, NAME_BYTES_MAX, NODE_LIST_MAX, SPEC_BYTES_MAX};
use crate::name::is_name;

/// Bytes of a path, as Linux has it.
const PATH_BYTES_MAX: usize = 4_095;
/// Bytes of a variable's name.
const VARIABLE_BYTES_MAX: usize = 255;
/// Bytes of a node's name: a DNS name.
const NODE_NAME_BYTES_MAX: usize = 253;

/// Declares a text that a check makes.
macro_rules! checked_text {
    ($(
        $(#[$doc:meta])*
        $reading:ident $name:ident: $what:literal, $check:path
            $(, at most $max:expr)? $(, split by $split:path)?;
    )*) => {$(
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(String);

        impl $name {
            /// The text.
            #[must_use]
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl std::str::FromStr for $name {
            /// What is wrong.
            type Err = String;

            fn from_str(text: &str) -> Result<$name, String> {
                Scalar::parse(text).map_err(|issue: Issue| issue.message)
            }
        }

        impl Scalar for $name {
            const WHAT: &'static str = $what;
            const READING: Reading = Reading::$reading;
            $(const LIST_MAX: usize = $max;)?

            fn parse(text: &str) -> Result<$name, Issue> {
                $check(text).map(|()| $name(text.to_string()))
            }

            fn print(&self) -> Json {
                Json::Text(self.0.clone())
            }

            $(fn split(text: &str) -> Result<Vec<String>, String> {
                $split(text)
            })?
        }
    )*};
}

checked_text! {
    /// A name: `[a-z0-9][a-z0-9_-]{0,62}`, without `__`.
    Name Name: "a name", check_name;
    /// Any text without a NUL.
    Text Text: "a string", check_text, split by split_line;
    /// Any text without a NUL that is not empty.
    Text Word: "a string", check_word, split by split_shell;
    /// A variable that the user sets.
    Name EnvName: "a variable name", check_variable;
    /// The name of a variable, in which `*` stands for any characters.
    Name EnvPattern: "a variable name, or a pattern such as HF_*", check_variable_pattern;
    /// The id of an input, output or parameter; a part of a variable's name.
    Name Ident: "an id of letters, digits and _", check_ident;
    /// The key of a label.
    Name LabelKey: "a label key", check_label_key;
    /// The value of a label.
    Text LabelValue: "a label value", check_label_value;
    /// The name of a node: a DNS name in lower case.
    Name NodeName: "a node name", check_node_name,
        at most NODE_LIST_MAX, split by split_nodes;
    /// An absolute path without `..`.
    Text AbsPath: "an absolute path", check_absolute;
    /// A relative path without `..`.
    Text RelPath: "a relative path", check_relative;
    /// A path without `..`; when relative, below a root that the field names.
    Text AnyPath: "a path", check_path;
    /// A path on the submitter's machine; when relative, from the job file's directory.
    Text LocalPath: "a path", check_local;
    /// A reference to a container image.
    Name ImageRef: "an image reference", check_image;
    /// A network interface: `ib0`.
    Name Interface: "a network interface such as ib0", check_interface;
}

impl Name {
    /// The name that every queue and workspace has at install: `default`.
    pub(crate) fn of_default() -> Name {
        Name("default".into())
    }

    /// The name of a job that nothing else names.
    pub(crate) fn fallback() -> Name {
        Name("job".into())
    }

    /// The name that is nearest to any text.
    pub(crate) fn from_any(text: &str) -> Option<Name> {
        let mut name = String::new();
        for c in text.chars().flat_map(char::to_lowercase) {
            match c {
                'a'..='z' | '0'..='9' => name.push(c),
                _ if name.is_empty() || name.ends_with('-') => {}
                _ => name.push('-'),
            }
            if name.len() == NAME_BYTES_MAX {
                break;
            }
        }
        let name = name.trim_end_matches('-');
        is_name(name).then(|| Name(name.to_string()))
    }
}

impl Word {
    pub(crate) fn constant(text: &'static str) -> Word {
        Word(text.into())
    }
}

impl LocalPath {
    /// What stands in a spec for rows that were left out of it.
    pub(super) fn rows() -> LocalPath {
        LocalPath("rows".into())
    }
}

impl Ident {
    /// The id as it stands in a variable's name.
    #[must_use]
    pub fn upper(&self) -> String {
        self.0.to_ascii_uppercase()
    }
}

impl UserKey for EnvName {
    fn as_str(&self) -> &str {
        &self.0
    }
}

impl UserKey for Ident {
    fn as_str(&self) -> &str {
        &self.0
    }
}

impl UserKey for LabelKey {
    const MAP_MAX: usize = LABELS_MAX;

    fn as_str(&self) -> &str {
        &self.0
    }
}

fn bad_name(message: impl Into<String>, fix: impl Into<String>) -> Issue {
    Issue::new(ErrorCode::BadName, message, fix)
}

fn check_name(text: &str) -> Result<(), Issue> {
    if is_name(text) {
        return Ok(());
    }
    let message =
        "a name has 1 to 63 of a-z, 0-9, - and single _, and starts with a letter or digit";
    let nearest = Name::from_any(text).map(|name| name.0);
    let fix = match &nearest {
        Some(name) => format!("write {name}"),
        None => "write a name of lower-case letters and digits".into(),
    };
    Err(bad_name(message, fix).nearest(nearest))
}

fn check_text(text: &str) -> Result<(), Issue> {
    if text.contains('\0') {
        let message = "a NUL cannot be passed to a program";
        return Err(Issue::new(ErrorCode::UnknownValue, message, "remove the NUL"));
    }
    if text.len() > SPEC_BYTES_MAX {
        let message = format!("longer than {SPEC_BYTES_MAX} bytes");
        return Err(Issue::new(ErrorCode::OutOfRange, message, "put it into a file"));
    }
    Ok(())
}

fn check_word(text: &str) -> Result<(), Issue> {
    if text.trim().is_empty() {
        return Err(Issue::new(ErrorCode::OutOfRange, "the value is empty", "write a value"));
    }
    check_text(text)
}

fn is_identifier(text: &str) -> bool {
    let mut bytes = text.bytes();
    bytes.next().is_some_and(|b| b.is_ascii_alphabetic() || b == b'_')
        && bytes.all(|b| b.is_ascii_alphanumeric() || b == b'_')
}

fn check_variable(text: &str) -> Result<(), Issue> {
    if !is_identifier(text) || text.len() > VARIABLE_BYTES_MAX {
        let message = "a variable name has letters, digits and _, and does not start with a digit";
        return Err(bad_name(message, "rename it"));
    }
    if let Some(prefix) = ["YARD_", "AZ_BATCHAI_"].iter().find(|p| text.starts_with(*p)) {
        let message = format!("variables that start with {prefix} are set by Trainyard");
        return Err(Issue::new(ErrorCode::ReservedName, message, "choose another name"));
    }
    Ok(())
}

fn check_variable_pattern(text: &str) -> Result<(), Issue> {
    check_variable(&text.replace('*', "_"))
}

fn check_ident(text: &str) -> Result<(), Issue> {
    if is_identifier(text) && text.len() <= NAME_BYTES_MAX {
        return Ok(());
    }
    let message = "an id has 1 to 63 letters, digits and _, and does not start with a digit";
    let nearest = text.replace(['-', '.', ' '], "_");
    let nearest = (is_identifier(&nearest) && nearest.len() <= NAME_BYTES_MAX).then_some(nearest);
    Err(bad_name(message, "rename it").nearest(nearest))
}

fn check_label_key(text: &str) -> Result<(), Issue> {
    let legal = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit();
    let inner = |b: u8| legal(b) || matches!(b, b'-' | b'_' | b'.' | b'/');
    if text.len() <= NAME_BYTES_MAX
        && text.bytes().next().is_some_and(legal)
        && text.bytes().all(inner)
    {
        return Ok(());
    }
    let message = "a label key has 1 to 63 of a-z, 0-9, -, _, . and /";
    Err(bad_name(message, "rename it"))
}

fn check_label_value(text: &str) -> Result<(), Issue> {
    if text.len() > NAME_BYTES_MAX || text.chars().any(|c| c.is_control()) {
        let message = "a label value has at most 63 bytes and no control characters";
        return Err(Issue::new(ErrorCode::OutOfRange, message, "shorten it"));
    }
    Ok(())
}

fn check_node_name(text: &str) -> Result<(), Issue> {
    let legal = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit();
    let inner = |b: u8| legal(b) || matches!(b, b'-' | b'.');
    if text.len() <= NODE_NAME_BYTES_MAX
        && text.bytes().next().is_some_and(legal)
        && text.bytes().all(inner)
    {
        return Ok(());
    }
    let lower = text.to_ascii_lowercase();
    let nearest = (lower != text && check_node_name(&lower).is_ok()).then_some(lower);
    let message = "a node name has only a-z, 0-9, - and .";
    Err(bad_name(message, "write it as `yard node ls` shows it").nearest(nearest))
}

/// The words of a line, as in `args: --epochs 10`.
fn split_line(line: &str) -> Result<Vec<String>, String> {
    words(line).ok_or_else(|| "write a list of arguments: [--epochs, \"10\"]".into())
}

/// A shell with its options. Alone it would take the command for the name of a file.
fn split_shell(line: &str) -> Result<Vec<String>, String> {
    match words(line) {
        Some(words) if words.len() > 1 => Ok(words),
        Some(words) if words.len() == 1 => Err(format!("write [{}, -c]", words[0])),
        _ => Err("write for example [/bin/bash, -c]".into()),
    }
}

/// `n1,n2`, and `n[1-4,7]` as Slurm writes many names.
fn split_nodes(text: &str) -> Result<Vec<String>, String> {
    let mut names = Vec::new();
    let mut rest = text.trim();
    while !rest.is_empty() {
        let end = rest.find([',', '[']).unwrap_or(rest.len());
        let (head, tail) = rest.split_at(end);
        let Some(inner) = tail.strip_prefix('[') else {
            names.push(head.trim().to_string());
            rest = tail.trim_start_matches([',', ' ']);
            continue;
        };
        let bad = || "write the names in brackets: [n1, n2]".to_string();
        let (numbers, after) = inner.split_once(']').ok_or_else(bad)?;
        let (tail, after) = after.split_at(after.find(',').unwrap_or(after.len()));
        for range in numbers.split(',') {
            let (first, last) =
                range.trim().split_once('-').unwrap_or((range.trim(), range.trim()));
            let number = |text: &str| text.parse::<usize>().map_err(|_| bad());
            let from = number(first)?;
            let to = number(last)?;
            let width = first.len();
            if width > NAME_BYTES_MAX {
                return Err(bad());
            }
            let all = (from..=to).take(NODE_LIST_MAX + 1);
            names.extend(all.map(|number| format!("{}{number:0width$}{tail}", head.trim())));
            if names.len() > NODE_LIST_MAX {
                return Err(format!("name at most {NODE_LIST_MAX} nodes"));
            }
        }
        rest = after.trim_start_matches([',', ' ']);
    }
    Ok(names)
}

fn bad_path(message: impl Into<String>, fix: impl Into<String>) -> Issue {
    Issue::new(ErrorCode::BadPath, message, fix)
}

/// Rules for every path: some bytes, no control characters, and no empty meaning.
fn check_local(text: &str) -> Result<(), Issue> {
    if text.is_empty() || text.len() > PATH_BYTES_MAX {
        let message = format!("a path has 1 to {PATH_BYTES_MAX} bytes");
        return Err(bad_path(message, "write a path"));
    }
    if text.chars().any(|c| c.is_control()) {
        return Err(bad_path("a path cannot contain control characters", "remove them"));
    }
    if text.starts_with('~') || text.starts_with('$') {
        let message = "~ and variables are not replaced in paths";
        return Err(bad_path(message, "write the path itself"));
    }
    Ok(())
}

fn check_path(text: &str) -> Result<(), Issue> {
    check_local(text)?;
    if text.split('/').any(|part| part == "..") {
        let message = "the path cannot have a .. component";
        return Err(bad_path(message, "write the path without .."));
    }
    Ok(())
}

fn check_absolute(text: &str) -> Result<(), Issue> {
    check_path(text)?;
    if text.starts_with('/') {
        return Ok(());
    }
    let nearest = format!("/{}", text.trim_start_matches("./"));
    Err(bad_path("the path must be absolute", "start it with /").nearest(Some(nearest)))
}

fn check_relative(text: &str) -> Result<(), Issue> {
    check_path(text)?;
    let relative = text.trim_start_matches('/');
    if relative.len() == text.len() {
        return Ok(());
    }
    let nearest = (!relative.is_empty()).then(|| relative.to_string());
    Err(bad_path("the path must be relative", "remove the / at its start").nearest(nearest))
}

fn check_image(text: &str) -> Result<(), Issue> {
    text.parse::<Reference>().map(drop).map_err(|bad| bad_name(bad.message, &bad.fix))
}

fn check_interface(text: &str) -> Result<(), Issue> {
    let legal = |b: u8| b.is_ascii_alphanumeric() || b"._-@:".contains(&b);
    // Linux: IFNAMSIZ is 16 with the final NUL.
    if (1..=15).contains(&text.len()) && text.bytes().all(legal) {
        return Ok(());
    }
    Err(bad_name("this is not a network interface name", "write it as `ip link` shows it"))
}

/// The mode that is taken away from new files. Always quoted in a job file: `"0022"`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Umask(u16);

impl Umask {
    /// Nobody else may write.
    pub const DEFAULT: Umask = Umask(0o022);

    /// The mode bits.
    #[must_use]
    pub fn bits(self) -> u16 {
        self.0
    }
}

impl Scalar for Umask {
    const WHAT: &'static str = "a umask such as \"0022\"";
    const READING: Reading = Reading::Octal;

    fn parse(text: &str) -> Result<Umask, Issue> {
        let octal =
            (3..=4).contains(&text.len()) && text.bytes().all(|b| (b'0'..=b'7').contains(&b));
        let bits = u16::from_str_radix(text, 8).ok().filter(|bits| octal && *bits <= 0o777);
        bits.map(Umask).ok_or_else(|| {
            let message = "a umask has three octal digits after an optional 0";
            Issue::new(ErrorCode::OutOfRange, message, "write for example \"0022\" or \"0077\"")
        })
    }

    fn print(&self) -> Json {
        Json::Text(format!("{:04o}", self.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn code<T: Scalar>(text: &str) -> Option<ErrorCode> {
        T::parse(text).err().map(|issue| issue.code)
    }

    #[test]
    fn variables_of_ours_are_reserved() {
        assert_eq!(code::<EnvName>("LR"), None);
        assert_eq!(code::<EnvName>("YARD_RANK"), Some(ErrorCode::ReservedName));
        assert_eq!(code::<EnvName>("AZ_BATCHAI_X"), Some(ErrorCode::ReservedName));
        for bad in ["", "1A", "A-B", "A=B", "A B", "Ä"] {
            assert_eq!(code::<EnvName>(bad), Some(ErrorCode::BadName), "{bad}");
        }
        assert_eq!(code::<Text>("a\0b"), Some(ErrorCode::UnknownValue));
    }

    #[test]
    fn paths_stay_below_their_root() {
        assert_eq!(code::<AbsPath>("/ckpt/run7"), None);
        assert_eq!(code::<RelPath>("a/b..c"), None);
        assert_eq!(code::<LocalPath>("../src"), None);
        for bad in ["ckpt", "/a/../b", "/..", "", "~/x", "$HOME/x", "/a\nb", &"/x".repeat(3_000)] {
            assert_eq!(code::<AbsPath>(bad), Some(ErrorCode::BadPath), "{bad}");
        }
        assert_eq!(code::<RelPath>("/a"), Some(ErrorCode::BadPath));
        assert_eq!(AbsPath::parse("./ckpt").unwrap_err().nearest.as_deref(), Some("/ckpt"));
    }

    #[test]
    fn names_suggest_what_is_near() {
        assert_eq!(Name::parse("Llama_FT v2").unwrap_err().nearest.as_deref(), Some("llama-ft-v2"));
        assert_eq!(Ident::parse("train-set").unwrap_err().nearest.as_deref(), Some("train_set"));
        assert_eq!(NodeName::parse("GPU-1").unwrap_err().nearest.as_deref(), Some("gpu-1"));
        assert_eq!(Name::from_any("---"), None);
    }

    #[test]
    fn nodes_are_listed_as_slurm_does() {
        let list = |text| split_nodes(text).map(|names| names.join(" "));
        assert_eq!(list("n1"), Ok("n1".into()));
        assert_eq!(list("n1, n2"), Ok("n1 n2".into()));
        assert_eq!(list("n[1-3,07].x,m"), Ok("n1.x n2.x n3.x n07.x m".into()));
        assert_eq!(list("n[08-11]"), Ok("n08 n09 n10 n11".into()));
        for bad in ["n[1-", "n[a]", "n[1-999999999]"] {
            assert!(list(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn umasks_are_octal() {
        assert_eq!(Umask::parse("0022"), Ok(Umask::DEFAULT));
        assert_eq!(Umask::parse("077").unwrap().print(), Json::Text("0077".into()));
        for bad in ["22", "0888", "7777", "+022", "00022", ""] {
            assert_eq!(code::<Umask>(bad), Some(ErrorCode::OutOfRange), "{bad}");
        }
    }
}
