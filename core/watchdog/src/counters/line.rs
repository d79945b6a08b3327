//! Finds the counters that one log line shows.

use super::tokens::{Token, tokenize};
use minicbor::{Decode, Encode};

/// The stems of the names of counters, each with its kind.
const NAMES: [(&str, Kind); 13] = [
    ("step", Kind::Step),
    ("iter", Kind::Step),
    ("iteration", Kind::Step),
    ("itr", Kind::Step),
    ("it", Kind::Step),
    ("update", Kind::Step),
    ("timestep", Kind::Step),
    ("episode", Kind::Step),
    ("round", Kind::Step),
    ("batch", Kind::Batch),
    ("minibatch", Kind::Batch),
    ("epoch", Kind::Epoch),
    ("ep", Kind::Epoch),
];
/// What may precede a name, as in `global_step` or `globalStep`.
const NAME_PREFIXES: &[&str] =
    &["", "global", "train", "training", "optimizer", "optim", "current", "cur", "num", "total"];
/// What may follow a name, as in `batch_idx`.
const NAME_SUFFIXES: &[&str] = &["", "s", "idx", "index", "id", "num", "count"];
const TRAINING_WORDS: &[&str] = &["loss", "train", "training", "epoch", "steps", "lr"];
#[rustfmt::skip]
const EVALUATION_WORDS: &[&str] = &[
    "eval", "evaluate", "evaluating", "evaluation", "val", "valid", "validate", "validating",
    "validation", "test", "testing", "sanity", "predict", "predicting", "prediction",
];
#[rustfmt::skip]
const PREPARATION_WORDS: &[&str] = &[
    "loading", "loaded", "download", "downloading", "fetching", "uploading", "map", "filter",
    "tokenizing", "split", "resolving", "extracting", "scanning", "saving", "writing", "compiling",
    "capturing", "building", "linking", "installing", "shards", "nvcc",
];
/// Words that mark a line about waiting. The numbers in such a line count tries, not steps.
const WAITING_WORDS: &[&str] = &["retrying", "waiting", "polling", "reconnecting"];
/// Words that show that an adjacent fraction does not measure progress, as in `retry 2/5`.
#[rustfmt::skip]
const OTHER_QUANTITIES: &[&str] = &[
    "retry", "retries", "attempt", "attempts", "try", "tries", "restart", "rank", "ranks", "gpu",
    "gpus", "node", "nodes", "worker", "workers", "member", "mem", "memory", "disk", "queue", "acc",
    "accuracy", "correct",
];
/// Units that mark the preceding number as a size or a duration.
#[rustfmt::skip]
const UNITS: &[&str] = &[
    "b", "kb", "mb", "gb", "tb", "kib", "mib", "gib", "tib", "bytes", "us", "ms", "s", "sec",
    "seconds",
];
/// The highest training epoch. A higher number after `epoch` is a Unix time.
const EPOCH_MAX: u64 = 100_000_000;

/// The form of a counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub(crate) enum Kind {
    /// `step 400`, `iter 12/60`.
    #[n(0)]
    Step,
    /// `batch 20`.
    #[n(1)]
    Batch,
    /// `epoch 3`, `'epoch': 0.25`.
    #[n(2)]
    Epoch,
    /// A progress bar of tqdm, Rich or Keras.
    #[n(3)]
    Bar,
    /// `[12/60]`.
    #[n(4)]
    CountOfTotal,
}

/// The kind of work that a counter counts, judged by the words in its line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub(crate) enum Purpose {
    /// Training, or unknown work.
    #[n(0)]
    Training,
    #[n(1)]
    Evaluation,
    /// Downloading, loading, compiling or saving.
    #[n(2)]
    Preparation,
}

/// Identifies a counter among the lines of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct CounterKey {
    #[n(0)]
    pub(super) kind: Kind,
    #[n(1)]
    pub(super) purpose: Purpose,
    /// The indices of the name's prefix in `NAME_PREFIXES`, and of its stem in `NAMES`.
    #[n(2)]
    name: Option<(usize, usize)>,
    /// Whether the name is a plural, such as `steps`.
    #[n(3)]
    pub(super) is_plural: bool,
    /// The value that the counter counts up to, such as the 60 of `12/60`.
    #[n(4)]
    pub(super) total: Option<u64>,
    /// Whether tqdm draws the bar below another one.
    #[n(5)]
    pub(super) is_nested: bool,
}

