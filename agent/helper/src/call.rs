//! The client with which a job's processes call their node's shim, at the socket `YARD_SOCKET`.
//! It encodes the messages of `agent/base/src/helper/message.rs` by hand, so that the static
//! helper's build does not compile the CBOR library's macros again.

use super::record;
use std::fs::OpenOptions;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// Linux's `O_PATH`, which has this value on all supported architectures.
const O_PATH: i32 = 0o10_000_000;
/// The size limit for reading a reply.
const REPLY_BYTES_MAX: u64 = 1 << 20;
/// The exit code of `shim-dial` if the remote program did not run. That command replaces `ssh`, so
/// it uses the same code.
const SSH_FAILURE_EXIT_CODE: u8 = 255;
// CBOR major types, and the encodings of `false` and `null`. `true` is `CBOR_FALSE + 1`.
const CBOR_UNSIGNED: u8 = 0;
const CBOR_TEXT: u8 = 3;
const CBOR_ARRAY: u8 = 4;
const CBOR_FALSE: u8 = 0xf4;
const CBOR_NULL: u8 = 0xf6;
// The first byte of a CBOR item has the major type in its high three bits. The other five hold a
// number below 24 directly; 24 to 27 mean that a number of 1, 2, 4 or 8 bytes follows.
const CBOR_TYPE_SHIFT: u8 = 5;
const CBOR_INFO_MASK: u8 = 0b1_1111;
const CBOR_ONE_BYTE_FOLLOWS: u8 = 24;
const CBOR_EIGHT_BYTES_FOLLOW: u8 = 27;

/// A job's checkpoint report.
#[derive(Clone, Copy, Debug)]
pub struct Report<'a> {
    /// A complete checkpoint, as a URI or a path relative to `YARD_CHECKPOINT_DIR`, and its step.
    pub checkpoint: Option<(&'a str, u64)>,
    /// Whether the job is making progress on a checkpoint that it is still writing.
    pub is_making_progress: bool,
    /// Whether to wait until the checkpoint is published, that is, committed to the cluster's
    /// state.
    pub wait_for_publish: bool,
}

/// Why a report was not accepted.
#[derive(Debug)]
pub struct ReportError {
    /// The exit code, with the same meanings as those of `yard`.
    pub exit_code: u8,
    /// The error message.
    pub message: String,
    /// The suggested fix; may be empty.
    pub hint: &'static str,
}

impl ReportError {
    /// The exit code for an invalid command line.
    pub const USAGE: u8 = 64;
    /// The exit code for a checkpoint that does not exist.
    pub const NOT_FOUND: u8 = 66;
    /// The exit code for a shim that cannot be reached.
    pub const UNREACHABLE: u8 = 69;
    /// The exit code for a report that the shim rejected.
    pub const REFUSED: u8 = 1;

    pub(super) fn unreachable(socket: &Path, error: &io::Error) -> ReportError {
        ReportError {
            exit_code: ReportError::UNREACHABLE,
            message: format!("cannot reach the attempt at {}: {error}", socket.display()),
            hint: "the attempt may have finished, or this process runs as a different user \
                   than the job",
        }
    }
}

/// The `shim-dial HOST ARG...` command, a replacement for `ssh`: asks the shim to run a program on
/// a node of the gang. Returns the exit code of that program.
#[must_use]
pub fn dial(mut arguments: impl Iterator<Item = String>) -> ExitCode {
    let Some(host) = arguments.next() else {
        eprintln!("usage: shim-dial HOST ARG...");
        return ExitCode::from(SSH_FAILURE_EXIT_CODE);
    };
    let request = encode_dial_request(&host, &arguments.collect::<Vec<_>>());
    let socket = std::env::var_os("YARD_SOCKET");
    let socket = socket.ok_or_else(|| io::Error::other("YARD_SOCKET is not set"));
    match socket.and_then(|socket| send_request(Path::new(&socket), &request)) {
        Ok((exit_code, error_message)) => {
            if let Some(error_message) = error_message {
                eprintln!("{host}: {error_message}");
            }
            ExitCode::from(exit_code)
        }
        Err(error) => {
            eprintln!("cannot reach the shim on this node: {error}");
            ExitCode::from(SSH_FAILURE_EXIT_CODE)
        }
    }
}

