//! Asks the shim of this node, which is found through `YARD_SOCKET`. The messages are those of
//! `shim::message`, written by hand: this file is a program without any library too.

use super::record;
use std::fs::OpenOptions;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// Of Linux, on all machines that it runs on here.
const O_PATH: i32 = 0o10_000_000;
/// Bytes of a reply.
const REPLY_BYTES_MAX: u64 = 1 << 20;
/// Kinds of items of CBOR, and its three words.
const NUMBER: u8 = 0;
const TEXT: u8 = 3;
const LIST: u8 = 4;
const FALSE: u8 = 0xf4;
const NULL: u8 = 0xf6;

/// What a job says of itself.
#[derive(Clone, Copy, Debug)]
pub struct Report<'a> {
    /// A checkpoint that is whole, as a URI or a path from `YARD_CHECKPOINT_DIR`, and its step.
    pub checkpoint: Option<(&'a str, u64)>,
    /// Whether it gets on with one that it writes.
    pub progress: bool,
    /// Whether to wait until the checkpoint is published.
    pub waits: bool,
}

/// Why a report was not taken.
#[derive(Debug)]
pub struct Refusal {
    /// The exit code, as `yard` has them.
    pub exit: u8,
    /// What is wrong.
    pub message: String,
    /// What to do.
    pub hint: &'static str,
}

impl Refusal {
    /// The command line is wrong.
    pub const USAGE: u8 = 64;
    /// What it names is not there.
    pub const NOT_FOUND: u8 = 66;
    /// The shim does not answer.
    pub const UNREACHABLE: u8 = 69;
    /// The shim does not take it.
    pub const REFUSED: u8 = 1;

    pub(super) fn unreachable(socket: &Path, error: &io::Error) -> Refusal {
        Refusal {
            exit: Refusal::UNREACHABLE,
            message: format!("cannot reach the attempt at {}: {error}", socket.display()),
            hint: "the attempt may have finished, or this process runs as a different user \
                   than the job",
        }
    }
}

/// Stands in for `ssh`, with the arguments `HOST WORD...`, and ends as the program on the other
/// node does.
#[must_use]
pub fn dial(mut arguments: impl Iterator<Item = String>) -> ExitCode {
    let Some(host) = arguments.next() else {
        eprintln!("usage: shim-dial HOST ARG...");
        return ExitCode::from(255);
    };
    let request = dial_request(&host, &arguments.collect::<Vec<_>>());
    let socket = std::env::var_os("YARD_SOCKET");
    let socket = socket.ok_or_else(|| io::Error::other("YARD_SOCKET is not set"));
    match socket.and_then(|socket| ask(Path::new(&socket), &request)) {
        Ok((code, problem)) => {
            problem.iter().for_each(|problem| eprintln!("{host}: {problem}"));
            ExitCode::from(code)
        }
        Err(error) => {
            eprintln!("cannot reach the shim on this node: {error}");
            ExitCode::from(255)
        }
    }
}

/// Gives a report to the shim.
///
/// # Errors
/// If it is not taken.
pub fn report(report: Report<'_>) -> Result<(), Refusal> {
    let variable = |name| std::env::var_os(name).map(PathBuf::from);
    let Some((socket, directory)) = variable("YARD_SOCKET").zip(variable("YARD_CHECKPOINT_DIR"))
    else {
        return Err(Refusal {
            exit: Refusal::USAGE,
            message:
                "--checkpoint and --progress work only inside a rank of a job with checkpoints"
                    .into(),
            hint: "call it in the command of a job that has checkpoint: { dir: /path }",
        });
    };
    let uri = report.checkpoint.map(|(uri, _)| located(uri, &directory)).transpose()?;
    let checkpoint = uri.as_deref().zip(report.checkpoint.map(|(_, step)| step));
    match ask(&socket, &report_request(Report { checkpoint, ..report })) {
        Ok((_, None)) => {
            let add = |(uri, step): (&str, u64)| {
                record::add(&directory, (uri.into(), step), |name| std::env::var(name).ok())
            };
            if let Some(Err(error)) = checkpoint.map(add) {
                eprintln!(
                    "warning: cannot record the checkpoint in checkpoint.dir: {error}; after a \
                     restore of the cluster, the job may resume from an older one"
                );
            }
            Ok(())
        }
        Ok((_, Some(message))) => Err(Refusal { exit: Refusal::REFUSED, message, hint: "" }),
        Err(error) => Err(Refusal::unreachable(&socket, &error)),
    }
}

