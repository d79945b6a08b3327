//! The cache of a cluster's coordinator addresses. It is stored in the directory of a *context*:
//! the user's saved login to that cluster.
//!
//! The cache is separate from `config.toml`, because the user edits that file, while any number of
//! concurrent commands may write the cache. Losing the cache only costs one extra API call.

use crate::error::Error;
use std::path::Path;
use yard_client::Roster;
use yard_common::limits::MEMBERS_MAX;
use yard_runtime::{config, files};

/// The name of the cache file in the directory of a context.
const CACHE_FILE_NAME: &str = "members.toml";

/// Reads the roster: the cached list of coordinators. Returns `None` if it is missing, unreadable
/// or empty.
pub(crate) fn load(directory: &Path) -> Option<Roster> {
    let path = directory.join(CACHE_FILE_NAME);
    if !path.exists() {
        return None;
    }
    let parse_roster = |section: &mut config::Section<'_>| {
        let log_index = section.number("index", 0, 0..=u64::MAX);
        let addresses = section.list("addresses", MEMBERS_MAX, "\"HOST:PORT\"");
        // The file and `Roster` call the cluster's incarnation `life`.
        let incarnation = section.number("life", 0, 0..=u64::from(u32::MAX));
        let incarnation = u32::try_from(incarnation).unwrap_or(0);
        Some(Roster { index: log_index, addresses, life: incarnation })
    };
    config::read(&path, parse_roster).ok().filter(|roster| !roster.addresses.is_empty())
}

/// Replaces the cached coordinator list.
pub(crate) fn save(directory: &Path, roster: &Roster) -> Result<(), Error> {
    let quoted_addresses: Vec<String> =
        roster.addresses.iter().map(|address| format!("{address:?}")).collect();
    let Roster { index: log_index, life: incarnation, .. } = roster;
    let text = format!(
        "index = {log_index}\nlife = {incarnation}\naddresses = [{}]\n",
        quoted_addresses.join(", ")
    );
    let no_fix = "";
    files::write_durably(&directory.join(CACHE_FILE_NAME), text.as_bytes(), files::PRIVATE_MODE)
        .map_err(|error| Error::local(&error, no_fix))
}

/// Deletes the cache. Call it when a context is replaced, since it may then refer to another
/// cluster.
pub(crate) fn delete(directory: &Path) {
    // Ignore errors: a file that remains is overwritten once a newer coordinator list is fetched.
    let _ = std::fs::remove_file(directory.join(CACHE_FILE_NAME));
}

/// The cached addresses, followed by the context's addresses that are not among them.
pub(crate) fn merge_addresses(
    roster: Option<&Roster>,
    context_addresses: &[String],
) -> Vec<String> {
    let mut addresses = roster.map(|roster| roster.addresses.clone()).unwrap_or_default();
    for address in context_addresses {
        if !addresses.contains(address) {
            addresses.push(address.clone());
        }
    }
    addresses
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cached_addresses_round_trip_and_precede_those_of_the_context() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(load(directory.path()), None);
        let addresses = vec!["b:1".to_string(), "[::1]:2".to_string()];
        let roster = Roster { index: 7, addresses, life: 3 };
        save(directory.path(), &roster).unwrap();
        assert_eq!(load(directory.path()), Some(roster.clone()));
        let context_addresses = vec!["a:1".to_string(), "b:1".to_string()];
        assert_eq!(merge_addresses(Some(&roster), &context_addresses), ["b:1", "[::1]:2", "a:1"]);
        assert_eq!(merge_addresses(None, &context_addresses), context_addresses);
        std::fs::write(directory.path().join(CACHE_FILE_NAME), "rubbish").unwrap();
        assert_eq!(load(directory.path()), None);
        delete(directory.path());
        assert!(!directory.path().join(CACHE_FILE_NAME).exists());
    }
}
