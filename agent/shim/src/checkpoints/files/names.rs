//! What the name of a file suggests. A *name* is a path in the snapshot, such as `out/step-5/a.pt`.
//!
//! A wrong guess here may delay a snapshot or make it larger. Only `checkpoint.keep` makes a
//! snapshot omit saves.

use super::integrity;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use yard_common::save_name::{
    COUNTER_WORDS, Number, Role, counters_of, guess_counter, numbers_in, word_before,
};

/// The extensions of files that a program writes all the time, or that are no training state.
const LOG_EXTENSIONS: [&str; 21] = [
    "csv", "db", "err", "gif", "html", "jpeg", "jpg", "jsonl", "lock", "log", "mp4", "out", "pdf",
    "pid", "png", "sqlite", "svg", "tsv", "wandb", "wav", "webp",
];
/// Directories of experiment trackers, whose small files look like saves of text.
const LOG_DIRECTORIES: [&str; 3] = [".aim", "mlruns", "wandb"];

/// In a name, the characters from this one on stand for single bytes that are not valid UTF-8.
const RAW_BYTES_START: u32 = 0x10_FF00;

/// The file or directory of one numbered save, such as `out/step-5`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NumberedEntry<'a> {
    pub(crate) name: &'a str,
    /// The same for all saves of one training: `name` without the numbers of its last component.
    pub(crate) series: String,
    /// The numbers that distinguish the saves, such as the epoch and the step.
    pub(crate) counters: Vec<u64>,
    /// The last component of `name`, up to its last counter. Other files refer to the save by it.
    pub(crate) stem: &'a str,
}

/// Converts a file name to text without losing bytes.
pub(crate) fn to_text(name: &OsStr) -> String {
    let raw = |byte: &u8| char::from_u32(RAW_BYTES_START + u32::from(*byte));
    let mut text = String::new();
    for chunk in name.as_bytes().utf8_chunks() {
        for character in chunk.valid().chars() {
            if u32::from(character) < RAW_BYTES_START {
                text.push(character);
            } else {
                text.extend(character.to_string().as_bytes().iter().filter_map(raw));
            }
        }
        text.extend(chunk.invalid().iter().filter_map(raw));
    }
    text
}

