//! The limits of steps: ranks that a running attempt starts on its own nodes.

/// Steps of one attempt; a further one is refused.
pub const STEPS_MAX: u32 = 100_000;
/// Clients that are connected to one shim, including those whose steps wait for resources. A
/// further client waits until its connection is accepted.
pub const CLIENTS_MAX: usize = 1_024;
/// Length of a step's name; a longer name is truncated.
pub const NAME_BYTES_MAX: usize = 128;
/// Size of one message. The largest ones contain an environment, or the data of an MPI barrier.
pub const MESSAGE_BYTES_MAX: usize = 32 << 20;
/// Bytes of a rank's stream in one message.
pub const CHUNK_BYTES_MAX: usize = 64 * 1024;
/// Bytes of stdout and stderr that a step's nodes have sent in total, and that the client has not
/// written yet. A rank blocks at this limit, as it would on a full pipe.
pub const OUTPUT_WINDOW_BYTES: usize = 2 << 20;
/// Total size of the messages that a shim buffers for its clients. Above this limit, the client
/// with the most buffered bytes is disconnected.
pub const CLIENT_BACKLOG_BYTES_MAX: usize = 128 << 20;
/// Total size of the messages that a shim queues for other nodes. Above this limit, the shim stops
/// reading from clients and ranks.
pub const GANG_BACKLOG_BYTES_MAX: usize = 32 << 20;
/// Length of a line that is held back until it is complete; a longer line is written in parts.
pub const LINE_BYTES_MAX: usize = 64 * 1024;
/// Size of the file of step records. Later records are not written.
pub const RECORDS_BYTES_MAX: usize = 64 << 20;
/// Number of different aliases that the steps of one attempt may request. An alias is a symlink on
/// a step's `PATH` that runs `yard` under another name. A step that requests a further alias fails.
pub const PROGRAM_ALIASES_MAX: usize = 32;
