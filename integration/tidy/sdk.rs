//! Rule for the Rust SDK: it consists of the items at the root of its crate. So no module appears
//! in its reference, where users would take it for a part of the SDK.

use crate::lexer::split_source;
use crate::repo::{self, File};

/// The names of the top-level modules of a file that are `pub`, and not `#[doc(hidden)]`.
fn declared_public_modules(file: &File) -> Vec<String> {
    let mut names = Vec::new();
    let mut is_hidden = false;
    for line in split_source(&file.text).code {
        is_hidden |= line.starts_with("#[doc(hidden)]");
        if let Some(declaration) = line.strip_prefix("pub mod ").filter(|_| !is_hidden) {
            names.extend(repo::words(declaration).next().map(str::to_string));
        }
        // An attribute applies only to the next item.
        if line.contains([';', '{']) {
            is_hidden = false;
        }
    }
    names
}

#[test]
fn the_sdk_has_no_public_modules() {
    let modules = declared_public_modules(repo::required_file("client/sdk/src/lib.rs"));
    assert_eq!(modules, [""; 0], "mark these modules #[doc(hidden)] (CONTRIBUTING.md)");
}

/// Tests that the rule reports bad input.
#[cfg(test)]
mod the_rules_can_fail {
    use super::*;

    #[test]
    fn a_public_module_is_reported() {
        let root = "#[doc(hidden)]\n/// Internal.\npub mod hidden;\npub mod a;\nmod private;\n";
        assert_eq!(declared_public_modules(&File::new("lib.rs", root)), ["a"]);
    }
}
