//! A client of the RAS (reliability, availability and serviceability) server of NCCL 2.24 and
//! later. The protocol is that of NCCL's `src/ras/client_support.cc`: each command is one line, and
//! the server closes the connection at the end of the status.

use crate::limits::NCCL_RAS_STATUS_BYTES_MAX;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Instant;

/// How long NCCL waits for processes that do not respond, in seconds.
const COLLECTION_TIMEOUT_S: u32 = 2;

/// The status of all communicators of a job.
#[derive(Debug)]
pub(super) struct RasStatus {
    pub(super) text: String,
    /// Whether the text is JSON, which NCCL offers from version 2.28.7.
    pub(super) is_json: bool,
}

impl RasStatus {
    pub(super) fn extension(&self) -> &'static str {
        if self.is_json { "json" } else { "txt" }
    }
}

/// Requests the verbose status.
pub(super) fn query(address: SocketAddr, deadline: Instant) -> io::Result<RasStatus> {
    let stream = TcpStream::connect_timeout(&address, remaining_time(deadline)?)?;
    let limited_stream = StreamWithDeadline { stream: &stream, deadline };
    let mut reader = BufReader::new(limited_stream.take(NCCL_RAS_STATUS_BYTES_MAX));
    // The commands are so short that writing them never blocks.
    let mut exchange = |command: &str| {
        (&stream).write_all(format!("{command}\n").as_bytes())?;
        let mut reply = String::new();
        reader.read_line(&mut reply).map(|_| reply)
    };
    if !exchange("CLIENT PROTOCOL 2")?.starts_with("SERVER PROTOCOL ") {
        return Err(io::Error::other("the server does not speak NCCL's protocol"));
    }
    exchange(&format!("TIMEOUT {COLLECTION_TIMEOUT_S}"))?;
    // A version of NCCL without JSON support answers with an error, and keeps the connection open.
    let is_json = exchange("SET FORMAT json")?.trim_end() == "OK";
    (&stream).write_all(b"VERBOSE STATUS\n")?;
    let mut bytes = Vec::new();
    reader.read_to_end(&mut bytes)?;
    if reader.get_ref().limit() == 0 {
        let limit_mib = NCCL_RAS_STATUS_BYTES_MAX >> 20;
        return Err(io::Error::other(format!("the status is larger than {limit_mib} MiB")));
    }
    Ok(RasStatus { text: String::from_utf8_lossy(&bytes).into_owned(), is_json })
}

struct StreamWithDeadline<'a> {
    stream: &'a TcpStream,
    deadline: Instant,
}

impl Read for StreamWithDeadline<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.stream.set_read_timeout(Some(remaining_time(self.deadline)?))?;
        self.stream.read(buffer).map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => timeout_error(),
            _ => error,
        })
    }
}

fn remaining_time(deadline: Instant) -> io::Result<std::time::Duration> {
    let remaining = deadline.saturating_duration_since(Instant::now());
    if remaining.is_zero() { Err(timeout_error()) } else { Ok(remaining) }
}

fn timeout_error() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "NCCL did not answer in time")
}

/// NCCL needs a GPU, so these tests use a fake server that is modeled on NCCL's source code.
#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;
    use std::time::Duration;

    fn query_fake_server(supports_json: bool, status_len: u64) -> io::Result<RasStatus> {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let server = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            for command in BufReader::new(stream.try_clone().unwrap()).lines() {
                let reply = match command.unwrap().as_str() {
                    "CLIENT PROTOCOL 2" => "SERVER PROTOCOL 2\n",
                    "TIMEOUT 2" => "OK\n",
                    "SET FORMAT json" if supports_json => "OK\n",
                    "VERBOSE STATUS" => break,
                    _ => "ERROR: Unknown command\n",
                };
                stream.write_all(reply.as_bytes()).unwrap();
            }
            let _ = io::copy(&mut io::repeat(b'x').take(status_len), &mut stream);
        });
        let result = query(address, Instant::now() + Duration::from_secs(30));
        server.join().unwrap();
        result
    }

    #[test]
    fn json_is_used_if_the_server_has_it() {
        for supports_json in [true, false] {
            let status = query_fake_server(supports_json, 3).unwrap();
            assert_eq!((status.text.as_str(), status.is_json), ("xxx", supports_json));
        }
    }

    #[test]
    fn a_status_above_the_limit_is_an_error() {
        let supports_json = true;
        let error = query_fake_server(supports_json, NCCL_RAS_STATUS_BYTES_MAX).unwrap_err();
        assert_eq!(error.to_string(), "the status is larger than 32 MiB");
    }

    #[test]
    fn a_stopped_server_times_out() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let deadline = Instant::now() + Duration::from_millis(50);
        let error = query(listener.local_addr().unwrap(), deadline).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }
}
