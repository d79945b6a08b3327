//! "Did you mean" suggestions: finds the known word that is nearest to a misspelled one.

/// Longer words get no suggestion, which limits the time to compute edit distances.
const WORD_BYTES_MAX: usize = 64;

/// Pairs of another system's term and the Trainyard term to suggest for it. The same foreign term
/// may occur in two pairs, for different sets of candidates.
const SYNONYMS: [(&str, &str); 38] = [
    ("oom", "out_of_memory"),
    ("timeout", "timed_out"),
    ("signal", "signaled"),
    ("exit_code", "exited"),
    ("xid", "gpu_fault"),
    ("timeout", "time_limit"),
    ("walltime", "time_limit"),
    ("time", "time_limit"),
    ("max_runtime", "time_limit"),
    ("deadline", "time_limit"),
    ("depends_on", "after"),
    ("dependency", "after"),
    ("dependencies", "after"),
    ("begin", "not_before"),
    ("partition", "queue"),
    ("environment", "env"),
    ("volumes", "mounts"),
    ("container", "image"),
    ("script", "command"),
    ("commands", "command"),
    ("entrypoint", "command"),
    ("accelerators", "gpus"),
    ("gres", "gpus"),
    ("pytorch", "torch"),
    ("ddp", "torch"),
    ("medium", "normal"),
    ("urgent", "high"),
    ("cwd", "workdir"),
    ("cmd", "command"),
    ("run", "command"),
    ("job_name", "name"),
    ("num_nodes", "nodes"),
    ("ntasks_per_node", "ranks_per_node"),
    ("nproc_per_node", "ranks_per_node"),
    ("tags", "labels"),
    ("restarts", "retry"),
    ("use_spot", "spot"),
    ("spot_policy", "spot"),
];

/// The candidate that `word` most likely means: one for which it is a known synonym, or else the
/// nearest one that it misspells or abbreviates. `None` if no candidate is near enough.
#[must_use]
pub fn closest_match<'a>(word: &str, candidates: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    if word.is_empty() || word.len() > WORD_BYTES_MAX {
        return None;
    }
    let word = normalize(word);
    let is_synonym = |candidate: &str| {
        SYNONYMS.iter().any(|(synonym, term)| *term == candidate && normalize(synonym) == word)
    };
    let distance_max = (word.len() / 3).clamp(1, 3);
    let mut best_match: Option<(usize, &str)> = None;
    for candidate in candidates {
        if is_synonym(candidate) {
            return Some(candidate);
        }
        let normalized_candidate = normalize(candidate);
        let is_prefix = word.len() >= 3 && normalized_candidate.starts_with(&word);
        let distance =
            if is_prefix { 1 } else { strsim::osa_distance(&word, &normalized_candidate) };
        let is_near = distance <= distance_max && distance < normalized_candidate.len();
        if is_near && best_match.is_none_or(|(best_distance, _)| distance < best_distance) {
            best_match = Some((distance, candidate));
        }
    }
    best_match.map(|(_, candidate)| candidate)
}

/// Lowercases a word and removes its separators, so that `timeLimit`, `time-limit` and `time_limit`
/// compare equal.
fn normalize(word: &str) -> String {
    word.chars().filter(|c| !matches!(c, '_' | '-' | ' ')).flat_map(char::to_lowercase).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const KNOWN_WORDS: [&str; 6] = ["time_limit", "nodes", "memory", "gpus", "command", "env"];

    #[test]
    fn typos_and_synonyms_get_a_suggestion() {
        for (word, expected) in [
            ("ndoes", Some("nodes")),
            ("node", Some("nodes")),
            ("timeLimit", Some("time_limit")),
            ("walltime", Some("time_limit")),
            ("mem", Some("memory")),
            ("gpu", Some("gpus")),
            // A misspelled synonym gets no suggestion.
            ("enviroment", None),
            ("xyz", None),
            ("", None),
        ] {
            assert_eq!(closest_match(word, KNOWN_WORDS.into_iter()), expected, "{word}");
        }
    }

    proptest! {
        #[test]
        fn only_known_words_are_suggested(word in "\\PC{0,80}") {
            if let Some(suggestion) = closest_match(&word, KNOWN_WORDS.into_iter()) {
                prop_assert!(KNOWN_WORDS.contains(&suggestion));
            }
        }
    }
}
