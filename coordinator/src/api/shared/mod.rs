//! Code that several gRPC services use: reads, writes, refusals, certificates, requests to agents,
//! descriptions of drains, and the logs and files that coordinators store.

pub(super) mod attempt_location;
mod batch_copies;
mod bucket_copies;
pub(super) mod certificates;
pub(super) mod drains;
mod evacuated;
pub(super) mod evacuated_logs;
mod leader_reads;
pub(super) mod log_replicas;
mod node_repairs;
pub(super) mod read;
mod redact;
pub(super) mod refusal;
pub(super) mod serve;
pub(super) mod stored_batches;
pub(super) mod stored_files;
pub(super) mod tree_uploads;
pub(super) mod write;
