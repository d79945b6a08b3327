//! The program that stands in for `ssh`: `yard shim-dial HOST WORD...`.
//!
//! It asks the shim of its own node, found through `YARD_SOCKET`, and ends as the program on the
//! other node does. `yard report` goes the same way.

use super::message::{JobReport, RshReply, RshRequest};
use crate::wire::{self, short_path};
use nix::libc;
use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::ExitCode;
use yard_common::limits::SHIM_MESSAGE_BYTES_MAX;

/// Runs it with the arguments after its name.
#[must_use]
pub fn main(mut arguments: impl Iterator<Item = String>) -> ExitCode {
    let Some(host) = arguments.next() else {
        eprintln!("usage: shim-dial HOST WORD...");
        return ExitCode::from(255);
    };
    let request = RshRequest { host: Some(host), words: arguments.collect(), report: None };
    let socket = std::env::var_os("YARD_SOCKET");
    let socket = socket.ok_or_else(|| io::Error::other("YARD_SOCKET is not set"));
    match socket.and_then(|socket| ask(Path::new(&socket), &request)) {
        Ok(RshReply { code, problem }) => {
            if let Some(problem) = problem {
                eprintln!("{}: {problem}", request.host.unwrap_or_default());
            }
            ExitCode::from(u8::try_from(code).unwrap_or(255))
        }
        Err(error) => {
            eprintln!("the shim of this node does not answer: {error}");
            ExitCode::from(255)
        }
    }
}

/// Gives a report to the shim that listens at a socket. Returns why it was refused, if it was.
///
/// # Errors
/// If the shim does not answer.
pub fn report(socket: &Path, report: JobReport) -> io::Result<Option<String>> {
    let request = RshRequest { host: None, words: Vec::new(), report: Some(report) };
    Ok(ask(socket, &request)?.problem)
}

fn ask(path: &Path, request: &RshRequest) -> io::Result<RshReply> {
    let (Some(directory), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(io::Error::other("YARD_SOCKET is no path of a socket"));
    };
    // An address holds 108 bytes; a directory may be deeper.
    // The job's user may pass through it, and not read it.
    let directory = OpenOptions::new().read(true).custom_flags(libc::O_PATH).open(directory)?;
    exchange(UnixStream::connect(short_path(&directory, &name.to_string_lossy()))?, request)
}

fn exchange(mut stream: UnixStream, request: &RshRequest) -> io::Result<RshReply> {
    let sent = stream.write_all(&wire::frame(request));
    // A shim that refuses a request says so before it has read all of it, and closes.
    let reply = wire::read(&mut stream, SHIM_MESSAGE_BYTES_MAX);
    reply.map_err(|error| sent.err().unwrap_or(error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;

    #[test]
    fn a_refusal_is_heard_before_all_was_said() {
        let (ours, mut shim) = UnixStream::pair().unwrap();
        let answers = std::thread::spawn(move || {
            shim.read_exact(&mut [0; 4]).unwrap();
            let problem = Some("the request is too long".to_string());
            let body = minicbor::to_vec(RshReply { code: 255, problem }).unwrap();
            shim.write_all(&(body.len() as u32).to_le_bytes()).unwrap();
            shim.write_all(&body).unwrap();
        });
        let request =
            RshRequest { host: None, words: vec!["x".repeat(4 * 1024 * 1024)], report: None };
        let reply = exchange(ours, &request).unwrap();
        assert_eq!(reply.problem.as_deref(), Some("the request is too long"));
        answers.join().unwrap();
    }
}
