//! The job's command: it receives a line per batch on stdin, and replies with a line on stdout.
//! It is restarted after a crash or a timeout.

use super::{cannot, error, excerpt, json, log, warn};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender, SyncSender};
use std::thread;
use std::time::{Duration, Instant};

const REPLY_BYTES_MAX: u64 = 256 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long the program's last output may take to arrive after its exit.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
const HINT_AFTER: Duration = Duration::from_secs(30);
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);
const FORMAT_HINT: &str =
    r#"print {"id": ID, "results": [...]} as one line of JSON, and flush stdout"#;

/// A result per item, or the reason for a failure. All are JSON.
pub(super) type Reply = Result<Vec<String>, String>;

pub(super) struct Program {
    command: Vec<String>,
    timeout: Duration,
    /// The id of the last request. It keeps a stray reply from being paired with other items.
    id: u64,
    process: Option<Process>,
}

/// A running instance of the program. Threads serve its pipes, so that a program that does not read
/// cannot defeat the timeout.
struct Process {
    child: Child,
    requests: Option<Sender<String>>,
    replies: Receiver<io::Result<(String, Reply)>>,
}

impl Program {
    pub(super) fn start(command: Vec<String>, timeout: Duration) -> io::Result<Program> {
        Ok(Program { process: Some(Process::start(&command)?), command, timeout, id: 0 })
    }

    /// Scores items. An error means that the program does not follow the protocol.
    pub(super) fn score(&mut self, items: &[String]) -> io::Result<Reply> {
        let mut process = self.process.take().map_or_else(|| Process::start(&self.command), Ok)?;
        self.id += 1;
        let request = format!("{{\"id\":{},\"items\":[{}]}}\n", self.id, items.join(","));
        let _ = process.requests.as_ref().map(|requests| requests.send(request));
        let start = Instant::now();
        let mut needs_hint = self.id == 1;
        let (id, reply) = loop {
            let status = process.child.try_wait()?;
            let failure = match (
                process.replies.recv_timeout(status.map_or(10 * POLL_INTERVAL, |_| DRAIN_TIMEOUT)),
                status,
            ) {
                (Ok(reply), _) => break reply?,
                (_, Some(status)) if status.success() => {
                    format!("the program exited without a reply; {FORMAT_HINT}")
                }
                (_, Some(status)) => format!("the program failed with {status}"),
                _ if start.elapsed() >= self.timeout => {
                    "no reply within batch.timeout; raise it, or check that stdout is flushed"
                        .into()
                }
                (Err(cause), None) => {
                    if start.elapsed() >= HINT_AFTER && std::mem::take(&mut needs_hint) {
                        warn(&format!(
                            "batch: no first reply after 30 s; if none comes, {FORMAT_HINT}"
                        ));
                    }
                    if cause == RecvTimeoutError::Disconnected {
                        thread::sleep(POLL_INTERVAL);
                    }
                    continue;
                }
            };
            return Ok(Err(json::quote(&failure)));
        };
        if id.trim_matches('"').parse() != Ok(self.id as f64) {
            let problem = format!("the reply to request {} has the id {}", self.id, excerpt(&id));
            return Err(error(format!("{problem}; for each request, {FORMAT_HINT}")));
        }
        self.process = Some(process);
        Ok(reply.and_then(|results| match (results.len(), items.len()) {
            (got, wanted) if got == wanted => Ok(results),
            (got, wanted) => {
                Err(json::quote(&format!("the reply has {got} results for {wanted} items")))
            }
        }))
    }

    /// Closes the program's stdin, and waits for its exit and its last output.
    pub(super) fn finish(self) {
        let start = Instant::now();
        let Some(mut process) = self.process else { return };
        process.requests = None;
        while matches!(process.child.try_wait(), Ok(None)) {
            if start.elapsed() >= EXIT_TIMEOUT {
                return log(
                    "killing the program, which has not exited 30 s after the end of its input",
                );
            }
            thread::sleep(POLL_INTERVAL);
        }
        let _ = process.replies.recv_timeout(DRAIN_TIMEOUT);
    }
}

impl Process {
    fn start(command: &[String]) -> io::Result<Process> {
        let (name, arguments) = command.split_first().ok_or_else(|| error("no command"))?;
        let mut command = Command::new(name);
        command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).process_group(0);
        let mut child = command.spawn().map_err(cannot("run", name.as_ref()))?;
        let (mut stdin, stdout) =
            child.stdin.take().zip(child.stdout.take()).expect("both are piped");
        let (requests, queue) = mpsc::channel::<String>();
        let (sender, replies) = mpsc::sync_channel(1);
        thread::Builder::new().spawn(move || {
            queue.iter().try_for_each(|request| stdin.write_all(request.as_bytes()))
        })?;
        thread::Builder::new().spawn(move || read_replies(stdout, &sender))?;
        Ok(Process { child, requests: Some(requests), replies })
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Its children may hold GPU memory. The standard library cannot signal a process group.
        let kill = format!("kill -9 -{}", self.child.id());
        let _ = Command::new("/bin/sh").args(["-c", &kill]).stderr(Stdio::null()).status();
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}

/// Forwards replies to the channel, and copies all other output to the job's stdout.
fn read_replies(stdout: ChildStdout, replies: &SyncSender<io::Result<(String, Reply)>>) {
    let mut reader = BufReader::new(stdout);
    let mut line = Vec::new();
    while let Ok(len @ 1..) = (&mut reader).take(REPLY_BYTES_MAX).read_until(b'\n', &mut line) {
        // A progress bar may have left an unfinished line in front of the reply.
        let start = line.iter().position(|byte| *byte == b'{').unwrap_or(0);
        let reply = match len as u64 {
            REPLY_BYTES_MAX => Some(Err(error("a reply exceeds 256 MiB; lower batch.size"))),
            _ => parse_reply(&line[start..]),
        };
        let _ = io::stdout().write_all(&line[..if reply.is_some() { start } else { len }]);
        if reply.is_some_and(|reply| replies.send(reply).is_err()) {
            return;
        }
        line.clear();
    }
}

/// The id and the content of a reply; none: the line is a log message.
fn parse_reply(line: &[u8]) -> Option<io::Result<(String, Reply)>> {
    let text = String::from_utf8_lossy(line);
    let invalid = || error(format!("invalid reply {}; {FORMAT_HINT}", excerpt(text.trim())));
    let Some(members) = str::from_utf8(line).ok().and_then(json::parts) else {
        let has_key = |key| {
            [format!("\"{key}\":"), format!("'{key}':")]
                .iter()
                .any(|pattern| text.contains(pattern))
        };
        // The second form is a line of indented JSON.
        let is_malformed_reply =
            has_key("id") && has_key("results") || text.trim_start().starts_with("\"results\": [");
        return is_malformed_reply.then(|| Err(invalid()));
    };
    let get = |key| {
        members
            .iter()
            .find(|member| member.key == key && member.value != "null")
            .map(|member| member.value)
    };
    Some(match (get("\"id\""), get("\"error\""), get("\"results\"")) {
        (Some(id), Some(reason), _) => Ok((id.into(), Err(reason.into()))),
        (Some(id), None, Some(results)) if results.starts_with('[') => Ok((
            id.into(),
            Ok(json::parts(results)?.iter().map(|element| element.value.into()).collect()),
        )),
        (Some(_), None, None) if get("\"result\"").is_some() => Err(invalid()),
        (_, _, Some(_)) => Err(invalid()),
        (_, _, None) => return None,
    })
}
