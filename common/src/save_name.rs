//! The numbers in the name of a save, such as `epoch=3-step=40.ckpt`.

use std::ops::Range;

/// A run of this many hexadecimal digits is a hash or a random id.
const HASH_DIGITS_MIN: usize = 16;

/// A number that follows one of these words identifies a checkpoint, as in `epoch-3`.
pub const COUNTER_WORDS: [&str; 9] =
    ["checkpoint", "ckpt", "ep", "epoch", "iter", "iteration", "round", "snapshot", "step"];
/// A number that follows one of these words distinguishes the files of one checkpoint.
pub const SHARD_WORDS: [&str; 9] =
    ["gpu", "node", "of", "part", "proc", "r", "rank", "shard", "worker"];

/// A number in one component of a name.
#[derive(Debug)]
pub struct Number {
    /// Its place in the text.
    pub range: Range<usize>,
    /// Its value; 0 for a hash.
    pub value: u64,
    /// Its meaning.
    pub role: Role,
}

/// What a number in a name means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// It follows a word such as `step`, or is a directory's whole name.
    Counter,
    /// It distinguishes the files of one save, as in `rank1` or `a-00001-of-00004`.
    Shard,
    /// A hash or a random id.
    Hash,
    /// It directly follows a letter, as in `resnet50`.
    Suffix,
    /// Any other number.
    Other,
}

/// The number of the save at `path`, as in `netG_epoch_5.pth` or `5_net_G.pth`. Only the last
/// component counts, and `resnet50.pt` has none.
#[must_use]
pub fn save_number(path: &str) -> Option<u64> {
    let numbers = numbers_in(path.rsplit('/').next()?, /* is_directory */ false);
    let guess = guess_counter(&numbers).filter(|number| number.role == Role::Other);
    counters_of(&numbers).last().or(guess.map(|number| number.value))
}

/// The values of the numbers that count saves.
pub fn counters_of(numbers: &[Number]) -> impl Iterator<Item = u64> {
    numbers.iter().filter(|number| number.role == Role::Counter).map(|number| number.value)
}

/// The number that most likely counts the saves, if no word says so: the largest.
#[must_use]
pub fn guess_counter(numbers: &[Number]) -> Option<&Number> {
    let candidates =
        numbers.iter().filter(|number| matches!(number.role, Role::Suffix | Role::Other));
    candidates.max_by_key(|number| (number.role == Role::Other, number.value))
}

/// The numbers in one component of a name.
#[must_use]
pub fn numbers_in(text: &str, is_directory: bool) -> Vec<Number> {
    let bytes = text.as_bytes();
    let run_len = |start: usize, is_digit: fn(&u8) -> bool| {
        bytes[start..].iter().take_while(|byte| is_digit(byte)).count()
    };
    let mut numbers = Vec::new();
    let mut start = 0;
    while start < bytes.len() {
        let hash_len = run_len(start, u8::is_ascii_hexdigit);
        let is_hash = hash_len >= HASH_DIGITS_MIN;
        let end = start + if is_hash { hash_len } else { run_len(start, u8::is_ascii_digit) };
        if end == start {
            start += 1;
            continue;
        }
        let word = word_before(text, start);
        let role = if is_hash {
            Role::Hash
        } else if COUNTER_WORDS.contains(&&*word) || is_directory && end - start == text.len() {
            Role::Counter
        } else if SHARD_WORDS.contains(&&*word) || text[end..].starts_with("-of-") {
            Role::Shard
        } else if text[..start].ends_with(char::is_alphabetic) {
            Role::Suffix
        } else {
            Role::Other
        };
        numbers.push(Number {
            range: start..end,
            value: text[start..end].parse().unwrap_or(0),
            role,
        });
        start = end;
    }
    numbers
}

/// The word that only separators divide from the number at `start`, in lower case.
#[must_use]
pub fn word_before(text: &str, start: usize) -> String {
    let before = text[..start].trim_end_matches(['-', '_', '=', '.', ' ']);
    before[before.trim_end_matches(char::is_alphabetic).len()..].to_lowercase()
}
