//! Names the series of a TensorBoard directory, whose subdirectories may have the same tags.
//!
//! A name keeps the part of its subdirectory that separates the writers of one task, and omits the
//! part that only names the run, so that runs can be compared. A word *may name the run* if it has
//! a digit, or is the value of a parameter. It is kept only once another writer of the same tag
//! lacks it, and the earlier values are then renamed. Timestamps and Lightning's `version_N` are
//! never kept, because a program that restarts must continue its series.

use crate::limits::SERIES_MAX;
use crate::report::Report;
use regex_lite::Regex;
use std::collections::{BTreeMap, BTreeSet};

/// Matches `version_3`, and times such as `Dec27_11-34-41`, `20261227-113441` and `2026-12-27`.
const GENERATED: &str = concat!(
    r"^version_.*|",
    r"(?:[A-Z][a-z]{2}\d\d_\d\d-\d\d-\d\d|\d{8,}|\d{2,4}[-_:]\d\d[-_:]\d\d)(?:[-_:.T ]?\d\d+)*"
);
const WORD_SEPARATORS: [char; 5] = ['_', '-', ',', ' ', '/'];
/// Matches a word and the separators after it. A number belongs to the word before it: `lr_1e-05`.
const WORD: &str = r"[^-_, /]+(?:[-_]\d[^-_, /]*)*[-_, /]*";

/// Gives the values of one task's event files their metric names.
#[derive(Debug)]
pub struct EventNamer {
    generated: Regex,
    word: Regex,
    host: String,
    /// The words of the task's parameter values, in lower case.
    parameter_words: BTreeSet<String>,
    search_metric: Option<String>,
    /// The writers of each tag, by subdirectory.
    writers_by_tag: BTreeMap<String, BTreeMap<String, Writer>>,
    writer_count: usize,
}

#[derive(Debug)]
struct Writer {
    /// The words of each component of the subdirectory.
    components: Vec<Component>,
    /// The name of its series; empty until it is chosen.
    name: String,
}

#[derive(Debug)]
struct Component {
    words: Vec<Word>,
    /// Whether the component has a timestamp, or a word that may name the run.
    may_name_run: bool,
}

#[derive(Debug)]
struct Word {
    text: String,
    /// The separators after the word.
    separators: String,
    may_name_run: bool,
}

impl EventNamer {
    /// `host` is this node's name, which PyTorch appends to its timestamps. A series that matches
    /// `search_metric` gets exactly that name.
    #[must_use]
    pub fn new(host: &str, parameter_values: &[String], search_metric: Option<&str>) -> EventNamer {
        let compile = |pattern| Regex::new(pattern).expect("the pattern is valid");
        let word = compile(WORD);
        // Of a model or a file such as `org/bert`, a directory's name has only the last component.
        let values = parameter_values.iter().filter_map(|value| value.rsplit('/').next());
        let words = values.flat_map(|value| split_words(&word, value));
        EventNamer {
            parameter_words: words.map(|(text, _)| text.to_lowercase()).collect(),
            generated: compile(GENERATED),
            word,
            host: format!("_{host}"),
            search_metric: search_metric.map(String::from),
            writers_by_tag: BTreeMap::new(),
            writer_count: 0,
        }
    }

    /// Replaces the tags in a report from `subdirectory` with metric names. Adds the renames that a
    /// new writer causes.
    pub fn name_values(&mut self, subdirectory: &str, report: &mut Report) {
        for (tag, value) in std::mem::take(&mut report.values) {
            if self.name_of(subdirectory, &tag).is_none() && self.writer_count < 2 * SERIES_MAX {
                self.add_writer(subdirectory, &tag, report);
            }
            match self.name_of(subdirectory, &tag) {
                Some(name) => report.values.push((name.into(), value)),
                None => report.problems.push("too many series; report fewer metrics".into()),
            }
        }
    }

    fn name_of(&self, subdirectory: &str, tag: &str) -> Option<&str> {
        Some(&self.writers_by_tag.get(tag)?.get(subdirectory)?.name)
    }

    fn add_writer(&mut self, subdirectory: &str, tag: &str, report: &mut Report) {
        let components = subdirectory.split('/').map(|name| self.parse_component(name));
        let components = components.filter(|component| !component.words.is_empty()).collect();
        let writers = self.writers_by_tag.entry(tag.into()).or_default();
        writers.insert(subdirectory.into(), Writer { components, name: String::new() });
        self.writer_count += 1;
        let word_sets = writers.values().map(|writer| writer.words().collect::<BTreeSet<_>>());
        let common_words = word_sets.reduce(|all, next| &all & &next).unwrap_or_default();
        let prefixes = Vec::from_iter(writers.values().map(|writer| writer.prefix(&common_words)));
        let search_metric = self.search_metric.as_deref();
        let search_prefix = search_metric.and_then(|metric| metric.strip_suffix(tag));
        let search_prefix = search_prefix.filter(|prefix| prefix.ends_with('/'));
        let search_words = split_words(&self.word, search_prefix.unwrap_or_default());
        let search_words = BTreeSet::from_iter(search_words.map(|(text, _)| text));
        let matching = writers.values().zip(&prefixes);
        let matching = matching.filter(|(writer, _)| writer.may_be_named(&search_words));
        let matching_prefixes = BTreeSet::from_iter(matching.map(|(_, prefix)| prefix));
        for (writer, prefix) in writers.values_mut().zip(&prefixes) {
            let is_only_match = matching_prefixes.iter().eq([&prefix]);
            let name = search_prefix.filter(|_| is_only_match).unwrap_or(prefix).to_string() + tag;
            let old_name = std::mem::replace(&mut writer.name, name.clone());
            if old_name.is_empty() || old_name == name {
                continue;
            }
            if search_metric == Some(&old_name) {
                let problem = format!("several directories have {tag}; set search.metric to one");
                report.problems.push(format!("{problem} of their series, such as {name}"));
            }
            report.renames.push((old_name, name));
        }
    }

