//! The agent with real processes: every test runs a driver, its shims, and ranks that exit, hang,
//! fork and are killed.

mod adoption;
mod checkpoint;
mod checks;
mod clean;
mod commands;
mod cuts;
mod disk;
mod ends;
mod environment;
mod frameworks;
mod full;
mod gangs;
mod hangs;
mod homes;
mod launcher_signals;
mod limits;
mod mpi;
mod place;
mod preflight;
mod prepare;
mod signals;
mod stages;
mod standby;
mod stops;
mod streams;
mod trees;
mod world;
