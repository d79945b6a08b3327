//! Interpreters, such as shells and Python: finds the arguments of a command that are inline code,
//! and builds the command that runs a script file instead.
//!
//! In `bash -c 'echo "${YARD_PARAM_NAME}"'`, the last argument is inline code. A value that is
//! substituted into it would be parsed as code, regardless of quoting. So placeholders are not
//! replaced in inline code, which reads the value from its environment instead.

use std::borrow::Cow;

pub use super::lints::outline::{ShellOutline, script_may_drop_arguments};

/// A program that runs inline code from its command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Interpreter {
    /// The program's name, without a version.
    name: &'static str,
    /// Where the inline code is among the arguments.
    code_position: CodePosition,
    /// The letters of the short options that introduce inline code, such as `c` for `-c`.
    code_options: &'static str,
    /// The letters of the options that take a value. The value is the rest of the argument, or else
    /// the next argument.
    value_options: &'static str,
    /// The letters of the options whose value, if any, is the rest of the argument.
    attached_value_options: &'static str,
    /// The file extension of its scripts; empty if it runs no script files.
    extension: &'static str,
}

/// Where an interpreter expects inline code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CodePosition {
    /// In the first non-option argument, if a code option precedes it. Shells work this way.
    OperandAfterOption,
    /// In the value of a code option, after which no more options are parsed. Python works this
    /// way.
    FinalOptionValue,
    /// In the value of a code option, which may be repeated.
    RepeatableOptionValue,
    /// In the value of a code option, which may also follow non-option arguments: `su ann -c CODE`.
    OptionAnywhere,
    /// In the first non-option argument, unless an option names a file with the code. `awk` works
    /// this way.
    FirstOperand,
    /// In all arguments after the host name, which are joined and run by a shell on that host.
    /// `ssh` works this way.
    AfterRemoteHost,
}

use CodePosition::{
    AfterRemoteHost, FinalOptionValue, FirstOperand, OperandAfterOption, OptionAnywhere,
    RepeatableOptionValue,
};

macro_rules! interpreters {
    ($(
        $name:literal: $position:expr, $code_options:literal, $value_options:literal,
        $attached_value_options:literal, $extension:literal;
    )*) => {
        &[$(Interpreter {
            name: $name,
            code_position: $position,
            code_options: $code_options,
            value_options: $value_options,
            attached_value_options: $attached_value_options,
            extension: $extension,
        }),*]
    };
}

/// The known interpreters, with the options that their manuals describe.
const INTERPRETERS: &[Interpreter] = interpreters! {
    // name: code position, code options, options with a value, with an attached value, extension
    "bash": OperandAfterOption, "c", "oO", "", "sh";
    "sh": OperandAfterOption, "c", "o", "", "sh";
    "dash": OperandAfterOption, "c", "o", "", "sh";
    "zsh": OperandAfterOption, "c", "o", "", "zsh";
    "ksh": OperandAfterOption, "c", "o", "", "ksh";
    "mksh": OperandAfterOption, "c", "o", "", "ksh";
    "ash": OperandAfterOption, "c", "o", "", "sh";
    "rbash": OperandAfterOption, "c", "oO", "", "sh";
    "csh": OperandAfterOption, "c", "", "", "csh";
    "tcsh": OperandAfterOption, "c", "", "", "csh";
    "fish": OperandAfterOption, "c", "C", "", "fish";
    "python": FinalOptionValue, "c", "WX", "", "py";
    "pypy": FinalOptionValue, "c", "WX", "", "py";
    "ipython": FinalOptionValue, "c", "", "", "py";
    "perl": RepeatableOptionValue, "eE", "I", "MmFxCiDdV0", "pl";
    "ruby": RepeatableOptionValue, "e", "rICEF", "ixKWT0", "rb";
    "node": RepeatableOptionValue, "ep", "r", "", "js";
    "nodejs": RepeatableOptionValue, "ep", "r", "", "js";
    "julia": RepeatableOptionValue, "eE", "LJptCH", "Og", "jl";
    "Rscript": RepeatableOptionValue, "e", "", "", "R";
    "R": RepeatableOptionValue, "e", "fgd", "", "R";
    "php": RepeatableOptionValue, "rBRE", "dcfz", "", "php";
    "lua": RepeatableOptionValue, "e", "l", "", "lua";
    "luajit": RepeatableOptionValue, "e", "lj", "", "lua";
    "awk": FirstOperand, "e", "vF", "", "";
    "gawk": FirstOperand, "e", "vFil", "", "";
    "mawk": FirstOperand, "e", "vFW", "", "";
    "nawk": FirstOperand, "e", "vF", "", "";
    "env": RepeatableOptionValue, "S", "uC", "", "";
    "su": OptionAnywhere, "c", "sgGw", "", "";
    "runuser": OptionAnywhere, "c", "sgGwu", "", "";
    "script": OptionAnywhere, "c", "OIBTEom", "", "";
    "flock": OptionAnywhere, "c", "wE", "", "";
    "ssh": AfterRemoteHost, "", "bcDEeFIiJLlmOopQRSWwB", "", "";
    "slogin": AfterRemoteHost, "", "bcDEeFIiJLlmOopQRSWwB", "", "";
    "autossh": AfterRemoteHost, "", "MbcDEeFIiJLlmOopQRSWwB", "", "";
    "rsh": AfterRemoteHost, "", "l", "", "";
};

