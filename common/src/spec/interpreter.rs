//! Programs that run text: which words of a command are such text, and how a file is run instead.
//!
//! `bash -c 'echo "${YARD_PARAM_NAME}"'` is a program in a word. A value put into it would be read
//! as a part of that program, whatever its quotes: so nothing is replaced there, and the program
//! takes the value from its environment.

use std::borrow::Cow;

/// A program that runs text from its command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Interpreter {
    /// Its name, without a version.
    name: &'static str,
    /// Where the text stands.
    text: TextAt,
    /// Letters of the options that announce it.
    code: &'static str,
    /// Letters of options that have a value: the rest of the word, or else the next one.
    value: &'static str,
    /// Letters of options whose value, if any, is the rest of the word.
    rest: &'static str,
    /// How names of its scripts end; empty: it runs no files as scripts.
    extension: &'static str,
}

/// Where an interpreter expects the text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TextAt {
    /// The first word that is no option, once an option has announced it: shells.
    Operand,
    /// Behind the option; all that follows is for the text.
    LastOption,
    /// Behind the option, which may come again.
    Option,
    /// As before, and among other words too: `su ann -c TEXT`.
    Anywhere,
    /// The first word that is no option, unless an option names a file.
    First,
    /// Every word behind the first that is no option: they are joined for a shell of another
    /// machine.
    Remote,
}

use TextAt::{Anywhere, First, LastOption, Operand, Option as AnOption, Remote};

macro_rules! interpreters {
    ($($name:literal: $at:expr, $code:literal, $value:literal, $rest:literal, $ext:literal;)*) => {
        &[$(Interpreter {
            name: $name, text: $at, code: $code, value: $value, rest: $rest, extension: $ext,
        }),*]
    };
}

/// By their manuals.
const KNOWN: &[Interpreter] = interpreters! {
    // name: where, options of text, options with a value, with a value attached, extension
    "bash": Operand, "c", "oO", "", "sh";
    "sh": Operand, "c", "o", "", "sh";
    "dash": Operand, "c", "o", "", "sh";
    "zsh": Operand, "c", "o", "", "zsh";
    "ksh": Operand, "c", "o", "", "ksh";
    "mksh": Operand, "c", "o", "", "ksh";
    "ash": Operand, "c", "o", "", "sh";
    "rbash": Operand, "c", "oO", "", "sh";
    "csh": Operand, "c", "", "", "csh";
    "tcsh": Operand, "c", "", "", "csh";
    "fish": Operand, "c", "C", "", "fish";
    "python": LastOption, "c", "WX", "", "py";
    "pypy": LastOption, "c", "WX", "", "py";
    "ipython": LastOption, "c", "", "", "py";
    "perl": AnOption, "eE", "I", "MmFxCiDdV0", "pl";
    "ruby": AnOption, "e", "rICEF", "ixKWT0", "rb";
    "node": AnOption, "ep", "r", "", "js";
    "nodejs": AnOption, "ep", "r", "", "js";
    "julia": AnOption, "eE", "LJptCH", "Og", "jl";
    "Rscript": AnOption, "e", "", "", "R";
    "R": AnOption, "e", "fgd", "", "R";
    "php": AnOption, "rBRE", "dcfz", "", "php";
    "lua": AnOption, "e", "l", "", "lua";
    "luajit": AnOption, "e", "lj", "", "lua";
    "awk": First, "e", "vF", "", "";
    "gawk": First, "e", "vFil", "", "";
    "mawk": First, "e", "vFW", "", "";
    "nawk": First, "e", "vF", "", "";
    "env": AnOption, "S", "uC", "", "";
    "su": Anywhere, "c", "sgGw", "", "";
    "runuser": Anywhere, "c", "sgGwu", "", "";
    "script": Anywhere, "c", "OIBTEom", "", "";
    "flock": Anywhere, "c", "wE", "", "";
    "ssh": Remote, "", "bcDEeFIiJLlmOopQRSWwB", "", "";
    "slogin": Remote, "", "bcDEeFIiJLlmOopQRSWwB", "", "";
    "autossh": Remote, "", "MbcDEeFIiJLlmOopQRSWwB", "", "";
    "rsh": Remote, "", "l", "", "";
};

/// Long options that announce text, whatever the program.
const LONG_CODE: [&str; 6] =
    ["command", "eval", "print", "source", "split-string", "session-command"];
/// Long options of shells whose value is the next word.
const LONG_VALUE: [&str; 3] = ["rcfile", "init-file", "init-command"];

