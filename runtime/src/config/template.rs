//! Generates a configuration file that lists every setting as a comment, with its default.

use std::fmt::Write;

/// The width at which comments are wrapped.
const COLUMNS_MAX: usize = 90;

/// One setting of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setting {
    /// The dotted key, including the names of the enclosing tables.
    pub key: String,
    /// The purpose of the setting.
    pub description: &'static str,
    /// A description of the valid values, such as "a whole number from 0 to 5".
    pub expected: String,
    /// The default in TOML syntax. `None` if the setting is required, or unset by default.
    pub default: Option<String>,
}

/// Formats `text` as a TOML string.
pub(super) fn to_toml_string(text: &str) -> String {
    toml::Value::from(text).to_string()
}

/// Returns a file in which each setting is commented out, with its default. A setting that has a
/// `(key, value)` pair in `overrides` is set to that value instead.
#[must_use]
pub fn render_template(header: &str, settings: &[Setting], overrides: &[(&str, &str)]) -> String {
    let mut text = format_comment(header);
    for setting in settings {
        text.push('\n');
        let description = match setting.description {
            "" => format!("Value: {}.", setting.expected),
            description => format!("{description}: {}.", setting.expected),
        };
        text.push_str(&format_comment(&description));
        let override_value =
            overrides.iter().find(|(key, _)| *key == setting.key).map(|(_, value)| value);
        // Writing to a `String` cannot fail.
        let _ = match (override_value, &setting.default) {
            (Some(value), _) => writeln!(text, "{} = {}", setting.key, to_toml_string(value)),
            (None, Some(default)) => writeln!(text, "#{} = {default}", setting.key),
            (None, None) => writeln!(text, "#{} =", setting.key),
        };
    }
    text
}

/// Wraps `prose` into comment lines.
fn format_comment(prose: &str) -> String {
    let mut text = String::new();
    for paragraph in prose.lines() {
        let mut line = String::from("#");
        for word in paragraph.split_whitespace() {
            if line.len() + 1 + word.len() > COLUMNS_MAX && line.len() > 1 {
                text.push_str(&line);
                text.push('\n');
                line = String::from("#");
            }
            line.push(' ');
            line.push_str(word);
        }
        text.push_str(&line);
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Section, list_settings, parse};
    use std::path::{Path, PathBuf};

    /// The values of the settings `name`, `path`, `number`, `flag`, `owner` (which has no default)
    /// and `part.size`.
    type SettingValues = (String, PathBuf, u64, bool, Option<String>, u64);

    fn read_values(root: &mut Section<'_>) -> Option<SettingValues> {
        let name =
            root.describe_next_key("Its name").value_or("name", "a \"b\"".to_string(), "a word");
        let path = root.describe_next_key("The location").path("path", Path::new("/var/x"));
        let number = root.describe_next_key("How many").number("number", 7, 1..=9);
        let flag = root.describe_next_key("Whether it is enabled").flag("flag", true);
        let owner =
            root.describe_next_key("The owner; none by default").optional("owner", "a name");
        let part_size = root.section("part", |part| {
            part.describe_next_key("The size of a part").number("size", 3, 0..=5)
        });
        Some((name, path, number, flag, owner, part_size))
    }

    #[test]
    fn every_setting_is_listed_with_its_default() {
        let text = render_template("Settings.\nMore of it.", &list_settings(read_values), &[]);
        let expected = "\
# Settings.
# More of it.

# Its name: a word.
#name = 'a \"b\"'

# The location: a path.
#path = \"/var/x\"

# How many: a whole number from 1 to 9.
#number = 7

# Whether it is enabled: true or false.
#flag = true

# The owner; none by default: a name.
#owner =

# The size of a part: a whole number from 0 to 5.
#part.size = 3
";
        assert_eq!(text, expected);
        // Uncommenting the defaults gives the same values as an empty file.
        let uncommented: Vec<&str> = text
            .lines()
            .filter_map(|line| line.strip_prefix('#'))
            .filter(|line| !line.starts_with(' ') && !line.ends_with('='))
            .collect();
        assert_eq!(
            parse(&uncommented.join("\n"), "x", read_values).unwrap(),
            parse("", "x", read_values).unwrap()
        );
    }

    #[test]
    fn an_override_is_written_uncommented() {
        let text = render_template("x", &list_settings(read_values), &[("owner", "ann")]);
        assert!(text.contains("\nowner = \"ann\"\n"), "{text}");
        let (_, _, _, _, owner, _) = parse(&text, "x", read_values).unwrap();
        assert_eq!(owner.as_deref(), Some("ann"));
    }

    #[test]
    fn long_comments_are_wrapped() {
        let text = format_comment(&"word ".repeat(40));
        assert!(text.lines().all(|line| line.len() <= COLUMNS_MAX && line.starts_with("# word")));
        assert_eq!(text.matches("word").count(), 40);
    }
}