/// Long options that introduce inline code, for any interpreter.
const LONG_CODE_OPTIONS: [&str; 6] =
    ["command", "eval", "print", "source", "split-string", "session-command"];
/// Long options of shells whose value is the next argument.
const LONG_VALUE_OPTIONS: [&str; 3] = ["rcfile", "init-file", "init-command"];

/// An argument of a command that an interpreter runs as inline code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InlineCode {
    /// The argument's index in the command. The program has index 0.
    pub at: usize,
    /// The interpreter that runs the code.
    pub by: &'static Interpreter,
}

/// Finds all arguments that are run as inline code. The interpreter need not be the command's
/// program: it may follow a wrapper such as `env` or `timeout`.
#[must_use]
pub fn find_inline_code(words: &[&str]) -> Vec<InlineCode> {
    let mut code_arguments: Vec<InlineCode> = Vec::new();
    let mut is_after_script = false;
    for (index, word) in words.iter().enumerate() {
        let is_code =
            code_arguments.iter().any(|&InlineCode { at: code_index, .. }| code_index == index);
        let Some(interpreter) = Interpreter::of(word).filter(|_| !is_code) else { continue };
        // The arguments after a script belong to that script, so in `train.py --kind node -e 3`,
        // `node` is not an interpreter. Only a shell is still recognized after a script.
        if !is_after_script || interpreter.is_shell() {
            let runs_script =
                interpreter.collect_code_arguments(words, index + 1, &mut code_arguments);
            is_after_script |= runs_script;
        }
    }
    code_arguments.retain(|&InlineCode { at: code_index, .. }| code_index < words.len());
    code_arguments
}

/// Whether a command runs awk with its code attached to the option: `gawk -eCODE`.
pub(super) fn has_attached_awk_code(words: &[&str]) -> bool {
    find_inline_code(words).iter().any(|&InlineCode { at: code_index, by: interpreter }| {
        interpreter.code_position == FirstOperand && words[code_index].starts_with("-e")
    })
}