/// A word of a command that some program runs as text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Code {
    /// Its position.
    pub at: usize,
    /// Who runs it.
    pub by: &'static Interpreter,
}

/// Every word that is run as text. Programs in front of the interpreter, such as `env` or
/// `timeout`, are passed over.
#[must_use]
pub fn code(words: &[&str]) -> Vec<Code> {
    let mut found: Vec<Code> = Vec::new();
    let mut in_script = false;
    for (at, word) in words.iter().enumerate() {
        let is_text = found.iter().any(|code| code.at == at);
        let Some(by) = Interpreter::of(word).filter(|_| !is_text) else { continue };
        // What stands behind a script is for that script: `train.py --kind node -e 3`. A shell with
        // `-c` is taken for one all the same.
        if !in_script || by.is_shell() {
            in_script |= by.find(words, at + 1, &mut found);
        }
    }
    found.retain(|code| code.at < words.len());
    found
}

impl Interpreter {
    /// The interpreter that a word names, by its path or name: `/usr/bin/python3.11`.
    #[must_use]
    pub fn of(word: &str) -> Option<&'static Interpreter> {
        let name = word.rsplit('/').next().unwrap_or(word);
        let plain = name.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.' || c == '-');
        KNOWN.iter().find(|known| known.name == plain)
    }

    /// Whether it is a shell as POSIX has it, or near to one.
    #[must_use]
    pub fn is_shell(&self) -> bool {
        self.text == Operand
    }

    /// Whether it runs Python.
    #[must_use]
    pub fn is_python(&self) -> bool {
        self.extension == "py"
    }

    /// Its name, without a version.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// How names of its scripts end.
    #[must_use]
    pub fn extension(&self) -> &'static str {
        self.extension
    }

    /// Whether the text finds the variables of the process in its environment.
    #[must_use]
    pub fn has_environment(&self) -> bool {
        self.text != Remote
    }

    /// Finds its text, from its first word on. Returns whether a script follows instead, to which
    /// all further words belong.
    fn find(&'static self, words: &[&str], from: usize, found: &mut Vec<Code>) -> bool {
        let mut add = |at| found.push(Code { at, by: self });
        let mut is_announced = self.text == First;
        let mut has_host = false;
        let mut at = from;
        while let Some(word) = words.get(at) {
            at += 1;
            let option = word.strip_prefix(['-', '+']).filter(|letters| !letters.is_empty());
            let Some(letters) = option else {
                match self.text {
                    Operand | First if is_announced => add(at - 1),
                    Remote if has_host => (at - 1..words.len()).for_each(&mut add),
                    Remote | Anywhere => {
                        has_host = true;
                        continue;
                    }
                    _ => return !self.extension.is_empty(),
                }
                return false;
            };
            if let Some(long) = letters.strip_prefix('-') {
                let (name, value) =
                    long.split_once('=').map_or((long, None), |(n, v)| (n, Some(v)));
                // The program of awk is not also its first word then.
                is_announced &= self.text != First || !LONG_CODE.contains(&name);
                match (LONG_CODE.contains(&name), value) {
                    (true, Some(_)) => add(at - 1),
                    (true, None) => {
                        add(at);
                        at += 1;
                    }
                    (false, None) if LONG_VALUE.contains(&name) => at += 1,
                    (false, _) => {}
                }
                continue;
            }
            match self.look(letters) {
                Letters::Text if self.text == Operand => is_announced = true,
                Letters::TextThenValue => (is_announced, at) = (true, at + 1),
                Letters::Text => {
                    add(at);
                    (is_announced, at) = (false, at + 1);
                    if self.text == LastOption {
                        return false;
                    }
                }
                Letters::Attached => {
                    add(at - 1);
                    if self.text == LastOption {
                        return false;
                    }
                }
                Letters::Value => at += 1,
                Letters::File => return true,
                Letters::Plain => {}
            }
        }
        false
    }

    /// What the letters behind one `-` say of the words that follow.
    fn look(&self, letters: &str) -> Letters {
        let mut is_announced = false;
        for (at, letter) in letters.char_indices() {
            let rest = &letters[at + letter.len_utf8()..];
            let is_last = rest.is_empty();
            if self.code.contains(letter) {
                match self.text {
                    Operand => is_announced = true,
                    _ if is_last => return Letters::Text,
                    // `node -pe TEXT`.
                    _ if rest.chars().all(|c| self.code.contains(c)) => return Letters::Text,
                    _ => return Letters::Attached,
                }
            } else if self.value.contains(letter) {
                return match (is_last, is_announced) {
                    (true, true) => Letters::TextThenValue,
                    (true, false) => Letters::Value,
                    (false, true) => Letters::Text,
                    (false, false) => Letters::Plain,
                };
            } else if self.rest.contains(letter) {
                return Letters::Plain;
            } else if letter == 'm' && self.text == LastOption
                || letter == 'f' && self.text == First
            {
                // A module of Python, a program file of awk.
                return Letters::File;
            }
        }
        if is_announced { Letters::Text } else { Letters::Plain }
    }
}

