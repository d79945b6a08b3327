//! Tests of the checkers: valid histories pass, injected violations fail, and the linearizability
//! search agrees with a brute-force search.
#![allow(clippy::unwrap_used)]

mod oracle;
mod reference;
mod valid;
mod violations;
