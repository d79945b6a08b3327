//! Rule for mutants, the deliberate bugs that the simulator must catch: the list in
//! `sim/src/mutants.rs` matches the `mutant!` calls in the code.

use crate::lexer::split_source;
use crate::repo::{self, File, Finding};
use std::collections::BTreeMap;

const MUTANT_LIST_FILE: &str = "sim/src/mutants.rs";

/// The path and line number of each mutant's first occurrence, by name.
type MutantLocations = BTreeMap<String, (String, usize)>;

/// The mutants that the code uses, as in `mutant!("late_lease")`.
fn mutants_in_code(sources: &[File]) -> MutantLocations {
    let mut locations = MutantLocations::new();
    for source in sources.iter().filter(|source| source.path != MUTANT_LIST_FILE) {
        // Comments may mention mutants, so count only the calls in code. `code_lines` lacks
        // comments and the contents of strings, so each name is read from the original line.
        let code_lines = split_source(&source.text).code;
        for (line_index, (line, code)) in source.text.lines().zip(&code_lines).enumerate() {
            let call_count = code.matches("mutant!(\"").count();
            for rest in line.split("mutant!(\"").skip(1).take(call_count) {
                let name = rest.split('"').next().unwrap_or(rest);
                locations.entry(name.to_string()).or_insert((source.path.clone(), line_index + 1));
            }
        }
    }
    locations
}

/// The mutants in the list: the first string literal of each `mutant("name", ..)`.
fn mutants_in_list(list: &File) -> MutantLocations {
    let mut locations = MutantLocations::new();
    let code_lines = split_source(&list.text).code;
    let mut is_name_pending = false;
    for (line_index, (line, code)) in list.text.lines().zip(&code_lines).enumerate() {
        is_name_pending = is_name_pending || code.contains("mutant(") && !code.contains("fn ");
        if is_name_pending && code.contains('"') {
            let name = line.split('"').nth(1).unwrap_or_default();
            locations.entry(name.to_string()).or_insert((list.path.clone(), line_index + 1));
            is_name_pending = false;
        }
    }
    locations
}

/// Finds mutants that are only in the list, or only in the code.
fn unmatched_mutants(list: &File, sources: &[File]) -> Vec<Finding> {
    let listed_mutants = mutants_in_list(list);
    let code_mutants = mutants_in_code(sources);
    let find_unmatched =
        |mutants: &MutantLocations, counterparts: &MutantLocations, problem: &str| {
            let unmatched = mutants.iter().filter(|(name, _)| !counterparts.contains_key(*name));
            let to_finding = |(name, (path, line)): (&String, &(String, usize))| {
                Finding::new(path, *line, format!("mutant {name:?} {problem}"))
            };
            unmatched.map(to_finding).collect::<Vec<Finding>>()
        };
    let mut findings =
        find_unmatched(&code_mutants, &listed_mutants, &format!("is not in {MUTANT_LIST_FILE}"));
    findings.extend(find_unmatched(&listed_mutants, &code_mutants, "is not used in the code"));
    findings
}

#[test]
fn the_list_of_mutants_is_complete() {
    let sources: Vec<File> = repo::rust_files().cloned().collect();
    let list = repo::find_file(MUTANT_LIST_FILE).expect("the simulator has a list of mutants");
    let remedy = "Add the mutant to the list, or delete the stale one:";
    repo::assert_no_findings(remedy, &unmatched_mutants(list, &sources));
}

#[test]
fn unlisted_and_stale_mutants_are_reported() {
    let list = File::new(
        MUTANT_LIST_FILE,
        "// \"old_one\"\nmutant(\"late_lease\", \"a lease\"),\nmutant(\n\"b_c\",",
    );
    let code = "if mutant!(\"late_lease\") {}\n// mutant!(\"commented\")\n\
                if yard_core::mutant!(\"half_gang\") {}\n";
    let findings = unmatched_mutants(&list, &[File::new("core/src/a.rs", code)]);
    let findings: Vec<String> = findings.iter().map(ToString::to_string).collect();
    assert_eq!(
        findings,
        [
            "core/src/a.rs:3: mutant \"half_gang\" is not in sim/src/mutants.rs",
            "sim/src/mutants.rs:4: mutant \"b_c\" is not used in the code",
        ]
    );
}
