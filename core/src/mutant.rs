//! Mutation testing: deliberate, plausible one-line bugs behind `mutant!("name")`. The simulator
//! lists them, and must catch every one.
//!
//! A build with the feature `mutants` contains all of them, and one is chosen when the process
//! starts. In every other build, the macro is the constant `false`.

/// Whether the deliberate bug with this name was chosen for this process.
#[macro_export]
macro_rules! mutant {
    ($name:literal) => {
        $crate::mutant::is_chosen($name)
    };
}

/// Always `false`: this build has no deliberate bugs.
#[cfg(not(feature = "mutants"))]
#[must_use]
#[inline(always)]
pub const fn is_chosen(_: &str) -> bool {
    false
}

/// The name of the bug that this process runs with.
#[cfg(feature = "mutants")]
static CHOSEN: std::sync::OnceLock<String> = std::sync::OnceLock::new();

/// Whether the deliberate bug with this name was chosen for this process.
#[cfg(feature = "mutants")]
#[must_use]
pub fn is_chosen(name: &str) -> bool {
    CHOSEN.get().is_some_and(|chosen_name| chosen_name == name)
}

/// Chooses the one bug that this process runs with. Later calls have no effect.
#[cfg(feature = "mutants")]
pub fn choose(name: &str) {
    CHOSEN.get_or_init(|| name.into());
}
