//! Deliberate bugs, which the property tests of this crate must catch. The simulator does not run
//! this crate, so they exist only in its unit tests.

/// Always `false`: this build has no deliberate bugs.
#[cfg(not(test))]
pub(crate) const fn is_chosen(_: &str) -> bool {
    false
}

#[cfg(test)]
thread_local! {
    /// The name of the bug that the current test runs with; empty for none.
    pub(crate) static CHOSEN: std::cell::Cell<&'static str> = const { std::cell::Cell::new("") };
}

/// Whether the current test runs with the bug of this name.
#[cfg(test)]
pub(crate) fn is_chosen(name: &str) -> bool {
    CHOSEN.get() == name
}