/// Sends a report to the shim. If the shim accepts a checkpoint, also records it in the job's
/// checkpoint directory.
///
/// # Errors
/// If the report is invalid or rejected, or the shim is unreachable.
pub fn report(report: Report<'_>) -> Result<(), ReportError> {
    let path_from_env = |name| std::env::var_os(name).map(PathBuf::from);
    let Some((socket, checkpoint_dir)) =
        path_from_env("YARD_SOCKET").zip(path_from_env("YARD_CHECKPOINT_DIR"))
    else {
        return Err(ReportError {
            exit_code: ReportError::USAGE,
            message:
                "--checkpoint and --progress work only inside a rank of a job with checkpoints"
                    .into(),
            hint: "call it in the command of a job that has checkpoint: {mode: published}",
        });
    };
    let uri =
        report.checkpoint.map(|(uri, _)| resolve_checkpoint(uri, &checkpoint_dir)).transpose()?;
    let checkpoint = uri.as_deref().zip(report.checkpoint.map(|(_, step)| step));
    match send_request(&socket, &encode_report_request(Report { checkpoint, ..report })) {
        Ok((_exit_code, None)) => {
            if let Some((uri, step)) = checkpoint
                && let Err(error) =
                    record::record_checkpoint(&checkpoint_dir, (uri.into(), step), |name| {
                        std::env::var(name).ok()
                    })
            {
                eprintln!(
                    "warning: cannot record the checkpoint in checkpoint.dir: {error}; after a \
                     restore of the cluster, the job may resume from an older one"
                );
            }
            Ok(())
        }
        Ok((_exit_code, Some(message))) => {
            Err(ReportError { exit_code: ReportError::REFUSED, message, hint: "" })
        }
        Err(error) => Err(ReportError::unreachable(&socket, &error)),
    }
}

/// The checkpoint location for the next attempt: a URI is unchanged, and a path is made absolute.
/// The path must exist, or a typo would be noticed only when the checkpoint is needed.
fn resolve_checkpoint(uri: &str, checkpoint_dir: &Path) -> Result<String, ReportError> {
    if uri.contains("://") || uri.is_empty() {
        return Ok(uri.into());
    }
    let path: PathBuf = checkpoint_dir.join(uri).components().collect();
    match std::fs::symlink_metadata(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Err(ReportError {
            exit_code: ReportError::NOT_FOUND,
            message: format!("--checkpoint {uri}: {} does not exist", path.display()),
            hint: "write the checkpoint first; a relative path is resolved against \
                 $YARD_CHECKPOINT_DIR",
        }),
        Ok(_) | Err(_) => Ok(path.to_string_lossy().into()),
    }
}

/// Encodes the head of a CBOR item, in its 8-byte form.
fn encode_head(major_type: u8, number: u64) -> Vec<u8> {
    let first_byte = major_type << CBOR_TYPE_SHIFT | CBOR_EIGHT_BYTES_FOLLOW;
    [&[first_byte][..], &number.to_be_bytes()].concat()
}

fn encode_text(text: &str) -> Vec<u8> {
    [&encode_head(CBOR_TEXT, text.len() as u64), text.as_bytes()].concat()
}

fn encode_array(items: &[Vec<u8>]) -> Vec<u8> {
    [encode_head(CBOR_ARRAY, items.len() as u64), items.concat()].concat()
}

/// Encodes the `JobSocketRequest` of `shim-dial`, which runs a program on `host`.
#[must_use]
pub fn encode_dial_request(host: &str, arguments: &[String]) -> Vec<u8> {
    let encoded_arguments: Vec<_> =
        arguments.iter().map(|argument| encode_text(argument)).collect();
    encode_array(&[encode_text(host), encode_array(&encoded_arguments)])
}

