//! Raft replication, with all members in one process: restarts, leader changes, and crashes at any
//! disk write or flush.

mod catch_up;
mod cluster;
mod consistency;
mod disk;
mod single;
mod stopped;
mod stuck;
mod support;
mod versions;
