//! A complete coordinator with real TLS on loopback, called by test users and fake agents.

mod access;
mod agent;
mod bad_input;
mod cluster;
mod feature_levels;
mod file_servers;
mod job_lifecycle;
mod logs_and_files;
mod members;
mod plan;
mod pools;
mod user_limits;
mod volumes;