/// The value of a counter in a line.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reading {
    pub(super) key: CounterKey,
    pub(super) value: u64,
    /// The fractional part of the value, as in `'epoch': 0.25`.
    pub(super) millionths: u32,
}

/// The counters of a line.
#[derive(Clone, Debug, Default)]
pub(super) struct Line {
    pub(super) readings: Vec<Reading>,
    /// The epoch to which the line's other counters belong.
    pub(super) epoch: Option<u64>,
    /// The epoch of the following lines, if this line is a heading such as `Epoch 1/10`.
    pub(super) announced_epoch: Option<u64>,
    pub(super) mentions_training: bool,
}

/// Finds the counters of a line.
pub(super) fn parse(text: &str) -> Line {
    if !text.bytes().any(|byte| byte.is_ascii_digit()) {
        return Line::default();
    }
    let plain_text = anstream::adapter::strip_str(text).to_string();
    let tokens = tokenize(&plain_text);
    let mut readings: Vec<Reading> = Vec::new();
    for index in 0..tokens.len() {
        let Some(reading) = read_counter(text, &tokens, index) else { continue };
        if readings.iter().all(|earlier| earlier.key != reading.key) {
            readings.push(reading);
        }
    }
    if readings.is_empty() {
        return Line::default();
    }
    let epoch_reading = readings.iter().find(|reading| reading.key.kind == Kind::Epoch).copied();
    let is_epoch_bar = is_epoch_bar(&tokens);
    let is_heading = readings.len() == 1 && (is_epoch_bar || has_word(&tokens[..1], &["epoch"]));
    Line {
        epoch: epoch_reading.map(|epoch| epoch.value),
        // Keras prints `Epoch 1/10` for epoch 0, so subtract 1 from a heading that has a total.
        announced_epoch: epoch_reading.filter(|_| is_heading).map(|epoch| {
            epoch.value.saturating_sub((epoch.key.total.is_some() && !is_epoch_bar).into())
        }),
        mentions_training: has_word(&tokens, TRAINING_WORDS),
        readings,
    }
}