impl Interpreter {
    /// The interpreter that a path or program name refers to, such as `/usr/bin/python3.11`.
    #[must_use]
    pub fn of(word: &str) -> Option<&'static Interpreter> {
        let name = word.rsplit('/').next().unwrap_or(word);
        let unversioned_name =
            name.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.' || c == '-');
        INTERPRETERS.iter().find(|interpreter| interpreter.name == unversioned_name)
    }

    /// Whether this is a shell: a POSIX shell, or a similar one such as `csh` or `fish`.
    #[must_use]
    pub fn is_shell(&self) -> bool {
        self.code_position == OperandAfterOption
    }

    /// Whether this interpreter runs Python.
    #[must_use]
    pub fn is_python(&self) -> bool {
        self.extension == "py"
    }

    /// The program's name, without a version.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// The file extension of its scripts; empty if it runs no script files.
    #[must_use]
    pub fn extension(&self) -> &'static str {
        self.extension
    }

    /// Whether the inline code inherits the process's environment. Code that runs on a remote host
    /// does not.
    #[must_use]
    pub fn inherits_environment(&self) -> bool {
        self.code_position != AfterRemoteHost
    }

    /// Scans this interpreter's arguments, which start at `first_index`, and appends those that are
    /// inline code to `code_arguments`. Returns `true` if the interpreter runs a script file
    /// instead; all further arguments then belong to that script.
    fn collect_code_arguments(
        &'static self,
        words: &[&str],
        first_index: usize,
        code_arguments: &mut Vec<InlineCode>,
    ) -> bool {
        let mut scan = ArgumentScan {
            interpreter: self,
            code_arguments,
            next_index: first_index,
            operand_is_code: self.code_position == FirstOperand,
            has_seen_operand: false,
        };
        while let Some(word) = words.get(scan.next_index) {
            let word_index = scan.next_index;
            scan.next_index += 1;
            let option = word.strip_prefix(['-', '+']).filter(|letters| !letters.is_empty());
            let status = match option {
                None => scan.read_operand(word_index, words.len()),
                Some(letters) => match letters.strip_prefix('-') {
                    Some(long_option) => scan.read_long_option(long_option, word_index),
                    None => scan.read_short_options(letters, word_index),
                },
            };
            match status {
                ScanStatus::Continues => {}
                ScanStatus::Finished => return false,
                ScanStatus::RunsScript => return true,
            }
        }
        false
    }

    /// Classifies a group of short options: the letters after one `-`.
    fn classify_options(&self, letters: &str) -> OptionEffect {
        let mut has_code_option = false;
        for (offset, letter) in letters.char_indices() {
            let rest = &letters[offset + letter.len_utf8()..];
            let is_last = rest.is_empty();
            if self.code_options.contains(letter) {
                match self.code_position {
                    OperandAfterOption => has_code_option = true,
                    _ if is_last => return OptionEffect::CodeFollows,
                    // Several code options in one group: `node -pe CODE`.
                    _ if rest.chars().all(|c| self.code_options.contains(c)) => {
                        return OptionEffect::CodeFollows;
                    }
                    _ => return OptionEffect::CodeAttached,
                }
            } else if self.value_options.contains(letter) {
                return match (is_last, has_code_option) {
                    (true, true) => OptionEffect::ValueThenCodeFollow,
                    (true, false) => OptionEffect::ValueFollows,
                    (false, true) => OptionEffect::CodeFollows,
                    (false, false) => OptionEffect::Irrelevant,
                };
            } else if self.attached_value_options.contains(letter) {
                return OptionEffect::Irrelevant;
            } else if letter == 'm' && self.code_position == FinalOptionValue
                || letter == 'f' && self.code_position == FirstOperand
            {
                // `python -m MODULE` or `awk -f FILE`.
                return OptionEffect::RunsFile;
            }
        }
        if has_code_option { OptionEffect::CodeFollows } else { OptionEffect::Irrelevant }
    }
}

/// The state of a scan of one interpreter's arguments.
struct ArgumentScan<'a> {
    interpreter: &'static Interpreter,
    code_arguments: &'a mut Vec<InlineCode>,
    /// The index of the first argument that has not been read or skipped.
    next_index: usize,
    /// Whether the first operand, or non-option argument, is inline code.
    operand_is_code: bool,
    has_seen_operand: bool,
}

/// The status of a scan after an argument.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ScanStatus {
    /// More inline code may follow.
    Continues,
    /// The interpreter has no more inline code.
    Finished,
    /// The interpreter runs a script file, to which all further arguments belong.
    RunsScript,
}

