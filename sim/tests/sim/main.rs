//! Integration tests of the simulator, in one binary.

// Fabricated invariant violations, which the simulator's checkers must detect.
mod planted;
// Whole simulation runs, from seeds.
mod seeds;