/// The counter whose value is the token at `index`.
fn read_counter(text: &str, tokens: &[Token<'_>], index: usize) -> Option<Reading> {
    let Token::Number { value, millionths } = tokens[index] else { return None };
    let before = &tokens[..index];
    let (total, after) = read_total(&tokens[index + 1..])?;
    // timm begins its lines with `Train: 13 [ 50/100 ...`, where 13 is the epoch.
    let name = match (before, after) {
        (
            [.., Token::Word("Train"), Token::Symbol(b':'), Token::Space],
            [Token::Space, Token::Symbol(b'['), ..],
        ) if total.is_none() => parse_name("epoch"),
        _ => name_before(before).filter(|_| !is_measurement(after)),
    };
    let is_bar = name.is_none() && is_bar(text, before, total, after);
    let kind = match name {
        Some(name) => name.kind,
        None if is_bar && is_epoch_bar(tokens) => Kind::Epoch,
        None if is_bar => Kind::Bar,
        None if total.is_some() && is_counting_fraction(tokens, before, after) => {
            Kind::CountOfTotal
        }
        None => return None,
    };
    let is_plausible = match kind {
        Kind::Epoch => value <= EPOCH_MAX,
        Kind::Step | Kind::Batch | Kind::Bar => millionths.is_none(),
        Kind::CountOfTotal => millionths.is_none() && total >= Some(value),
    };
    if !is_plausible || !is_bar && has_word(before, WAITING_WORDS) {
        return None;
    }
    // The words that describe a fraction may follow it, as in `[12/60] compiling`.
    let is_described_after = kind == Kind::CountOfTotal && !has_word(tokens, TRAINING_WORDS);
    let label = if is_described_after { tokens } else { skip_earlier_bar(before) };
    let purpose = if has_word(label, PREPARATION_WORDS) || is_bar && counts_data(text, tokens) {
        Purpose::Preparation
    } else if has_word(label, EVALUATION_WORDS) && !has_word(label, &["loss"]) {
        Purpose::Evaluation
    } else {
        Purpose::Training
    };
    let key = CounterKey {
        kind,
        purpose,
        name: name.map(|name| name.positions),
        is_plural: name.is_some_and(|name| name.is_plural),
        total,
        is_nested: is_bar && text.contains("\x1b[A"),
    };
    Some(Reading { key, value, millionths: millionths.unwrap_or(0) })
}

/// Reads the `/60` or ` of 60` after a value. Returns the total, if there is one, and the remaining
/// tokens. Returns `None` if the value is part of a date or a path.
fn read_total<'a>(after: &'a [Token<'a>]) -> Option<(Option<u64>, &'a [Token<'a>])> {
    let [Token::Symbol(b'/') | Token::Word("of"), rest @ ..] = skip_space(after) else {
        return Some((None, after));
    };
    match skip_space(rest) {
        [Token::Number { .. }, Token::Symbol(b'/'), ..] => None,
        [Token::Number { value, millionths: None }, rest @ ..] => Some((Some(*value), rest)),
        [Token::Symbol(b'?') | Token::Word("Unknown"), rest @ ..] => Some((None, rest)),
        _ => Some((None, after)),
    }
}

/// The parsed name of a counter, such as `global_step`.
#[derive(Clone, Copy)]
struct Name {
    kind: Kind,
    /// The indices of the prefix in `NAME_PREFIXES`, and of the stem in `NAMES`.
    positions: (usize, usize),
    is_plural: bool,
}

/// The counter's name at the end of `before`, as in `"step": ` or `Epoch: [`.
fn name_before(before: &[Token<'_>]) -> Option<Name> {
    let is_separator = |token: &Token<'_>| {
        matches!(token, Token::Space | Token::Symbol(b':' | b'=' | b'"' | b'\'' | b'#' | b'['))
    };
    let (word, earlier) = match trim_end(before, is_separator) {
        // Stable Baselines prints a table: `| total_timesteps | 2048 |`.
        [earlier @ .., Token::Word(word)]
        | [earlier @ .., Token::Word(word), Token::Space, Token::Symbol(b'|')] => (word, earlier),
        _ => return None,
    };
    // `time per step: 120` and `tokens/step: 4096` are rates.
    let is_rate = match earlier {
        [.., Token::Word(word), Token::Space] => word.eq_ignore_ascii_case("per"),
        [.., Token::Word(word), Token::Symbol(b'/')] => {
            !is_among(word, &["train", "training", "trainer"])
        }
        _ => false,
    };
    // Without this check, the English word "it" would name a counter.
    let is_pronoun = *word == "it" && matches!(earlier, [.., Token::Word(_), Token::Space]);
    parse_name(word).filter(|_| !is_rate && !is_pronoun)
}

fn parse_name(word: &str) -> Option<Name> {
    fn strip<'a>(word: &'a str, prefix: &str) -> Option<&'a str> {
        let (start, rest) = word.split_at_checked(prefix.len())?;
        start.eq_ignore_ascii_case(prefix).then(|| rest.trim_start_matches('_'))
    }
    NAME_PREFIXES.iter().enumerate().find_map(|(prefix_position, prefix)| {
        let rest = strip(word, prefix)?;
        NAMES.iter().enumerate().find_map(|(stem_position, (stem, kind))| {
            let suffix = strip(rest, stem).filter(|suffix| is_among(suffix, NAME_SUFFIXES))?;
            let is_plural = suffix.eq_ignore_ascii_case("s");
            Some(Name { kind: *kind, positions: (prefix_position, stem_position), is_plural })
        })
    })
}

