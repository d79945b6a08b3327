//! Infers from their names which entries of a directory belong to which checkpoint.
//!
//! A job reports one path, but may write a checkpoint as several entries: `step-5.rank0.pt` and
//! `step-5.rank1.pt`, or `model-5.pt` and `optimizer-5.pt`. Names that differ only in their numbers
//! form a **series**. A number's **position** is its index among the numbers of a name. If one name
//! of a series has the checkpoint's step at some position, the names with another number there
//! belong to other checkpoints. An ambiguous entry is never assigned to another checkpoint, since
//! it would then be omitted from the archive.

use crate::checkpoints::files::names;
use std::collections::BTreeMap;
use yard_common::save_name::{Number, Role, counters_of, numbers_in};

/// How an entry relates to one checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Relation {
    /// The entry belongs to this checkpoint.
    Same,
    /// The entry belongs to the earlier checkpoint with this counter.
    Earlier(u64),
    /// The entry belongs to a later checkpoint.
    Later,
    /// The name does not show which checkpoint the entry belongs to, if any. Examples are
    /// `config.json`, `latest`, and `optimizer-5.pt` if the reported name is `model.pt`.
    Unrelated,
}

/// A name, split into its numbers and the text around them.
struct NumberedName {
    /// The name, with `*` in place of each number.
    series: String,
    numbers: Vec<Number>,
}

impl NumberedName {
    fn parse(name: &str) -> NumberedName {
        let numbers = numbers_in(name, /* is_directory */ false);
        NumberedName { series: names::replace_numbers(name, &numbers, |_| true), numbers }
    }

    /// The positions that have `number`, except those where it numbers a shard, as in `rank5`.
    fn positions_of(&self, number: u64) -> impl Iterator<Item = usize> {
        (0..self.numbers.len()).filter(move |position| {
            self.numbers[*position].value == number && self.numbers[*position].role != Role::Shard
        })
    }

    /// The name's *counter*, the number that identifies the checkpoint: `step` if the name contains
    /// it, and otherwise a count as in `epoch-3`.
    fn counter(&self, step: u64) -> Option<u64> {
        self.positions_of(step).next().map(|_| step).or(counters_of(&self.numbers).last())
    }
}

/// Whether a name has a number that identifies the checkpoint at `step`.
pub(crate) fn has_counter(name: &str, step: u64) -> bool {
    NumberedName::parse(name).counter(step).is_some()
}

/// Relates each of `names` to the checkpoint that was reported as `reported_name` at `step`.
pub(crate) fn relate(names: &[&str], reported_name: &str, step: u64) -> Vec<Relation> {
    let reported = NumberedName::parse(reported_name);
    let parsed_names: Vec<NumberedName> =
        names.iter().map(|name| NumberedName::parse(name)).collect();
    // If the reported name has no counter, all names of its series count as `Same`. They may be
    // shards of this checkpoint, which the archive must not omit.
    let Some(counter) = reported.counter(step) else {
        let relation_of = |name: &NumberedName| {
            if name.series == reported.series { Relation::Same } else { Relation::Unrelated }
        };
        return parsed_names.iter().map(relation_of).collect();
    };
    let mut positions_by_series: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
    // Find the counter's positions in each series. For the reported name's series, take them from
    // the reported name alone. For any other series, take them from all of its names.
    let other_series = parsed_names.iter().filter(|name| name.series != reported.series);
    for name in other_series.chain([&reported]) {
        positions_by_series.entry(&name.series).or_default().extend(name.positions_of(counter));
    }
    let relation_of = |name: &NumberedName| {
        let positions = positions_by_series.get(&*name.series).map_or(&[][..], Vec::as_slice);
        let mut numbers = positions.iter().filter_map(|at| Some(name.numbers.get(*at)?.value));
        if numbers.clone().any(|number| number == counter) {
            return Relation::Same;
        }
        match numbers.next() {
            None => Relation::Unrelated,
            Some(number) if number < counter => Relation::Earlier(number),
            Some(_) => Relation::Later,
        }
    };
    parsed_names.iter().map(relation_of).collect()
}

#[cfg(test)]
mod tests {
    use super::Relation::{Earlier, Later, Same, Unrelated};
    use super::relate;

    #[test]
    fn shards_next_to_the_reported_file_belong_to_it() {
        let names = ["step-5.rank1.pt", "step-4.rank5.pt", "step-6.rank0.pt", "latest"];
        assert_eq!(relate(&names, "step-5.rank0.pt", 5), [Same, Earlier(4), Later, Unrelated]);
    }

    #[test]
    fn another_series_belongs_to_checkpoints_only_if_it_has_the_step() {
        let names = ["optim-0010.pt", "optim-0009.pt", "vocab-50000.txt", "rank1.log"];
        assert_eq!(relate(&names, "model-10.pt", 10), [Same, Earlier(9), Unrelated, Unrelated]);
    }

    #[test]
    fn a_shard_number_is_never_mistaken_for_the_step() {
        let names = ["epoch-1.rank0.pt", "epoch-2.rank0.pt", "epoch-2.rank1.pt"];
        assert_eq!(relate(&names, "epoch-2.rank0.pt", 100), [Earlier(1), Same, Same]);
        assert_eq!(relate(&["shard-0.pt", "shard-1.pt"], "shard-1.pt", 1), [Same, Same]);
        assert_eq!(relate(&["w0.pt", "w1.pt"], "w0.pt", 100), [Same, Same]);
    }

    #[test]
    fn a_name_may_count_epochs_instead_of_steps() {
        assert_eq!(relate(&["epoch-2", "epoch-3"], "epoch-3", 1_500), [Earlier(2), Same]);
    }
}