impl ArgumentScan<'_> {
    fn read_operand(&mut self, word_index: usize, word_count: usize) -> ScanStatus {
        match self.interpreter.code_position {
            OperandAfterOption | FirstOperand if self.operand_is_code => {
                self.mark_as_code(word_index);
                ScanStatus::Finished
            }
            AfterRemoteHost if self.has_seen_operand => {
                (word_index..word_count).for_each(|index| self.mark_as_code(index));
                ScanStatus::Finished
            }
            AfterRemoteHost | OptionAnywhere => {
                self.has_seen_operand = true;
                ScanStatus::Continues
            }
            _ if self.interpreter.extension.is_empty() => ScanStatus::Finished,
            _ => ScanStatus::RunsScript,
        }
    }

    /// Reads `NAME` or `NAME=VALUE`: the text after `--`.
    fn read_long_option(&mut self, option: &str, word_index: usize) -> ScanStatus {
        let name = option.split_once('=').map_or(option, |(name, _)| name);
        let has_attached_value = option.contains('=');
        if LONG_CODE_OPTIONS.contains(&name) {
            // If awk gets its code from an option, its first operand is data.
            self.operand_is_code &= self.interpreter.code_position != FirstOperand;
            if has_attached_value {
                self.mark_as_code(word_index);
            } else {
                self.mark_as_code(self.next_index);
                self.next_index += 1;
            }
        } else if LONG_VALUE_OPTIONS.contains(&name) && !has_attached_value {
            self.next_index += 1;
        }
        ScanStatus::Continues
    }

    /// Reads a group of short options: the letters after one `-`.
    fn read_short_options(&mut self, letters: &str, word_index: usize) -> ScanStatus {
        let interpreter = self.interpreter;
        let status_after_code = if interpreter.code_position == FinalOptionValue {
            ScanStatus::Finished
        } else {
            ScanStatus::Continues
        };
        match interpreter.classify_options(letters) {
            OptionEffect::CodeFollows if interpreter.code_position == OperandAfterOption => {
                self.operand_is_code = true;
            }
            OptionEffect::ValueThenCodeFollow => {
                self.operand_is_code = true;
                self.next_index += 1;
            }
            OptionEffect::CodeFollows => {
                self.mark_as_code(self.next_index);
                self.operand_is_code = false;
                self.next_index += 1;
                return status_after_code;
            }
            OptionEffect::CodeAttached => {
                self.mark_as_code(word_index);
                // The code option is certain only if it is the first letter. In `awk -Winteractive
                // CODE`, the `e` looks like `-e`, but belongs to the value of the unknown option
                // `-W`. So in such a case, the operand still counts as code.
                self.operand_is_code &=
                    !letters.starts_with(|c: char| interpreter.code_options.contains(c));
                return status_after_code;
            }
            OptionEffect::ValueFollows => self.next_index += 1,
            OptionEffect::RunsFile => return ScanStatus::RunsScript,
            OptionEffect::Irrelevant => {}
        }
        ScanStatus::Continues
    }

    fn mark_as_code(&mut self, index: usize) {
        self.code_arguments.push(InlineCode { at: index, by: self.interpreter });
    }
}

/// What a group of short options implies about the following arguments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OptionEffect {
    /// The options do not affect where code is.
    Irrelevant,
    /// The next argument is an option's value.
    ValueFollows,
    /// Inline code follows.
    CodeFollows,
    /// An option's value follows, and then inline code.
    ValueThenCodeFollow,
    /// The inline code is the rest of this argument.
    CodeAttached,
    /// The code is in a file or module.
    RunsFile,
}

/// Normalizes a script for interpreters on Linux: strips a byte-order mark, and converts `\r\n` to
/// `\n`. Windows editors add both, and a shell would treat them as parts of words.
#[must_use]
pub fn normalize_script(text: &str) -> Cow<'_, str> {
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    if text.contains("\r\n") || text.ends_with('\r') {
        Cow::Owned(text.replace("\r\n", "\n").trim_end_matches('\r').to_string())
    } else {
        Cow::Borrowed(text)
    }
}

