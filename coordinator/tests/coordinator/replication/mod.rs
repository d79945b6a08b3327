//! Whole members in one thread: restarts, crashes at any step, changes of the leader.

mod cluster;
mod consistency;
mod disk;
mod single;
mod stopped;
mod stuck;
mod support;
mod versions;