/// What a word of options says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Letters {
    /// Nothing of interest.
    Plain,
    /// The next word is the value of an option.
    Value,
    /// Text follows.
    Text,
    /// The value of an option, and then text.
    TextThenValue,
    /// The text is in the word itself.
    Attached,
    /// What runs is in a file.
    File,
}

/// A text as interpreters on Linux read it: without a byte-order mark, and with `\n` behind each
/// line. Editors on Windows write both otherwise, and a shell takes what they add for a part of
/// words.
#[must_use]
pub fn plain_text(text: &str) -> Cow<'_, str> {
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    if text.contains("\r\n") || text.ends_with('\r') {
        Cow::Owned(text.replace("\r\n", "\n").trim_end_matches('\r').to_string())
    } else {
        Cow::Borrowed(text)
    }
}

/// The words that run a file, made of those that would run the word behind them as text:
/// `[/usr/bin/env, python3, -uc]` becomes `[/usr/bin/env, python3, -u]`. None: it is not known that
/// a file would do.
#[must_use]
pub fn with_file(shell: &[&str]) -> Option<(&'static Interpreter, Vec<String>)> {
    let (last, before) = shell.split_last()?;
    let is_env = |word: &&str| word.rsplit('/').next() == Some("env");
    let skipped = match before.first() {
        // Its options, and variables.
        Some(first) if is_env(first) => {
            let plain = |word: &&&str| word.starts_with('-') || word.contains('=');
            1 + before[1..].iter().take_while(plain).count()
        }
        _ => 0,
    };
    let by = Interpreter::of(before.get(skipped)?).filter(|by| !by.extension.is_empty())?;
    let letters = last.strip_prefix('-').filter(|letters| !letters.starts_with('-'))?;
    let is_text = by.look(letters) == Letters::Text;
    let marks = letters.chars().filter(|letter| by.code.contains(*letter)).count();
    if !is_text || marks != 1 {
        return None;
    }
    let mut words: Vec<String> = before.iter().map(|word| (*word).to_string()).collect();
    let left: String = letters.chars().filter(|letter| !by.code.contains(*letter)).collect();
    words.extend((!left.is_empty()).then(|| format!("-{left}")));
    Some((by, words))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The words that are text, separated by a bar. Words of the line are separated by spaces.
    fn texts(line: &str) -> String {
        let words: Vec<&str> = line.split(' ').collect();
        let found = code(&words);
        found.iter().map(|code| words[code.at]).collect::<Vec<_>>().join("|")
    }

    #[test]
    fn text_is_found_wherever_an_interpreter_expects_it() {
        for (line, text) in [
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
            ("ssh -p 22 host X Y", "X|Y"),
            ("su - ann -c X", "X"),
            ("flock /lock -c X", "X"),
            ("docker run image bash -c X", "X"),
            ("bash wrap.sh sh -c X", "X"),
        ] {
            assert_eq!(texts(line), text, "{line}");
        }
    }

    #[test]
    fn data_is_no_text() {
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
            assert_eq!(texts(line), "", "{line}");
        }
    }

    #[test]
    fn what_editors_on_windows_add_is_no_part_of_a_program() {
        assert_eq!(plain_text("\u{feff}a\r\nb\r\n"), "a\nb\n");
        assert_eq!(plain_text("a\r\nb\r"), "a\nb");
        assert_eq!(plain_text("printf 'a\rb'\n"), "printf 'a\rb'\n");
    }

    #[test]
    fn a_file_is_run_with_the_same_options() {
        for (shell, file) in [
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
            let words: Vec<&str> = shell.split(' ').collect();
            let found = with_file(&words).map(|(_, words)| words.join(" "));
            assert_eq!(found.as_deref(), file, "{shell}");
        }
    }
}