/// What the next attempt is told: a URI as it is, a path as an absolute one. That must be there,
/// or a slip of the pen would show only when the checkpoint is needed.
fn located(uri: &str, directory: &Path) -> Result<String, Refusal> {
    if uri.contains("://") || uri.is_empty() {
        return Ok(uri.into());
    }
    let path: PathBuf = directory.join(uri).components().collect();
    match std::fs::symlink_metadata(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Err(Refusal {
            exit: Refusal::NOT_FOUND,
            message: format!("--checkpoint {uri}: {} does not exist", path.display()),
            hint: "write the checkpoint first; a relative path is resolved against \
                 $YARD_CHECKPOINT_DIR",
        }),
        Ok(_) | Err(_) => Ok(path.to_string_lossy().into()),
    }
}

/// The head of an item, in its longest form.
fn head(kind: u8, number: u64) -> Vec<u8> {
    [&[kind << 5 | 27][..], &number.to_be_bytes()].concat()
}

fn text(text: &str) -> Vec<u8> {
    [&head(TEXT, text.len() as u64), text.as_bytes()].concat()
}

fn list(items: &[Vec<u8>]) -> Vec<u8> {
    [head(LIST, items.len() as u64), items.concat()].concat()
}

pub(crate) fn dial_request(host: &str, words: &[String]) -> Vec<u8> {
    list(&[text(host), list(&words.iter().map(|word| text(word)).collect::<Vec<_>>())])
}

pub(crate) fn report_request(Report { checkpoint, progress, waits }: Report<'_>) -> Vec<u8> {
    let checkpoint = checkpoint.map(|(uri, step)| list(&[text(uri), head(NUMBER, step)]));
    let flag = |is_set: bool| vec![FALSE + u8::from(is_set)];
    let report = list(&[checkpoint.unwrap_or(vec![NULL]), flag(progress), flag(waits)]);
    list(&[vec![NULL], list(&[]), report])
}

/// Takes the head of an item from the beginning: its kind and its number.
fn take(bytes: &mut &[u8]) -> Option<(u8, u64)> {
    let (first, rest) = bytes.split_first()?;
    let len = match first & 31 {
        short @ 0..24 => {
            *bytes = rest;
            return Some((first >> 5, short.into()));
        }
        long => 1 << (long - 24),
    };
    let (number, rest) = rest.split_at_checked(len)?;
    *bytes = rest;
    Some((first >> 5, number.iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte))))
}

/// The exit code of a reply, and its problem.
fn reply(mut bytes: &[u8]) -> Option<(u8, Option<String>)> {
    take(&mut bytes).filter(|(kind, _)| *kind == LIST)?;
    let (kind, code) = take(&mut bytes)?;
    let code = u8::try_from(code).ok().filter(|_| kind == NUMBER).unwrap_or(255);
    let len = take(&mut bytes).filter(|(kind, _)| *kind == TEXT).map(|(_, len)| len as usize);
    Some((code, len.and_then(|len| bytes.get(..len)).map(|it| String::from_utf8_lossy(it).into())))
}

fn ask(path: &Path, request: &[u8]) -> io::Result<(u8, Option<String>)> {
    exchange(connect(path)?, request)
}

/// Connects to a socket of the shim.
pub fn connect(path: &Path) -> io::Result<UnixStream> {
    let (Some(directory), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(io::Error::other("not a valid socket path"));
    };
    // An address holds 108 bytes; a directory may be deeper.
    // The job's user may pass through it, and not read it.
    let directory = OpenOptions::new().read(true).custom_flags(O_PATH).open(directory)?;
    let short = format!("/proc/self/fd/{}/{}", directory.as_raw_fd(), name.display());
    UnixStream::connect(short)
}

pub(crate) fn exchange(mut stream: UnixStream, request: &[u8]) -> io::Result<(u8, Option<String>)> {
    let len = u32::try_from(request.len()).unwrap_or(u32::MAX);
    let sent = stream.write_all(&[&len.to_le_bytes(), request].concat());
    // A shim that refuses a request says so before it has read all of it, and closes.
    let (mut len, mut body) = ([0; 4], Vec::new());
    let read = stream.read_exact(&mut len).and_then(|()| {
        stream.take(REPLY_BYTES_MAX.min(u32::from_le_bytes(len).into())).read_to_end(&mut body)
    });
    read.map_err(|error| sent.err().unwrap_or(error))?;
    reply(&body).ok_or_else(|| ErrorKind::InvalidData.into())
}