/// The inverse of [`to_text`].
pub(crate) fn to_path(text: &str) -> PathBuf {
    let mut bytes = Vec::new();
    for character in text.chars() {
        match u32::from(character).checked_sub(RAW_BYTES_START) {
            Some(byte) => bytes.push(byte as u8),
            None => bytes.extend(character.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
    OsString::from_vec(bytes).into()
}

pub(crate) fn last_component(name: &str) -> &str {
    name.rsplit('/').next().unwrap_or(name)
}

/// The part of `name` below `directory`; empty if they are equal. The empty name contains all.
pub(crate) fn below<'a>(name: &'a str, directory: &str) -> Option<&'a str> {
    match name.strip_prefix(directory)? {
        rest if rest.is_empty() || directory.is_empty() => Some(rest),
        rest => rest.strip_prefix('/'),
    }
}

/// The directories that contain a name, outermost first.
pub(crate) fn ancestors(name: &str) -> impl Iterator<Item = &str> {
    name.match_indices('/').map(|(end, _)| &name[..end])
}

pub(crate) fn join(directory: &str, name: &str) -> String {
    let separator = if directory.is_empty() || name.is_empty() { "" } else { "/" };
    format!("{directory}{separator}{name}")
}

/// Whether the name is that of a log, an image or a database. Such a file is copied like any
/// other, but is not taken for a save.
pub(crate) fn is_log(name: &str) -> bool {
    let file_name = last_component(database_of(name));
    let extension = file_name.rsplit_once('.').map_or("", |(_, extension)| extension);
    LOG_EXTENSIONS.contains(&extension)
        || file_name.contains("tfevents")
        || name.split('/').any(|component| LOG_DIRECTORIES.contains(&component))
            && !integrity::has_model_extension(Path::new(name))
}

/// The name of the SQLite database to which a file would belong.
pub(crate) fn database_of(name: &str) -> &str {
    let mut suffixes = ["-journal", "-wal", "-shm"].into_iter();
    suffixes.find_map(|suffix| name.strip_suffix(suffix)).unwrap_or(name)
}

/// Whether `text` has `stem` as a whole number: `ckpt-10` does not mention `ckpt-1`. A stem that is
/// only a number must be the whole text, or the end of a path.
pub(crate) fn mentions(text: &str, stem: &str) -> bool {
    let is_digit = |character: char| character.is_ascii_digit();
    text.match_indices(stem).any(|(start, _)| {
        let (before, after) = (&text[..start], &text[start + stem.len()..]);
        !after.starts_with(is_digit)
            && (!stem.starts_with(is_digit) || before.is_empty() || before.ends_with('/'))
    })
}

/// Whether the name is that of the best model so far, which not every save writes.
pub(crate) fn is_best(name: &str) -> bool {
    name.rsplit('/').take(2).any(|component| component.to_lowercase().contains("best"))
}

/// Whether the name is like `last.ckpt`, which every save overwrites.
pub(crate) fn is_last(name: &str) -> bool {
    words(last_component(name)).any(|word| ["last", "latest"].contains(&&*word))
}

/// Whether a text file is named like training state, unlike a configuration.
pub(crate) fn is_state(name: &str) -> bool {
    let is_state_word = |word: String| word == "state" || COUNTER_WORDS.contains(&&*word);
    words(last_component(name)).any(is_state_word) || numbered_entry(name, false).is_some()
}

/// The *slot* of a file: its name without the numbers that change from one save to the next. Each
/// save writes the same slots.
pub(crate) fn slot(name: &str) -> String {
    let components = parse(name);
    let mut counters: Vec<u64> = Vec::new();
    let mut slot = Vec::new();
    for (text, numbers) in &components {
        let has_counter = numbers.iter().any(|number| number.role == Role::Counter);
        let is_in_numbered_directory = !counters.is_empty();
        let guess = guess_counter(numbers).map(|number| number.range.start);
        let mut is_previous_other = false;
        slot.push(replace_numbers(text, numbers, |number| {
            let is_fraction = std::mem::replace(&mut is_previous_other, number.role == Role::Other);
            let has_word = !word_before(text, number.range.start).is_empty();
            match number.role {
                Role::Counter | Role::Hash => true,
                Role::Shard => false,
                // A metric, as in `epoch=3-loss=0.25`, changes too. A rank, as in `iter_20.1`,
                // does not.
                Role::Suffix | Role::Other if has_counter => has_word || is_fraction,
                Role::Suffix | Role::Other if is_in_numbered_directory => false,
                Role::Suffix | Role::Other => guess == Some(number.range.start),
            }
        }));
        counters.extend(counters_of(numbers));
    }
    slot.join("/")
}

/// The numbered save to which a file belongs. Unless `accepts_any_number` is set, the number must
/// follow a word such as `step`, or be a directory's whole name: `fold-3` replaces no `fold-2`.
pub(crate) fn numbered_entry(name: &str, accepts_any_number: bool) -> Option<NumberedEntry<'_>> {
    let components = parse(name);
    let has_counter = |index: &usize| counters_of(&components[*index].1).next().is_some();
    let indexes = || 0..components.len();
    let (index, counters) = match indexes().rfind(has_counter) {
        Some(deepest) => {
            // DeepSpeed saves `checkpoint-5/global_step5`.
            let counters: Vec<u64> = counters_of(&components[deepest].1).collect();
            let is_same = |index: &usize| counters_of(&components[*index].1).eq(counters.clone());
            (indexes().find(is_same)?, counters)
        }
        None if accepts_any_number => indexes()
            .rev()
            .find_map(|index| Some((index, vec![guess_counter(&components[index].1)?.value])))?,
        None => return None,
    };
    let (text, numbers) = &components[index];
    let start: usize = components[..index].iter().map(|(text, _)| text.len() + 1).sum();
    let last_counter = numbers.iter().rfind(|number| number.role == Role::Counter);
    Some(NumberedEntry {
        name: &name[..start + text.len()],
        series: name[..start].to_string() + &replace_numbers(text, numbers, |_| true),
        counters,
        stem: &text[..last_counter.or(guess_counter(numbers))?.range.end],
    })
}

