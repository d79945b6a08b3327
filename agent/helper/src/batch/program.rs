//! Runs the command of a batch scoring job, called the *program* here. A *request* lists the items
//! to score. The program receives each request as one line on stdin, and replies with one line on
//! stdout. It is restarted after a crash or a timeout, and when it fails on every item.

use super::scorer::ScoringProgram;
use super::variables::PathVariables;
use super::{error_context, excerpt, io_error, json, log_to_stderr, report_warning};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender, SyncSender};
use std::thread;
use std::time::{Duration, Instant};

const REPLY_BYTES_MAX: u64 = 256 << 20;
const SIGKILL: i32 = 9;
/// The exit code of a shell whose child was killed with `SIGKILL`.
const EXIT_KILLED: i32 = 128 + SIGKILL;
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long the program's last output may take to arrive after its exit.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the first reply may take before the user gets a warning with `FORMAT_HINT`.
const FIRST_REPLY_HINT_DELAY: Duration = Duration::from_secs(30);
/// How long the program may take to exit after the end of its input.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);
/// The advice about the format of a reply, which warnings and errors include.
const FORMAT_HINT: &str =
    r#"print {"id": ID, "results": [...]} as one line of JSON, and flush stdout"#;

/// One result per item, or the reason why the request failed. Both the results and the reason are
/// encoded as JSON.
pub(super) type Reply = Result<Vec<String>, String>;

pub(super) struct Program {
    command: Vec<String>,
    reply_timeout: Duration,
    /// The id of the last request. A reply must repeat it, so that a stray reply is not paired with
    /// the wrong items.
    last_request_id: u64,
    variables: PathVariables,
    /// `None` after a crash or a timeout, until the next request restarts the program.
    process: Option<Process>,
    /// Returns the cause of a `SIGKILL` that the program has just received, if it is known.
    pub(super) explain_kill: Box<dyn Fn() -> Option<String>>,
}

/// A running instance of the program. Separate threads write and read its pipes, so that the
/// timeout applies even to a program that does not read its input.
struct Process {
    child: Child,
    /// Sends lines to the program's stdin. Setting this to `None` closes stdin.
    request_tx: Option<Sender<String>>,
    /// Each reply, with the request id that it names.
    reply_rx: Receiver<io::Result<(String, Reply)>>,
    has_replied: bool,
}

impl Program {
    pub(super) fn start(command: Vec<String>, reply_timeout: Duration) -> io::Result<Program> {
        Ok(Program {
            process: Some(Process::start(&command)?),
            command,
            reply_timeout,
            last_request_id: 0,
            variables: PathVariables::from_environment(),
            explain_kill: Box::new(|| None),
        })
    }

    /// Why the program has exited unsuccessfully. A known cause is also reported as a warning.
    fn describe_exit(&self, status: ExitStatus) -> String {
        let was_killed = status.signal() == Some(SIGKILL) || status.code() == Some(EXIT_KILLED);
        let cause = was_killed.then(&self.explain_kill).flatten();
        cause
            .inspect(|cause| report_warning(&format!("batch: {cause}")))
            .unwrap_or_else(|| format!("the program failed with {status}"))
    }

    /// Closes the program's stdin, and waits for its exit and its last output. Kills the program,
    /// by dropping it, if it does not exit within `EXIT_TIMEOUT`.
    pub(super) fn finish(self) {
        let started_at = Instant::now();
        let Some(mut process) = self.process else { return };
        process.request_tx = None;
        while matches!(process.child.try_wait(), Ok(None)) {
            if started_at.elapsed() >= EXIT_TIMEOUT {
                return log_to_stderr(
                    "killing the program, which has not exited 30 s after the end of its input",
                );
            }
            thread::sleep(POLL_INTERVAL);
        }
        let _ = process.reply_rx.recv_timeout(DRAIN_TIMEOUT);
    }
}

impl ScoringProgram for Program {
    fn score(&mut self, items: &[String]) -> io::Result<Reply> {
        let mut process = match self.process.take() {
            Some(process) => process,
            None => Process::start(&self.command)?,
        };
        self.last_request_id += 1;
        let items = Vec::from_iter(items.iter().map(|item| self.variables.expand_item(item)));
        let request =
            format!("{{\"id\":{},\"items\":[{}]}}\n", self.last_request_id, items.join(","));
        let _ = process.request_tx.as_ref().map(|request_tx| request_tx.send(request));
        let sent_at = Instant::now();
        let mut needs_hint = self.last_request_id == 1;
        let (reply_id, reply) = loop {
            let exit_status = process.child.try_wait()?;
            let wait_timeout =
                if exit_status.is_some() { DRAIN_TIMEOUT } else { 10 * POLL_INTERVAL };
            let failure = match (process.reply_rx.recv_timeout(wait_timeout), exit_status) {
                (Ok(reply), _) => break reply?,
                (_, Some(exit_status)) if exit_status.success() => {
                    format!("the program exited without a reply; {FORMAT_HINT}")
                }
                (_, Some(exit_status)) => self.describe_exit(exit_status),
                _ if sent_at.elapsed() >= self.reply_timeout => {
                    "no reply within batch.timeout; raise it, or check that stdout is flushed"
                        .into()
                }
                (Err(receive_error), None) => {
                    if sent_at.elapsed() >= FIRST_REPLY_HINT_DELAY
                        && std::mem::take(&mut needs_hint)
                    {
                        report_warning(&format!(
                            "batch: no first reply after 30 s; if none comes, {FORMAT_HINT}"
                        ));
                    }
                    if receive_error == RecvTimeoutError::Disconnected {
                        thread::sleep(POLL_INTERVAL);
                    }
                    continue;
                }
            };
            // Dropping `process` kills the program, and the next request restarts it.
            return Ok(Err(json::quote(&failure)));
        };
        // Accept the id as a string or a float too, such as `"1"` or `1.0`.
        if reply_id.trim_matches('"').parse() != Ok(self.last_request_id as f64) {
            let problem = format!(
                "the reply to request {} has the id {}",
                self.last_request_id,
                excerpt(&reply_id)
            );
            return Err(io_error(format!("{problem}; for each request, {FORMAT_HINT}")));
        }
        process.has_replied = true;
        self.process = Some(process);
        Ok(reply.and_then(|results| {
            let result_count = results.len();
            let item_count = items.len();
            if result_count == item_count {
                Ok(results)
            } else {
                Err(json::quote(&format!(
                    "the reply has {result_count} results for {item_count} items"
                )))
            }
        }))
    }

