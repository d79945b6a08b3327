//! Parses a command line as GNU `getopt_long` does, which Slurm's commands use. Clients rely on its
//! details: `--job` abbreviates `--jobs`, `-nu USER` combines two options, and the last value of a
//! repeated option wins.
//!
//! An option is declared as `NAME[|ALIAS]...[=|=?]`. An alias of one letter is a short option. `=`
//! requires a value, and `=?` accepts one that is attached to the option.

use std::fmt;

/// Where the options end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OptionsEnd {
    /// At the first operand, which begins a command with its own options.
    FirstOperand,
    /// At the end of the command line.
    LastArgument,
}

/// A parsed command line.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CommandLine {
    /// Each option's name and value, in order. The value of a flag is empty.
    pub(crate) options: Vec<(&'static str, String)>,
    pub(crate) operands: Vec<String>,
}

/// An invalid command line. Its text is that of glibc.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum GetoptError {
    UnknownLong(String),
    UnknownShort(char),
    Ambiguous(String, Vec<&'static str>),
    MissingLongValue(&'static str),
    MissingShortValue(char),
    UnexpectedValue(&'static str),
}

impl CommandLine {
    /// The last value of an option.
    pub(crate) fn value(&self, name: &str) -> Option<&str> {
        self.values(name).last()
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.value(name).is_some()
    }

    /// The items of all comma-separated values of an option.
    pub(crate) fn items(&self, name: &str) -> Vec<&str> {
        self.values(name).flat_map(super::list).collect()
    }

    fn values(&self, name: &str) -> impl Iterator<Item = &str> {
        let options = self.options.iter().filter(move |(option, _)| *option == name);
        options.map(|(_, value)| value.as_str())
    }
}

/// The option's name in a declaration, without its aliases.
pub(crate) fn name_of(declaration: &'static str) -> &'static str {
    declaration.split(['|', '=']).next().unwrap_or(declaration)
}

/// Formats a declaration for `--help`: `-A, --account=VALUE`.
pub(crate) fn usage_of(declaration: &'static str) -> String {
    let letter = names_of(declaration).find(|alias| alias.len() == 1);
    let short = letter.map_or_else(|| "    ".into(), |letter| format!("-{letter}, "));
    let value = match ValueKind::of(declaration) {
        ValueKind::None => "",
        ValueKind::Required => "=VALUE",
        ValueKind::Optional => "[=VALUE]",
    };
    format!("{short}--{}{value}", name_of(declaration))
}

pub(crate) fn parse(
    declarations: &[&'static str],
    arguments: &[String],
    end: OptionsEnd,
) -> Result<CommandLine, GetoptError> {
    let mut line = CommandLine::default();
    let mut rest = arguments.iter();
    while let Some(argument) = rest.next() {
        if argument == "--" {
            break;
        } else if let Some(option) = argument.strip_prefix("--") {
            line.options.push(parse_long(declarations, option, &mut rest)?);
        } else if let Some(letters) = argument.strip_prefix('-').filter(|text| !text.is_empty()) {
            line.options.extend(parse_short(declarations, letters, &mut rest)?);
        } else {
            line.operands.push(argument.clone());
            if end == OptionsEnd::FirstOperand {
                break;
            }
        }
    }
    line.operands.extend(rest.cloned());
    Ok(line)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ValueKind {
    None,
    Required,
    Optional,
}

impl ValueKind {
    fn of(declaration: &str) -> ValueKind {
        match declaration.chars().last() {
            Some('=') => ValueKind::Required,
            Some('?') => ValueKind::Optional,
            _ => ValueKind::None,
        }
    }
}

fn names_of(declaration: &'static str) -> impl Iterator<Item = &'static str> {
    declaration.trim_end_matches(['=', '?']).split('|')
}

fn parse_long<'a>(
    declarations: &[&'static str],
    option: &str,
    rest: &mut impl Iterator<Item = &'a String>,
) -> Result<(&'static str, String), GetoptError> {
    let (typed_name, attached_value) = match option.split_once('=') {
        Some((name, value)) => (name, Some(value.to_string())),
        None => (option, None),
    };
    let long_names = |declaration| names_of(declaration).filter(|name| name.len() > 1);
    let find = |matches: &dyn Fn(&str) -> bool| -> Vec<&'static str> {
        let declarations = declarations.iter().copied();
        declarations.filter(|declaration| long_names(declaration).any(matches)).collect()
    };
    let mut candidates = find(&|name| name == typed_name);
    if candidates.is_empty() {
        candidates = find(&|name| name.starts_with(typed_name));
    }
    let declaration = match candidates[..] {
        [] => return Err(GetoptError::UnknownLong(option.into())),
        [declaration] => declaration,
        _ => {
            let mut names: Vec<&str> = candidates.into_iter().map(name_of).collect();
            names.sort_unstable();
            return Err(GetoptError::Ambiguous(option.into(), names));
        }
    };
    let name = name_of(declaration);
    let value = match (ValueKind::of(declaration), attached_value) {
        (ValueKind::None, Some(_)) => return Err(GetoptError::UnexpectedValue(name)),
        (ValueKind::Required, None) => {
            rest.next().ok_or(GetoptError::MissingLongValue(name))?.clone()
        }
        (_, value) => value.unwrap_or_default(),
    };
    Ok((name, value))
}

fn parse_short<'a>(
    declarations: &[&'static str],
    letters: &str,
    rest: &mut impl Iterator<Item = &'a String>,
) -> Result<Vec<(&'static str, String)>, GetoptError> {
    let mut options = Vec::new();
    for (index, letter) in letters.char_indices() {
        let (short_name, attached_value) = letters[index..].split_at(letter.len_utf8());
        let has_name =
            |declaration: &&'static str| names_of(declaration).any(|name| name == short_name);
        let declaration = declarations.iter().copied().find(has_name);
        let declaration = declaration.ok_or(GetoptError::UnknownShort(letter))?;
        let value = match ValueKind::of(declaration) {
            ValueKind::None => {
                options.push((name_of(declaration), String::new()));
                continue;
            }
            ValueKind::Required if attached_value.is_empty() => {
                rest.next().ok_or(GetoptError::MissingShortValue(letter))?
            }
            ValueKind::Required | ValueKind::Optional => attached_value,
        };
        options.push((name_of(declaration), value.into()));
        break;
    }
    Ok(options)
}

impl fmt::Display for GetoptError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            GetoptError::UnknownLong(option) => write!(f, "unrecognized option '--{option}'"),
            GetoptError::UnknownShort(letter) => write!(f, "invalid option -- '{letter}'"),
            GetoptError::Ambiguous(option, names) => {
                write!(f, "option '--{option}' is ambiguous; possibilities:")?;
                names.iter().try_for_each(|name| write!(f, " '--{name}'"))
            }
            GetoptError::MissingLongValue(name) => {
                write!(f, "option '--{name}' requires an argument")
            }
            GetoptError::MissingShortValue(letter) => {
                write!(f, "option requires an argument -- '{letter}'")
            }
            GetoptError::UnexpectedValue(name) => {
                write!(f, "option '--{name}' doesn't allow an argument")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DECLARATIONS: [&str; 5] =
        ["noheader|n", "user|uid|u=", "nodes|N=", "nodelist=", "kill|K=?"];

    fn parse_text(text: &str, end: OptionsEnd) -> String {
        let arguments: Vec<String> = text.split(' ').map(String::from).collect();
        let line = match parse(&DECLARATIONS, &arguments, end) {
            Ok(line) => line,
            Err(error) => return error.to_string(),
        };
        let options = line.options.iter().map(|(name, value)| format!("{name}={value}"));
        Vec::from_iter(options.chain(line.operands.clone())).join(" ")
    }

    #[test]
    fn command_lines_are_parsed_as_by_glibc() {
        for (text, expected) in [
            ("-nu ann -N2 a --ui bob", "noheader= user=ann nodes=2 user=bob a"),
            ("--nodes=2 --nodel -n", "nodes=2 nodelist=-n"),
            ("-K 1 -K0 --kill=1 -- -n", "kill= kill=0 kill=1 1 -n"),
            ("--node=2", "option '--node=2' is ambiguous; possibilities: '--nodelist' '--nodes'"),
            ("--noheader=1", "option '--noheader' doesn't allow an argument"),
            ("--nodes", "option '--nodes' requires an argument"),
            ("-né", "invalid option -- 'é'"),
        ] {
            assert_eq!(parse_text(text, OptionsEnd::LastArgument), expected);
        }
        assert_eq!(parse_text("-n ls -l", OptionsEnd::FirstOperand), "noheader= ls -l");
    }
}