/// Converts a command prefix that runs inline code into one that runs a script file:
/// `[/usr/bin/env, python3, -uc]` becomes `[/usr/bin/env, python3, -u]`. Also returns the
/// interpreter. Returns `None` if no such conversion is known for the prefix.
#[must_use]
pub fn script_file_command(command_prefix: &[&str]) -> Option<(&'static Interpreter, Vec<String>)> {
    let (last_word, leading_words) = command_prefix.split_last()?;
    let is_env = |word: &&str| word.rsplit('/').next() == Some("env");
    let program_index = match leading_words.first() {
        // Skip `env` with its options and variable assignments.
        Some(first) if is_env(first) => {
            let is_env_argument = |word: &&&str| word.starts_with('-') || word.contains('=');
            1 + leading_words[1..].iter().take_while(is_env_argument).count()
        }
        _ => 0,
    };
    let interpreter = Interpreter::of(leading_words.get(program_index)?)
        .filter(|interpreter| !interpreter.extension.is_empty())?;
    let letters = last_word.strip_prefix('-').filter(|letters| !letters.starts_with('-'))?;
    let code_follows = interpreter.classify_options(letters) == OptionEffect::CodeFollows;
    let code_option_count =
        letters.chars().filter(|letter| interpreter.code_options.contains(*letter)).count();
    if !code_follows || code_option_count != 1 {
        return None;
    }
    let mut words: Vec<String> = leading_words.iter().map(|word| (*word).to_string()).collect();
    let other_options: String =
        letters.chars().filter(|letter| !interpreter.code_options.contains(*letter)).collect();
    words.extend((!other_options.is_empty()).then(|| format!("-{other_options}")));
    Some((interpreter, words))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The inline code of a space-separated command line, joined by `|`.
    fn inline_code(line: &str) -> String {
        let words: Vec<&str> = line.split(' ').collect();
        let code_arguments = find_inline_code(&words);
        code_arguments.iter().map(|code| words[code.at]).collect::<Vec<_>>().join("|")
    }

    #[test]
    fn inline_code_is_found_wherever_an_interpreter_expects_it() {
        for (line, expected_code) in [
            ("bash -c X a b", "X"),
            ("/bin/sh -ec X", "X"),
            ("bash -lc X", "X"),
            ("bash --norc -l -c -e X", "X"),
            ("bash -euo pipefail -c X", "X"),
            ("bash -ceuo pipefail X", "X"),
            ("bash -O extglob --rcfile f -c X", "X"),
            ("bash -c -- X", "X"),
            ("env A=1 bash -c X", "X"),
            ("/usr/bin/env -i -u B python3.11 -uc X y", "X"),
            ("env -S X", "X"),
            ("timeout -k 5 60 nice -n 5 zsh -c X", "X"),
            ("xargs -0 -n1 sh -c X _", "X"),
            ("python3 -cX", "-cX"),
            ("python -W ignore -c X -c y", "X"),
            ("perl -lane X", "X"),
            ("perl -i.bak -pe X f", "X"),
            ("perl -MList::Util=sum -e X -e Z", "X|Z"),
            ("ruby -rjson -ne X", "X"),
            ("node -pe X", "X"),
            ("node --eval=X", "--eval=X"),
            ("node --print X", "X"),
            ("julia -t 4 -e X", "X"),
            ("Rscript --vanilla -e X", "X"),
            ("R -q -e X", "X"),
            ("awk -F : -v a=b X file", "X"),
            ("gawk --source X file", "X"),
            ("gawk -eX file", "-eX"),
            ("ssh -p 22 host X Y", "X|Y"),
            ("su - ann -c X", "X"),
            ("flock /lock -c X", "X"),
            ("docker run image bash -c X", "X"),
            ("bash wrap.sh sh -c X", "X"),
        ] {
            assert_eq!(inline_code(line), expected_code, "{line}");
        }
    }

    #[test]
    fn data_arguments_are_not_inline_code() {
        for line in [
            "python3 train.py -c X --eval X",
            "python3 train.py --kind node -e X",
            "python3 -m pytest -c X",
            "python3 -u train.py -e X",
            "bash train.sh -c",
            "bash train.sh X",
            "awk -f prog X",
            "env A=X train",
            "train -c X -e X",
            "sed s/a/X/ file",
            "bash -c",
            "bash",
            "ssh host",
            "",
        ] {
            assert_eq!(inline_code(line), "", "{line}");
        }
    }

    #[test]
    fn placeholders_after_attached_awk_code_are_checked_only_in_new_jobs() {
        use crate::spec::JobSpec;
        let json = r#"{"command":["gawk","-e{print}","${UNKNOWN}"]}"#;
        // `from_json` reads a stored job, and `from_yaml` the file of a new one.
        assert!(JobSpec::from_json(json).is_ok());
        assert!(JobSpec::from_yaml(json).is_err());
        // The `e` in the value of an unknown option does not turn the code into data.
        assert!(inline_code("awk -Winteractive X").ends_with('X'));
    }

    #[test]
    fn byte_order_marks_and_crlf_are_stripped() {
        assert_eq!(normalize_script("\u{feff}a\r\nb\r\n"), "a\nb\n");
        assert_eq!(normalize_script("a\r\nb\r"), "a\nb");
        assert_eq!(normalize_script("printf 'a\rb'\n"), "printf 'a\rb'\n");
    }

    #[test]
    fn a_script_file_command_keeps_the_other_options() {
        for (inline_prefix, expected_prefix) in [
            ("/bin/bash -c", Some("/bin/bash")),
            ("/bin/bash -lc", Some("/bin/bash -l")),
            ("/bin/bash -eo pipefail -c", Some("/bin/bash -eo pipefail")),
            ("/usr/bin/env python3 -c", Some("/usr/bin/env python3")),
            ("/usr/bin/env -S python3 -u -c", Some("/usr/bin/env -S python3 -u")),
            ("/usr/bin/python3 -uc", Some("/usr/bin/python3 -u")),
            ("/usr/bin/docker run image bash -c", None),
            ("/bin/bash", None),
            ("/bin/bash -x", None),
            ("/usr/bin/awk -e", None),
            ("/opt/run -c", None),
        ] {
            let words: Vec<&str> = inline_prefix.split(' ').collect();
            let file_prefix = script_file_command(&words).map(|(_, words)| words.join(" "));
            assert_eq!(file_prefix.as_deref(), expected_prefix, "{inline_prefix}");
        }
    }
}
