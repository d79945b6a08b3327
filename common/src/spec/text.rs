//! Validated strings: names, environment variables, labels and paths. Each has its own type, so
//! that input can become such a value only by passing its validation.

use super::json::Json;
use super::problem::Issue;
use super::shell_words::split_shell_words;
use super::walk::{ReadMode, Scalar, UserKey};
use crate::ErrorCode;
use crate::image::Reference;
use crate::limits::{LABELS_MAX, NAME_BYTES_MAX, NODE_LIST_MAX, SPEC_BYTES_MAX};
use crate::name::is_name;

/// The longest path on Linux: `PATH_MAX` without the final NUL.
const PATH_BYTES_MAX: usize = 4_095;
/// The longest name of an environment variable.
const VARIABLE_BYTES_MAX: usize = 255;
/// The longest node name, which is a DNS name.
const NODE_NAME_BYTES_MAX: usize = 253;

/// Declares validated string types. An entry has the form `TYPE in MODE: DESCRIPTION, CHECK;`:
///
/// - `TYPE` is the name of the new type.
/// - `MODE` is the variant of [`ReadMode`] in which the type is read.
/// - `DESCRIPTION` names the type in messages.
/// - `CHECK` is the validation function.
///
/// The optional `at most` sets [`Scalar::LIST_MAX`], and `split by` sets [`Scalar::split`].
macro_rules! checked_text {
    ($(
        $(#[$doc:meta])*
        $name:ident in ReadMode::$read_mode:ident: $description:literal, $check:path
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
            /// The error message.
            type Err = String;

            fn from_str(text: &str) -> Result<$name, String> {
                Scalar::parse(text).map_err(|issue: Issue| issue.message)
            }
        }

        impl Scalar for $name {
            const EXPECTED: &'static str = $description;
            const READ_MODE: ReadMode = ReadMode::$read_mode;
            $(const LIST_MAX: usize = $max;)?

            fn parse(text: &str) -> Result<$name, Issue> {
                $check(text).map(|()| $name(text.to_string()))
            }

            fn to_json(&self) -> Json {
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
    Name in ReadMode::Name: "a name", check_name;
    /// Any text without a NUL.
    Text in ReadMode::Text: "a string", check_text, split by split_arguments;
    /// Any text that is not blank and has no NUL. Despite the type's name, it may contain spaces.
    // The only list of this type is the field `shell`, so a list is split like a shell invocation.
    Word in ReadMode::Text: "a string", check_non_blank, split by split_shell_invocation;
    /// The name of an environment variable that the user sets.
    EnvName in ReadMode::Name: "a variable name", check_variable;
    /// The name of a variable, in which `*` stands for any characters.
    EnvPattern in ReadMode::Name: "a variable name, or a pattern such as HF_*",
        check_variable_pattern;
    /// The id of an input, output or parameter. It becomes part of an environment variable's name.
    Ident in ReadMode::Name: "an id of letters, digits and _", check_ident;
    /// The key of a label.
    LabelKey in ReadMode::Name: "a label key", check_label_key;
    /// The value of a label.
    LabelValue in ReadMode::Text: "a label value", check_label_value;
    /// The name of a node: a DNS name in lower case.
    NodeName in ReadMode::Name: "a node name", check_node_name,
        at most NODE_LIST_MAX, split by expand_node_list;
    /// An absolute path without `..`.
    AbsPath in ReadMode::Text: "an absolute path", check_absolute_path;
    /// A relative path without `..`.
    RelPath in ReadMode::Text: "a relative path", check_relative_path;
    /// An absolute or relative path without `..`. Each field defines the base of a relative path.
    AnyPath in ReadMode::Text: "a path", check_path_without_dot_dot;
    /// A path on the submitter's machine. A relative path starts at the job file's directory.
    LocalPath in ReadMode::Text: "a path", check_path_text;
    /// A reference to a container image.
    ImageRef in ReadMode::Name: "an image reference", check_image;
    /// A network interface: `ib0`.
    Interface in ReadMode::Name: "a network interface such as ib0", check_interface;
}

impl AbsPath {
    /// A path that is known to be valid, for the default of a field.
    pub(crate) fn constant(path: &'static str) -> AbsPath {
        AbsPath(path.into())
    }
}

impl Name {
    /// `default`, the name of the queue and of the workspace that a new cluster has.
    pub(crate) fn default_name() -> Name {
        Name("default".into())
    }

    /// The name of a job for which no name is given and none can be derived.
    pub(crate) fn fallback_job_name() -> Name {
        Name("job".into())
    }

    /// Derives a valid name from arbitrary text: `Llama_FT v2` becomes `llama-ft-v2`. Returns
    /// `None` if the text has no ASCII letter or digit.
    #[must_use]
    pub fn sanitized(text: &str) -> Option<Name> {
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
    /// Wraps a built-in value, without validation.
    pub(crate) fn constant(text: &'static str) -> Word {
        Word(text.into())
    }
}

impl LocalPath {
    /// A dummy path that stands for the parameter rows of `array.each`, in a copy of the spec
    /// without those rows.
    pub(super) fn rows_placeholder() -> LocalPath {
        LocalPath("rows".into())
    }
}

impl Ident {
    /// The id in upper case, as it appears in the name of an environment variable.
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

/// A node label, which a job can select with `place.labels`. Parsed from `KEY=VALUE`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeLabel {
    /// The label's key.
    pub key: String,
    /// The label's value.
    pub value: String,
}

impl std::str::FromStr for NodeLabel {
    type Err = String;

    fn from_str(text: &str) -> Result<NodeLabel, String> {
        let (key, value) = text.split_once('=').ok_or("missing =")?;
        let key: LabelKey = key.trim().parse()?;
        let value: LabelValue = value.trim().parse()?;
        let key = key.to_string();
        let value = value.to_string();
        if let Some((first_value, second_label)) =
            value.split_once(',').filter(|(_, rest)| rest.contains('='))
        {
            let second_label = second_label.trim();
            return Err(format!(
                "these are two labels: \"{key}={first_value}\", \"{second_label}\""
            ));
        }
        Ok(NodeLabel { key, value })
    }
}

impl UserKey for LabelKey {
    const MAP_MAX: usize = LABELS_MAX;

    fn as_str(&self) -> &str {
        &self.0
    }
}

fn bad_name_issue(message: impl Into<String>, fix: impl Into<String>) -> Issue {
    Issue::new(ErrorCode::BadName, message, fix)
}

fn check_name(text: &str) -> Result<(), Issue> {
    if is_name(text) {
        return Ok(());
    }
    let message =
        "a name has 1 to 63 of a-z, 0-9, - and single _, and starts with a letter or digit";
    let suggestion = Name::sanitized(text).map(|name| name.0);
    let fix = match &suggestion {
        Some(name) => format!("write {name}"),
        None => "write a name of lower-case letters and digits".into(),
    };
    Err(bad_name_issue(message, fix).with_suggestion(suggestion))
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

fn check_non_blank(text: &str) -> Result<(), Issue> {
    if text.trim().is_empty() {
        return Err(Issue::new(ErrorCode::OutOfRange, "the value is empty", "write a value"));
    }
    check_text(text)
}

fn is_identifier(text: &str) -> bool {
    let mut bytes = text.bytes();
    bytes.next().is_some_and(|byte| byte.is_ascii_alphabetic() || byte == b'_')
        && bytes.all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

fn check_variable(text: &str) -> Result<(), Issue> {
    if !is_identifier(text) || text.len() > VARIABLE_BYTES_MAX {
        let message = "a variable name has letters, digits and _, and does not start with a digit";
        return Err(bad_name_issue(message, "rename it"));
    }
    if let Some(prefix) = ["YARD_", "AZ_BATCHAI_"].iter().find(|prefix| text.starts_with(*prefix)) {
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
    let suggestion = text.replace(['-', '.', ' '], "_");
    let suggestion =
        (is_identifier(&suggestion) && suggestion.len() <= NAME_BYTES_MAX).then_some(suggestion);
    Err(bad_name_issue(message, "rename it").with_suggestion(suggestion))
}

fn check_label_key(text: &str) -> Result<(), Issue> {
    let is_valid_first_byte = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let is_valid_byte =
        |byte: u8| is_valid_first_byte(byte) || matches!(byte, b'-' | b'_' | b'.' | b'/');
    if text.len() <= NAME_BYTES_MAX
        && text.bytes().next().is_some_and(is_valid_first_byte)
        && text.bytes().all(is_valid_byte)
    {
        return Ok(());
    }
    let message = "a label key has 1 to 63 of a-z, 0-9, -, _, . and /";
    Err(bad_name_issue(message, "rename it"))
}

fn check_label_value(text: &str) -> Result<(), Issue> {
    if text.len() > NAME_BYTES_MAX || text.chars().any(|c| c.is_control()) {
        let message = "a label value has at most 63 bytes and no control characters";
        return Err(Issue::new(ErrorCode::OutOfRange, message, "shorten it"));
    }
    Ok(())
}

fn check_node_name(text: &str) -> Result<(), Issue> {
    let is_valid_first_byte = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let is_valid_byte = |byte: u8| is_valid_first_byte(byte) || matches!(byte, b'-' | b'.');
    if text.len() <= NODE_NAME_BYTES_MAX
        && text.bytes().next().is_some_and(is_valid_first_byte)
        && text.bytes().all(is_valid_byte)
    {
        return Ok(());
    }
    let lowercase = text.to_ascii_lowercase();
    let suggestion =
        (lowercase != text && check_node_name(&lowercase).is_ok()).then_some(lowercase);
    let message = "a node name has only a-z, 0-9, - and .";
    Err(bad_name_issue(message, "write it as `yard node ls` shows it").with_suggestion(suggestion))
}

/// Splits a line into arguments, as in `args: --epochs 10`. On failure, returns a suggested fix.
fn split_arguments(line: &str) -> Result<Vec<String>, String> {
    split_shell_words(line).ok_or_else(|| "write a list of arguments: [--epochs, \"10\"]".into())
}

/// Splits a line such as `/bin/bash -c` into the shell and its options. A shell without options is
/// rejected, because without `-c` it would treat the command as a file name. On failure, returns a
/// suggested fix.
fn split_shell_invocation(line: &str) -> Result<Vec<String>, String> {
    match split_shell_words(line) {
        Some(words) if words.len() > 1 => Ok(words),
        Some(words) if words.len() == 1 => Err(format!("write [{}, -c]", words[0])),
        _ => Err("write for example [/bin/bash, -c]".into()),
    }
}

/// Expands a list of node names, which may use Slurm's hostlist syntax: `n1,n2` or `n[1-4,7]`. On
/// failure, returns a suggested fix.
fn expand_node_list(text: &str) -> Result<Vec<String>, String> {
    let mut names = Vec::new();
    let mut rest = text.trim();
    while !rest.is_empty() {
        let end = rest.find([',', '[']).unwrap_or(rest.len());
        let (prefix, after_prefix) = rest.split_at(end);
        let Some(after_open_bracket) = after_prefix.strip_prefix('[') else {
            names.push(prefix.trim().to_string());
            rest = after_prefix.trim_start_matches([',', ' ']);
            continue;
        };
        let syntax_fix = || "write the names in brackets: [n1, n2]".to_string();
        let (ranges_text, after_ranges) =
            after_open_bracket.split_once(']').ok_or_else(syntax_fix)?;
        let (suffix, after_suffix) =
            after_ranges.split_at(after_ranges.find(',').unwrap_or(after_ranges.len()));
        for range in ranges_text.split(',') {
            let (first_text, last_text) =
                range.trim().split_once('-').unwrap_or((range.trim(), range.trim()));
            let parse_number = |text: &str| text.parse::<usize>().map_err(|_| syntax_fix());
            let first_number = parse_number(first_text)?;
            let last_number = parse_number(last_text)?;
            if first_number > last_number {
                return Err(format!(
                    "write the range in ascending order: {last_number}-{first_number}"
                ));
            }
            let width = first_text.len();
            if width > NAME_BYTES_MAX {
                return Err(syntax_fix());
            }
            let range_numbers = (first_number..=last_number).take(NODE_LIST_MAX + 1);
            names.extend(
                range_numbers.map(|number| format!("{}{number:0width$}{suffix}", prefix.trim())),
            );
            if names.len() > NODE_LIST_MAX {
                return Err(format!("name at most {NODE_LIST_MAX} nodes"));
            }
        }
        rest = after_suffix.trim_start_matches([',', ' ']);
    }
    Ok(names)
}

fn bad_path_issue(message: impl Into<String>, fix: impl Into<String>) -> Issue {
    Issue::new(ErrorCode::BadPath, message, fix)
}

/// The checks for every path: a valid length, no control characters, and no leading `~` or `$`,
/// which would not be expanded.
fn check_path_text(text: &str) -> Result<(), Issue> {
    if text.is_empty() || text.len() > PATH_BYTES_MAX {
        let message = format!("a path has 1 to {PATH_BYTES_MAX} bytes");
        return Err(bad_path_issue(message, "write a path"));
    }
    if text.chars().any(|c| c.is_control()) {
        return Err(bad_path_issue("a path cannot contain control characters", "remove them"));
    }
    if text.starts_with('~') || text.starts_with('$') {
        let message = "~ and variables are not replaced in paths";
        return Err(bad_path_issue(message, "write the path itself"));
    }
    Ok(())
}

fn check_path_without_dot_dot(text: &str) -> Result<(), Issue> {
    check_path_text(text)?;
    if text.split('/').any(|part| part == "..") {
        let message = "the path cannot have a .. component";
        return Err(bad_path_issue(message, "write the path without .."));
    }
    Ok(())
}

fn check_absolute_path(text: &str) -> Result<(), Issue> {
    check_path_without_dot_dot(text)?;
    if text.starts_with('/') {
        return Ok(());
    }
    if text.contains("://") {
        let fix = "mount the bucket as a volume, and write a path on that volume. If you omit \
                   checkpoint.dir or batch.output, the cluster stores those files itself";
        return Err(bad_path_issue("this is a URL, not a path", fix));
    }
    let suggestion = format!("/{}", text.trim_start_matches("./"));
    Err(bad_path_issue("the path must be absolute", "start it with /")
        .with_suggestion(Some(suggestion)))
}

fn check_relative_path(text: &str) -> Result<(), Issue> {
    check_path_without_dot_dot(text)?;
    let relative = text.trim_start_matches('/');
    if relative.len() == text.len() {
        return Ok(());
    }
    let suggestion = (!relative.is_empty()).then(|| relative.to_string());
    Err(bad_path_issue("the path must be relative", "remove the / at its start")
        .with_suggestion(suggestion))
}

fn check_image(text: &str) -> Result<(), Issue> {
    text.parse::<Reference>().map(drop).map_err(|error| bad_name_issue(error.message, &error.fix))
}

fn check_interface(text: &str) -> Result<(), Issue> {
    let is_valid_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"._-@:".contains(&byte);
    // Linux's `IFNAMSIZ` is 16, including the final NUL.
    if (1..=15).contains(&text.len()) && text.bytes().all(is_valid_byte) {
        return Ok(());
    }
    Err(bad_name_issue("this is not a network interface name", "write it as `ip link` shows it"))
}

/// The permission bits that are cleared on new files. A job file usually quotes them: `"0022"`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Umask(u16);

impl Umask {
    /// `0022`: only the owner may write.
    pub const DEFAULT: Umask = Umask(0o022);

    /// The mode bits.
    #[must_use]
    pub fn bits(self) -> u16 {
        self.0
    }
}

impl Scalar for Umask {
    const EXPECTED: &'static str = "a umask such as \"0022\"";
    const READ_MODE: ReadMode = ReadMode::Octal;

    fn parse(text: &str) -> Result<Umask, Issue> {
        let is_octal =
            (3..=4).contains(&text.len()) && text.bytes().all(|byte| (b'0'..=b'7').contains(&byte));
        let bits = u16::from_str_radix(text, 8).ok().filter(|bits| is_octal && *bits <= 0o777);
        bits.map(Umask).ok_or_else(|| {
            let message = "a umask has three octal digits after an optional 0";
            Issue::new(ErrorCode::OutOfRange, message, "write for example \"0022\" or \"0077\"")
        })
    }

    fn to_json(&self) -> Json {
        Json::Text(format!("{:04o}", self.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_error_code<T: Scalar>(text: &str) -> Option<ErrorCode> {
        T::parse(text).err().map(|issue| issue.code)
    }

    #[test]
    fn invalid_and_reserved_variable_names_are_rejected() {
        assert_eq!(parse_error_code::<EnvName>("LR"), None);
        assert_eq!(parse_error_code::<EnvName>("YARD_RANK"), Some(ErrorCode::ReservedName));
        assert_eq!(parse_error_code::<EnvName>("AZ_BATCHAI_X"), Some(ErrorCode::ReservedName));
        for invalid in ["", "1A", "A-B", "A=B", "A B", "Ä"] {
            assert_eq!(parse_error_code::<EnvName>(invalid), Some(ErrorCode::BadName), "{invalid}");
        }
        assert_eq!(parse_error_code::<Text>("a\0b"), Some(ErrorCode::UnknownValue));
    }

    #[test]
    fn paths_are_validated_according_to_their_type() {
        assert_eq!(parse_error_code::<AbsPath>("/ckpt/run7"), None);
        assert_eq!(parse_error_code::<RelPath>("a/b..c"), None);
        assert_eq!(parse_error_code::<LocalPath>("../src"), None);
        for invalid in
            ["ckpt", "/a/../b", "/..", "", "~/x", "$HOME/x", "/a\nb", &"/x".repeat(3_000)]
        {
            assert_eq!(parse_error_code::<AbsPath>(invalid), Some(ErrorCode::BadPath), "{invalid}");
        }
        assert_eq!(parse_error_code::<RelPath>("/a"), Some(ErrorCode::BadPath));
        assert_eq!(AbsPath::parse("./ckpt").unwrap_err().suggestion.as_deref(), Some("/ckpt"));
    }

    #[test]
    fn invalid_names_get_a_suggestion() {
        assert_eq!(
            Name::parse("Llama_FT v2").unwrap_err().suggestion.as_deref(),
            Some("llama-ft-v2")
        );
        assert_eq!(Ident::parse("train-set").unwrap_err().suggestion.as_deref(), Some("train_set"));
        assert_eq!(NodeName::parse("GPU-1").unwrap_err().suggestion.as_deref(), Some("gpu-1"));
        assert_eq!(Name::sanitized("---"), None);
    }

    #[test]
    fn node_lists_accept_slurm_hostlist_syntax() {
        let expand = |text| expand_node_list(text).map(|names| names.join(" "));
        assert_eq!(expand("n1"), Ok("n1".into()));
        assert_eq!(expand("n1, n2"), Ok("n1 n2".into()));
        assert_eq!(expand("n[1-3,07].x,m"), Ok("n1.x n2.x n3.x n07.x m".into()));
        assert_eq!(expand("n[08-11]"), Ok("n08 n09 n10 n11".into()));
        for invalid in ["n[1-", "n[a]", "n[1-999999999]", "n[5-1]", "n[1,3-2]"] {
            assert!(expand(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn umasks_are_octal() {
        assert_eq!(Umask::parse("0022"), Ok(Umask::DEFAULT));
        assert_eq!(Umask::parse("077").unwrap().to_json(), Json::Text("0077".into()));
        for invalid in ["22", "0888", "7777", "+022", "00022", ""] {
            assert_eq!(
                parse_error_code::<Umask>(invalid),
                Some(ErrorCode::OutOfRange),
                "{invalid}"
            );
        }
    }
}