/// Whether the number before these tokens is a size, a duration, a percentage or a time of day.
fn is_measurement(after: &[Token<'_>]) -> bool {
    match after {
        [Token::Word(_) | Token::Symbol(b'%'), ..]
        | [Token::Symbol(b'-' | b'.'), Token::Number { .. }, ..]
        | [Token::Symbol(b':'), Token::Number { .. }, Token::Symbol(b':'), ..] => true,
        [Token::Space, Token::Word(word), rest @ ..] => {
            is_among(word, UNITS) && !matches!(rest, [Token::Symbol(b'=' | b':'), ..])
        }
        _ => false,
    }
}

/// Whether a value is the count of a progress bar. `before` and `after` are the tokens around the
/// value and its total, and `text` is the whole line.
fn is_bar(text: &str, before: &[Token<'_>], total: Option<u64>, after: &[Token<'_>]) -> bool {
    use Token::{Graphic, Number, Space, Symbol, Word};
    if !matches!(before, [] | [.., Space]) {
        return false;
    }
    let after_unit = match after {
        [Word(_), rest @ ..] | [Space, Word(_), rest @ ..] if total.is_none() => rest,
        rest => rest,
    };
    // tqdm: `12/60 [00:03<00:12, ...]`, or `12it [00:03, ...]` without a total.
    let is_tqdm = matches!(
        after_unit,
        [Space, Symbol(b'['), Number { .. }, Symbol(b':'), Number { .. }, rest @ ..]
            if rest.iter().take(3).any(|token| matches!(token, Symbol(b'<' | b',')))
    );
    let is_rich = matches!(before, [.., Graphic, Space]) && total.is_some() && text.contains('━');
    let is_keras = before.is_empty()
        && (total.is_some() || text.contains("/Unknown"))
        && (text.contains("/step") || matches!(after, [Space, Graphic | Symbol(b'['), ..]));
    is_tqdm || is_rich || is_keras
}

/// Whether a line is a bar that counts epochs, as in `Epochs:  33%|###   | 1/3`.
fn is_epoch_bar(line: &[Token<'_>]) -> bool {
    use Token::{Number, Space, Symbol, Word};
    matches!(line, [Word(label), Symbol(b':'), Space, Number { .. }, Symbol(b'%'), ..]
        if is_among(label, &["epoch", "epochs"]))
}

/// Whether a fraction without a name counts work.
fn is_counting_fraction(line: &[Token<'_>], before: &[Token<'_>], after: &[Token<'_>]) -> bool {
    use Token::{Number, Space, Symbol, Word};
    let is_in_path = matches!(before, [.., Word(_) | Symbol(b'/' | b'.' | b'-')]);
    // `12/30 22:04:05`.
    let is_date = matches!(after, [Space, Number { .. }, Symbol(b':'), Number { .. }, ..]);
    let label = trim_end(before, |token| matches!(token, Space | Symbol(_)));
    let previous_word = &label[label.len().saturating_sub(1)..];
    // Only a word directly before the fraction, or a plural after it, names its quantity. In
    // `rank 0 [12/60]` and `12/60 acc 0.9`, the words belong to the other numbers.
    let is_other_quantity = has_word(previous_word, OTHER_QUANTITIES)
        || matches!(after, [Space, Word(word), ..] if word.ends_with('s')
            && is_among(word, OTHER_QUANTITIES));
    !is_in_path
        && !is_date
        && !is_other_quantity
        && !is_measurement(after)
        && !has_word(line, WAITING_WORDS)
}

/// Drops a tqdm bar from the start of `before`. A bar has no line ending, so the next output
/// continues its line, and the bar's label must not be taken for the label of that output.
fn skip_earlier_bar<'a>(before: &'a [Token<'a>]) -> &'a [Token<'a>] {
    let has_bar = before.windows(2).any(|pair| pair == [Token::Symbol(b'%'), Token::Symbol(b'|')]);
    let bar_end = before.iter().rposition(|token| *token == Token::Symbol(b']'));
    &before[bar_end.filter(|_| has_bar).unwrap_or(0)..]
}

/// Whether a bar counts bytes or examples, as those of downloads and of the `datasets` library do.
fn counts_data(text: &str, line: &[Token<'_>]) -> bool {
    text.contains("B/s") && !has_word(line, TRAINING_WORDS) || text.contains(" examples/s]")
}

pub(super) fn is_evaluation_word(word: &str) -> bool {
    is_among(word, EVALUATION_WORDS)
}

fn skip_space<'a>(tokens: &'a [Token<'a>]) -> &'a [Token<'a>] {
    tokens.strip_prefix(&[Token::Space]).unwrap_or(tokens)
}

fn trim_end<'a>(
    tokens: &'a [Token<'a>],
    should_drop: impl Fn(&Token<'_>) -> bool,
) -> &'a [Token<'a>] {
    &tokens[..tokens.iter().rposition(|token| !should_drop(token)).map_or(0, |index| index + 1)]
}

fn has_word(tokens: &[Token<'_>], words: &[&str]) -> bool {
    tokens.iter().any(|token| matches!(token, Token::Word(word) if is_among(word, words)))
}

fn is_among(word: &str, words: &[&str]) -> bool {
    words.iter().any(|listed| listed.eq_ignore_ascii_case(word))
}
