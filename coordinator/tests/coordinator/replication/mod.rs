//! Raft replication, with all members in one process: restarts, crashes at any disk step, and
//! leader changes.

mod cluster;
mod consistency;
mod disk;
mod single;
mod stopped;
mod stuck;
mod support;
mod versions;
