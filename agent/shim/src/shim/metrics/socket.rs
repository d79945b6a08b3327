//! The job's metrics socket. Clients write one report per line, and receive a line per error.
//!
//! **Invariant:** the shim never waits for a client, and reads a limited amount in each call of
//! [`MetricsSocket::serve`].

use crate::limits::METRIC_CLIENTS_MAX;
use nix::poll::{PollFd, PollFlags};
use std::collections::VecDeque;
use std::io::{ErrorKind, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use yard_metrics::report::{LineSplitter, Report};

/// [`MetricsSocket::serve`] stops reading after this many bytes, so that the shim can check its
/// deadlines.
const READ_BYTES_PER_CALL: usize = 32 * 1024;
const MIXED_RANKS_WARNING: &str = "several processes report one metric without a rank, so its \
    series mixes their values; add \"_rank\" to each line, or report from one rank";

pub(super) struct MetricsSocket {
    listener: UnixListener,
    clients: VecDeque<Client>,
    /// The name of the first metric that the latest client reported without a rank, during the
    /// current task. It is kept after that client has disconnected, so that the shim can warn if
    /// the next client also reports that metric without a rank.
    pub(super) previous_client_rankless_metric: Option<String>,
    /// The connections of clients that have finished sending. Such a client may be waiting for the
    /// shim to close its connection, so the caller of `serve` decides when to close it.
    pub(super) finished_clients: Vec<UnixStream>,
}

struct Client {
    stream: UnixStream,
    line_splitter: LineSplitter,
    /// The name of the first metric that the client has reported without a rank.
    first_rankless_metric: Option<String>,
}

impl MetricsSocket {
    pub(super) fn new(listener: UnixListener) -> MetricsSocket {
        MetricsSocket {
            listener,
            clients: VecDeque::new(),
            previous_client_rankless_metric: None,
            finished_clients: Vec::new(),
        }
    }

    pub(super) fn add_poll_fds<'a>(&'a self, fds: &mut Vec<PollFd<'a>>) {
        let sockets =
            self.clients.iter().map(|client| client.stream.as_fd()).chain([self.listener.as_fd()]);
        fds.extend(sockets.map(|fd| PollFd::new(fd, PollFlags::POLLIN)));
    }

    /// Passes new reports to `record_report`, which returns their errors. `has_several_ranks` is
    /// whether this node runs more than one rank. Returns whether more reports may be pending.
    pub(super) fn serve(
        &mut self,
        has_several_ranks: bool,
        mut record_report: impl FnMut(Report) -> Vec<String>,
    ) -> bool {
        let mut record_and_reply = |mut stream: &UnixStream, report| {
            for problem in record_report(report) {
                // A client need not read its errors: they are also in the job's logs.
                let _ = stream.write(format!("error: {problem}\n").as_bytes());
            }
        };
        let new_stream = yard_agent_base::wire::accept(&self.listener);
        let mut may_have_more = new_stream.is_some();
        let mut bytes_read = 0;
        if let Some(stream) = new_stream.filter(|stream| stream.set_nonblocking(true).is_ok()) {
            if self.clients.len() < METRIC_CLIENTS_MAX {
                self.clients.push_back(Client {
                    stream,
                    line_splitter: LineSplitter::default(),
                    first_rankless_metric: None,
                });
            } else {
                let problem = format!(
                    "the metrics socket already has {METRIC_CLIENTS_MAX} connections; reuse one"
                );
                record_and_reply(&stream, Report::from_problem(problem));
            }
        }
        for _ in 0..self.clients.len() {
            let Some(mut client) = self.clients.pop_front_if(|_| bytes_read < READ_BYTES_PER_CALL)
            else {
                break;
            };
            let mut buffer = [0; READ_BYTES_PER_CALL / 4];
            let (bytes, is_open) = match client.stream.read(&mut buffer) {
                Ok(len @ 1..) => (&buffer[..len], true),
                Err(error) if error.kind() == ErrorKind::WouldBlock => (&[][..], true),
                // The client has finished sending, or has disconnected. Its last line may lack a
                // newline.
                Ok(0) | Err(_) => (&b"\n"[..], false),
            };
            for line in client.line_splitter.push(bytes) {
                let mut report = Report::parse(&line);
                let is_first_report_without_rank =
                    report.rank.is_none() && client.first_rankless_metric.is_none();
                if let Some((name, _)) =
                    report.values.first().filter(|_| is_first_report_without_rank)
                {
                    client.first_rankless_metric = Some(name.clone());
                    let is_same_as_previous_client =
                        self.previous_client_rankless_metric.replace(name.clone())
                            == client.first_rankless_metric;
                    let has_same_metric = |other: &Client| {
                        other.first_rankless_metric == client.first_rankless_metric
                    };
                    // Warn if several clients report the same metric without a rank. Successive
                    // clients may belong to one rank, so they cause the warning only on a node with
                    // several ranks. Concurrent clients always cause it.
                    if (is_same_as_previous_client && has_several_ranks)
                        || self.clients.iter().any(has_same_metric)
                    {
                        report.problems.push(MIXED_RANKS_WARNING.into());
                    }
                }
                record_and_reply(&client.stream, report);
            }
            bytes_read += bytes.len();
            may_have_more |= !bytes.is_empty();
            if is_open {
                self.clients.push_back(client);
            } else {
                self.finished_clients.push(client.stream);
            }
        }
        may_have_more
    }
}
