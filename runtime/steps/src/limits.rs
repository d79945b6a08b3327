//! The limits of steps.

/// Steps of one attempt; a further one is refused.
pub const STEPS_MAX: u32 = 100_000;
/// Clients that are connected to one shim, which includes the steps that wait. A further client
/// waits until its connection is accepted.
pub const CLIENTS_MAX: usize = 1_024;
/// Length of a step's name; a longer name is truncated.
pub const NAME_BYTES_MAX: usize = 128;
/// Size of one message. The largest ones contain an environment, or the data of an MPI barrier.
pub const MESSAGE_BYTES_MAX: usize = 32 << 20;
/// Bytes of a rank's stream in one message.
pub const CHUNK_BYTES_MAX: usize = 64 * 1024;
/// Output that all nodes of a step together may send before the client has written it. A rank
/// blocks at that limit, as it would on a full pipe.
pub const OUTPUT_WINDOW_BYTES: usize = 2 << 20;
/// Messages that a shim queues for all its clients. Above it, the slowest client is disconnected.
pub const CLIENT_BACKLOG_BYTES_MAX: usize = 128 << 20;
/// Messages that a shim queues for other nodes. Above it, the shim stops reading clients and ranks.
pub const GANG_BACKLOG_BYTES_MAX: usize = 32 << 20;
/// Length of a line that is held back until it is complete; a longer line is written in parts.
pub const LINE_BYTES_MAX: usize = 64 * 1024;
/// Size of the file of step records. Later records are not written.
pub const RECORDS_BYTES_MAX: usize = 64 << 20;
/// Names under which the steps of an attempt find `yard`; a step with a further one fails.
pub const PROGRAM_ALIASES_MAX: usize = 32;