/// Writes `*` in place of some of a text's numbers.
pub(crate) fn replace_numbers(
    text: &str,
    numbers: &[Number],
    mut is_replaced: impl FnMut(&Number) -> bool,
) -> String {
    let mut result = String::new();
    let mut end = 0;
    for number in numbers.iter().filter(|number| is_replaced(number)) {
        result += &text[end..number.range.start];
        result.push('*');
        end = number.range.end;
    }
    result + &text[end..]
}

/// The components of a name, each with its numbers.
fn parse(name: &str) -> Vec<(&str, Vec<Number>)> {
    let directory_count = name.matches('/').count();
    let components = name.split('/').enumerate();
    components.map(|(index, text)| (text, numbers_in(text, index < directory_count))).collect()
}

fn words(text: &str) -> impl Iterator<Item = String> {
    text.split(|character: char| !character.is_alphabetic()).map(str::to_lowercase)
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::save_name::save_number;

    #[test]
    fn a_slot_keeps_the_numbers_of_shards_and_loses_those_of_saves() {
        for (name, expected_slot) in [
            ("out/ckpt.pt", "out/ckpt.pt"),
            ("checkpoint-500/rng_state_1.pth", "checkpoint-*/rng_state_1.pth"),
            ("step-5/__1_0.distcp", "step-*/__1_0.distcp"),
            ("ckpt-2.data-00000-of-00001", "ckpt-*.data-00000-of-00001"),
            ("epoch=3-val_loss=0.25.ckpt", "epoch=*-val_loss=*.*.ckpt"),
            ("snapshot_iter_20.1", "snapshot_iter_*.1"),
            ("mlp.1.40", "mlp.1.*"),
            ("resnet50_3.pt", "resnet50_*.pt"),
            ("100/d/3f2a3f2a3f2a3f2a3f2a", "*/d/*"),
        ] {
            assert_eq!(slot(name), expected_slot);
        }
    }

    #[test]
    fn only_a_counter_word_or_a_request_makes_an_entry_numbered() {
        let entry_of = |name, any| numbered_entry(name, any).map(|entry| (entry.name, entry.stem));
        for (name, expected) in [
            ("o/checkpoint-5/global_step5/a.pt", Some(("o/checkpoint-5", "checkpoint-5"))),
            ("run_epoch90/ckpt-3.index", Some(("run_epoch90/ckpt-3.index", "ckpt-3"))),
            ("o/100/a", Some(("o/100", "100"))),
            ("fold3/model.pt", None),
            ("model_3.pt", None),
        ] {
            assert_eq!(entry_of(name, false), expected, "{name}");
        }
        assert_eq!(entry_of("o/mlp.0.40", true), Some(("o/mlp.0.40", "mlp.0.40")));
        assert_eq!(entry_of("o/shard3.pt", true), None);
    }

    #[test]
    fn the_number_of_a_save_is_in_its_own_name() {
        for (path, expected) in [
            ("out/netG_epoch_5.pth", Some(5)),
            ("out/5_net_G.pth", Some(5)),
            ("out/epoch=1-step=20-loss=0.25.ckpt", Some(20)),
            ("out/500", Some(500)),
            ("run_3/resnet50.pt", None),
        ] {
            assert_eq!(save_number(path), expected, "{path}");
        }
    }

    #[test]
    fn any_file_name_survives_the_conversion_to_text() {
        for bytes in [&b"caf\xe9.pt"[..], "模型\u{10FF41}".as_bytes()] {
            let name = OsStr::from_bytes(bytes);
            assert_eq!(to_path(&to_text(name)).as_os_str(), name);
        }
    }
}
