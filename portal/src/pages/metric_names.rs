//! Orders, filters and groups the names of metrics.

use crate::html::sorting::natural_sort_key;
use std::collections::BTreeMap;
use yard_present::view::metrics::display_sort_key;

/// Whether `name` contains every word of `filter`, ignoring case.
pub(super) fn matches_filter(name: &str, filter: &str) -> bool {
    let name = name.to_lowercase();
    filter.to_lowercase().split_whitespace().all(|word| name.contains(word))
}

/// Sorts the main metrics first: those in `preferred_names`, then losses and other quality metrics.
/// Numbered names, such as `accuracy/class_17`, come in large families, so they follow the
/// unnumbered names, both among the quality metrics and among the rest.
pub(super) fn sort_main_first(names: &mut [&str], preferred_names: &[&str]) {
    names.sort_by_cached_key(|name| {
        let preference = preferred_names.iter().position(|preferred| preferred == name);
        let is_numbered = name.contains(|character: char| character.is_ascii_digit());
        let is_loss = name.to_lowercase().contains("loss");
        let preference = preference.unwrap_or(usize::MAX);
        (preference, display_sort_key(name), is_numbered, !is_loss, natural_sort_key(name))
    });
}

/// Groups names by their prefix, up to and including the first `/`. A name without a `/` has the
/// empty prefix. Each group keeps the order of `names`.
pub(super) fn group_by_prefix<'a>(names: &[&'a str]) -> Vec<(&'a str, Vec<&'a str>)> {
    let mut groups = BTreeMap::<&str, Vec<&str>>::new();
    for name in names {
        let prefix_len = name.find('/').map_or(0, |index| index + 1);
        groups.entry(&name[..prefix_len]).or_default().push(name);
    }
    let mut groups = Vec::from_iter(groups);
    groups.sort_by_cached_key(|(prefix, _)| natural_sort_key(prefix));
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_sort_by_importance_and_numbered_names_come_last_in_each_category() {
        let expected = [
            // The preferred name.
            "perplexity",
            // The quality metrics.
            "loss",
            "train/loss",
            "val/loss",
            "accuracy",
            "layer1/loss",
            "acc/class1",
            // The rest.
            "lr",
            "grad/layer2",
            "grad/layer10",
        ];
        let mut names = expected;
        names.sort_unstable();
        sort_main_first(&mut names, &["", "perplexity"]);
        assert_eq!(names, expected);
    }

    #[test]
    fn a_filter_matches_any_part_of_a_name_ignoring_case() {
        let matches = |filter| matches_filter("val/Loss_total", filter);
        assert_eq!(["", "loss", "TOTAL val", "train loss"].map(matches), [true, true, true, false]);
    }

    #[test]
    fn names_are_grouped_by_their_first_segment() {
        let groups = group_by_prefix(&["val/loss", "lr", "val/top/1"]);
        assert_eq!(groups, [("", vec!["lr"]), ("val/", vec!["val/loss", "val/top/1"])]);
    }
}
