//! Tidy: the project's rules that can be checked from the files of the repository.
//!
//! Each module has one kind of rule. A rule is a pure function from files to its violations
//! ([`repo::Finding`]). One test gives each rule small bad inputs, to show that the rule can fail.
//! Another test applies the rule to the real repository. On failure, that test prints the remedy,
//! and then every violation as `file:line: message`.
//!
//! Rules that the compiler or clippy can check are not repeated here: see `Cargo.toml`,
//! `clippy.toml` and `core/clippy.toml`.

mod complete_lists;
mod crates;
mod dependencies;
mod documents;
mod lexer;
mod limits;
mod module_cycles;
mod mutants;
mod replayed_levels;
mod repo;
mod rust;
mod sdk;
mod shell;
mod state_changes;
mod text_files;
mod third_party_types;
mod wording;
mod workspace;