/// Encodes a `JobSocketRequest` that carries a report.
#[must_use]
pub fn encode_report_request(
    Report { checkpoint, is_making_progress, wait_for_publish }: Report<'_>,
) -> Vec<u8> {
    let checkpoint = checkpoint
        .map(|(uri, step)| encode_array(&[encode_text(uri), encode_head(CBOR_UNSIGNED, step)]));
    let encode_bool = |is_set: bool| vec![CBOR_FALSE + u8::from(is_set)];
    let report = encode_array(&[
        checkpoint.unwrap_or(vec![CBOR_NULL]),
        encode_bool(is_making_progress),
        encode_bool(wait_for_publish),
    ]);
    let no_host = vec![CBOR_NULL];
    let no_arguments = encode_array(&[]);
    encode_array(&[no_host, no_arguments, report])
}

/// Consumes the head of a CBOR item, and returns its major type and its number: a value or a
/// length.
fn consume_head(bytes: &mut &[u8]) -> Option<(u8, u64)> {
    let (first_byte, rest) = bytes.split_first()?;
    let major_type = first_byte >> CBOR_TYPE_SHIFT;
    let info = first_byte & CBOR_INFO_MASK;
    if info < CBOR_ONE_BYTE_FOLLOWS {
        *bytes = rest;
        return Some((major_type, info.into()));
    }
    let number_len: usize = 1 << (info - CBOR_ONE_BYTE_FOLLOWS);
    let (number_bytes, rest) = rest.split_at_checked(number_len)?;
    *bytes = rest;
    let number = number_bytes.iter().fold(0u64, |number, byte| number << 8 | u64::from(*byte));
    Some((major_type, number))
}

/// Decodes a reply into its exit code and error message.
fn decode_reply(mut bytes: &[u8]) -> Option<(u8, Option<String>)> {
    consume_head(&mut bytes).filter(|(major_type, _)| *major_type == CBOR_ARRAY)?;
    let (code_type, code) = consume_head(&mut bytes)?;
    let exit_code = u8::try_from(code)
        .ok()
        .filter(|_| code_type == CBOR_UNSIGNED)
        .unwrap_or(SSH_FAILURE_EXIT_CODE);
    let message_head = consume_head(&mut bytes).filter(|(major_type, _)| *major_type == CBOR_TEXT);
    let message_bytes = message_head.and_then(|(_, len)| bytes.get(..len as usize));
    Some((exit_code, message_bytes.map(|message| String::from_utf8_lossy(message).into())))
}

/// Sends a request to the socket at `path`, and returns the reply's exit code and error message.
fn send_request(path: &Path, request: &[u8]) -> io::Result<(u8, Option<String>)> {
    send_and_read_reply(connect(path)?, request)
}

/// Connects to a socket of the shim.
pub fn connect(path: &Path) -> io::Result<UnixStream> {
    let (Some(directory), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(io::Error::other("not a valid socket path"));
    };
    // A socket address holds only 108 bytes, so refer to the directory by a descriptor. `O_PATH` is
    // needed because the job's user may traverse the directory but not read it.
    let directory = OpenOptions::new().read(true).custom_flags(O_PATH).open(directory)?;
    let short_path = format!("/proc/self/fd/{}/{}", directory.as_raw_fd(), name.display());
    UnixStream::connect(short_path)
}

/// Sends a request with its length prefix, and returns the reply's exit code and error message.
pub fn send_and_read_reply(
    mut stream: UnixStream,
    request: &[u8],
) -> io::Result<(u8, Option<String>)> {
    let request_len = u32::try_from(request.len()).unwrap_or(u32::MAX);
    let send_result = stream.write_all(&[&request_len.to_le_bytes(), request].concat());
    // A shim may reject a request and close the socket before it has read everything. So read the
    // reply even if the write failed.
    let mut reply_len = [0; 4];
    let mut body = Vec::new();
    let read_result = stream.read_exact(&mut reply_len).and_then(|()| {
        stream
            .take(REPLY_BYTES_MAX.min(u32::from_le_bytes(reply_len).into()))
            .read_to_end(&mut body)
    });
    read_result.map_err(|error| send_result.err().unwrap_or(error))?;
    decode_reply(&body).ok_or_else(|| ErrorKind::InvalidData.into())
}
