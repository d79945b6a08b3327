//! Infers from their names which entries of a directory belong to which checkpoint.
//!
//! A job reports one path, but may write a checkpoint as several entries: `step-5.rank0.pt` and
//! `step-5.rank1.pt`, or `model-5.pt` and `optimizer-5.pt`. Names that differ only in their numbers
//! form a **series**. If one member has the checkpoint's step in some position, the members with
//! another number there belong to other checkpoints.

/// How an entry relates to one checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Relation {
    /// The entry has the checkpoint's step.
    Same,
    /// The entry is of an earlier checkpoint.
    Earlier,
    /// The entry is of a later checkpoint.
    Later,
    /// The entry is of no checkpoint, such as `config.json` or `latest`.
    Unrelated,
}

/// A name, split into its numbers and the text around them.
#[derive(Debug, PartialEq, Eq)]
struct NumberedName {
    /// The name, with `/` in place of each number. No file name contains that character.
    series: String,
    numbers: Vec<u64>,
}

impl NumberedName {
    fn parse(name: &str) -> NumberedName {
        let mut series = String::new();
        let mut numbers: Vec<u64> = Vec::new();
        for character in name.chars() {
            let Some(digit) = character.to_digit(10) else {
                series.push(character);
                continue;
            };
            match numbers.last_mut().filter(|_| series.ends_with('/')) {
                Some(number) => *number = number.saturating_mul(10).saturating_add(digit.into()),
                None => {
                    series.push('/');
                    numbers.push(digit.into());
                }
            }
        }
        NumberedName { series, numbers }
    }
}

/// Relates each of `names` to the checkpoint that was reported as `reported_name` at `step`.
pub(super) fn relate(names: &[&str], reported_name: &str, step: u64) -> Vec<Relation> {
    let reported = NumberedName::parse(reported_name);
    // A name may count something else than steps, as `epoch-3` does. Its last number then serves.
    let number = match reported.numbers.last() {
        Some(last_number) if !reported.numbers.contains(&step) => *last_number,
        Some(_) | None => step,
    };
    let parsed_names: Vec<NumberedName> =
        names.iter().map(|name| NumberedName::parse(name)).collect();
    let mut positions_by_series = std::collections::BTreeMap::<&str, Vec<usize>>::new();
    // In its own series, only the reported name decides: in `step-4.rank5`, 5 is not the step.
    let other_series = parsed_names.iter().filter(|name| name.series != reported.series);
    for name in other_series.chain([&reported]) {
        let positions =
            (0..name.numbers.len()).filter(|position| name.numbers[*position] == number);
        positions_by_series.entry(&name.series).or_default().extend(positions);
    }
    let relation_of = |name: &NumberedName| {
        let positions = positions_by_series.get(&*name.series).map_or(&[][..], Vec::as_slice);
        let mut numbers = positions.iter().map(|position| name.numbers[*position]);
        if numbers.clone().any(|other_number| other_number == number) {
            return Relation::Same;
        }
        match numbers.next() {
            None => Relation::Unrelated,
            Some(other_number) if other_number < number => Relation::Earlier,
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
        assert_eq!(relate(&names, "step-5.rank0.pt", 5), [Same, Earlier, Later, Unrelated]);
    }

    #[test]
    fn another_series_is_split_only_if_it_has_the_step() {
        let names = ["optim-0010.pt", "optim-0009.pt", "vocab-50000.txt", "rank1.log"];
        assert_eq!(relate(&names, "model-10.pt", 10), [Same, Earlier, Unrelated, Unrelated]);
    }

    #[test]
    fn a_name_may_count_epochs_instead_of_steps() {
        assert_eq!(relate(&["epoch-2", "epoch-3"], "epoch-3", 1_500), [Earlier, Same]);
    }
}