    fn parse_component(&self, name: &str) -> Component {
        let is_generated = self.generated.is_match(name);
        let mut name = self.generated.replace_all(name, "").into_owned();
        if is_generated {
            name = name.strip_prefix(&self.host).unwrap_or(&name).into();
        }
        let to_word = |(text, separators): (&str, &str)| Word {
            text: text.into(),
            separators: separators.into(),
            may_name_run: text.contains(|c: char| c.is_ascii_digit())
                || self.parameter_words.contains(&text.to_lowercase()),
        };
        let words = Vec::from_iter(split_words(&self.word, &name).map(to_word));
        Component {
            may_name_run: is_generated || words.iter().any(|word| word.may_name_run),
            words,
        }
    }
}

impl Writer {
    /// Each word, with the position of its component.
    fn words(&self) -> impl Iterator<Item = (usize, &str)> {
        self.components.iter().enumerate().flat_map(|(position, component)| {
            component.words.iter().map(move |word| (position, word.text.as_str()))
        })
    }

    /// The prefix of the series' name. `common_words` are those that all writers of the tag have.
    fn prefix(&self, common_words: &BTreeSet<(usize, &str)>) -> String {
        let mut prefix = String::new();
        for (position, Component { words, may_name_run }) in self.components.iter().enumerate() {
            let is_common = |word: &Word| common_words.contains(&(position, &word.text));
            if *may_name_run && words.iter().all(is_common) {
                continue;
            }
            let kept_words = words.iter().filter(|word| !(word.may_name_run && is_common(word)));
            let name: String =
                kept_words.flat_map(|word| [&*word.text, &word.separators]).collect();
            prefix.extend([name.trim_end_matches(WORD_SEPARATORS), "/"]);
        }
        prefix
    }

    /// Whether the writer has all of these words, and its other components may name the run.
    fn may_be_named(&self, words: &BTreeSet<&str>) -> bool {
        let is_named = |word: &Word| words.contains(word.text.as_str());
        let mut fixed = self.components.iter().filter(|component| !component.may_name_run);
        fixed.all(|component| component.words.iter().all(is_named))
            && words.iter().all(|word| self.words().any(|(_, own_word)| own_word == *word))
    }
}

/// Each word of a text, with the separators after it.
fn split_words<'a>(word: &'a Regex, text: &'a str) -> impl Iterator<Item = (&'a str, &'a str)> {
    let words = word.find_iter(text).map(|found| found.as_str());
    words.map(|word| word.split_at(word.trim_end_matches(WORD_SEPARATORS).len()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recording::Recorder;

    /// The series that remain after each of the subdirectories has written `loss`.
    fn series_names(subdirectories: &str, search_metric: Option<&str>) -> String {
        let mut namer = EventNamer::new("gpu-a", &["org/Adam".into()], search_metric);
        let mut recorder = Recorder::default();
        for subdirectory in subdirectories.split(' ') {
            let mut report = Report { values: vec![("loss".into(), 1.0)], ..Report::default() };
            namer.name_values(subdirectory, &mut report);
            recorder.record(report, 0);
        }
        let recording = crate::recording::Recording::from_bytes(&recorder.take_batch().to_bytes());
        Vec::from_iter(recording.unwrap().series.into_keys().map(|key| key.name)).join(" ")
    }

    #[test]
    fn a_name_separates_the_writers_and_omits_the_run() {
        for (subdirectories, expected) in [
            ("/validation", "validation/loss"),
            ("/lr_1", "loss"),
            ("/opt_adam", "loss"),
            ("/mnist_20270105-101010", "loss"),
            ("/tape/20270105-101010/train", "tape/train/loss"),
            ("/version_0 /version_1", "loss"),
            ("/Jan05_10-10-10_gpu-a /Jan05_10-12-00_gpu-a", "loss"),
            ("/Jan05_10-10-10_gpu-a_train /Jan05_10-10-11_gpu-a_val", "train/loss val/loss"),
            ("/2027-01-05T10:10:10.5-train /2027-01-05T10:10:11.5-val", "train/loss val/loss"),
            ("/lr_1/train /lr_1/val", "train/loss val/loss"),
            ("/train_lr_1e-05 /val_lr_1e-05", "train/loss val/loss"),
            ("/lr_1e-05 /lr_1e-04", "lr_1e-04/loss lr_1e-05/loss"),
            ("/fold_1_20270105-101010 /fold_2_20270105-111111", "fold_1/loss fold_2/loss"),
            ("/0/0 /0/1 /1/0", "0/0/loss 0/1/loss 1/0/loss"),
            ("/a1/eval1 /a1", "eval1/loss loss"),
        ] {
            assert_eq!(series_names(subdirectories, None), expected, "{subdirectories}");
        }
    }

    #[test]
    fn a_search_may_name_its_directory() {
        for (subdirectories, metric, expected) in [
            ("/exp1", "exp1/loss", "exp1/loss"),
            ("/val_20270105-101010", "val/loss", "val/loss"),
            ("/lr_2", "lr_1/loss", "loss"),
            ("/fold1/val /fold2/val", "val/loss", "fold1/val/loss fold2/val/loss"),
        ] {
            assert_eq!(series_names(subdirectories, Some(metric)), expected, "{subdirectories}");
        }
    }
}