    fn next_request_gets_new_process(&self) -> bool {
        self.process.as_ref().is_none_or(|process| !process.has_replied)
    }

    fn kill(&mut self) {
        self.process = None;
    }
}

impl Process {
    fn start(command: &[String]) -> io::Result<Process> {
        let (executable, arguments) =
            command.split_first().ok_or_else(|| io_error("no command"))?;
        let mut command = Command::new(executable);
        command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).process_group(0);
        let mut child = command.spawn().map_err(error_context("run", executable.as_ref()))?;
        let mut stdin = child.stdin.take().expect("both are piped");
        let stdout = child.stdout.take().expect("both are piped");
        let (request_tx, request_rx) = mpsc::channel::<String>();
        let (reply_tx, reply_rx) = mpsc::sync_channel(1);
        thread::Builder::new().spawn(move || {
            request_rx.iter().try_for_each(|request| stdin.write_all(request.as_bytes()))
        })?;
        thread::Builder::new().spawn(move || read_replies(stdout, &reply_tx))?;
        Ok(Process { child, request_tx: Some(request_tx), reply_rx, has_replied: false })
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Kill the whole process group, since the program's children may hold GPU memory. That
        // takes a shell, because the standard library cannot signal a process group.
        let kill_script = format!("kill -9 -{}", self.child.id());
        let _ = Command::new("/bin/sh").args(["-c", &kill_script]).stderr(Stdio::null()).status();
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}

/// Forwards replies to the channel, and copies all other output to the job's stdout.
fn read_replies(stdout: ChildStdout, reply_tx: &SyncSender<io::Result<(String, Reply)>>) {
    let mut reader = BufReader::new(stdout);
    let mut line = Vec::new();
    while let Ok(len @ 1..) = (&mut reader).take(REPLY_BYTES_MAX).read_until(b'\n', &mut line) {
        // A progress bar may have left an unfinished line in front of the reply.
        let reply_start = line.iter().position(|byte| *byte == b'{').unwrap_or(0);
        let reply = match len as u64 {
            REPLY_BYTES_MAX => Some(Err(io_error("a reply exceeds 256 MiB; lower batch.size"))),
            _ => parse_reply(&line[reply_start..]),
        };
        let non_reply_len = if reply.is_some() { reply_start } else { len };
        let _ = io::stdout().write_all(&line[..non_reply_len]);
        if reply.is_some_and(|reply| reply_tx.send(reply).is_err()) {
            return;
        }
        line.clear();
    }
}

/// Parses a line into the request id and the reply. `None` if the line is a log message, and an
/// error if it appears to be a malformed reply.
fn parse_reply(line: &[u8]) -> Option<io::Result<(String, Reply)>> {
    let text = String::from_utf8_lossy(line);
    let invalid_reply =
        || io_error(format!("invalid reply {}; {FORMAT_HINT}", excerpt(text.trim())));
    let Some(members) = str::from_utf8(line).ok().and_then(json::parse_top_level_parts) else {
        let has_key = |key| {
            [format!("\"{key}\":"), format!("'{key}':")]
                .iter()
                .any(|pattern| text.contains(pattern))
        };
        // The second condition detects one line of a reply that was printed as indented JSON.
        let is_malformed_reply = (has_key("id") && has_key("results"))
            || text.trim_start().starts_with("\"results\": [");
        return is_malformed_reply.then(|| Err(invalid_reply()));
    };
    let value_of = |key| {
        members
            .iter()
            .find(|member| member.key == key && member.value != "null")
            .map(|member| member.value)
    };
    // The keys are raw JSON, so they include their quotes.
    Some(match (value_of("\"id\""), value_of("\"error\""), value_of("\"results\"")) {
        (Some(id), Some(reason), _) => Ok((id.into(), Err(reason.into()))),
        (Some(id), None, Some(results)) if results.starts_with('[') => {
            let elements = json::parse_top_level_parts(results)?;
            Ok((id.into(), Ok(elements.iter().map(|element| element.value.into()).collect())))
        }
        (Some(_), None, None) if value_of("\"result\"").is_some() => Err(invalid_reply()),
        (_, _, Some(_)) => Err(invalid_reply()),
        (_, _, None) => return None,
    })
}
