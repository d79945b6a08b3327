//! Tests of the checkers: valid histories pass, injected violations fail, and the linearizability
//! search agrees with a brute-force search.
#![allow(clippy::unwrap_used)]

mod legal;
mod oracle;
mod planted;
mod reference;
