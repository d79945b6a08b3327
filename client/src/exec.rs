//! Interactive streams to a running job: exec sessions, which run a program next to its ranks, and
//! forwarded connections to its ports.

use crate::{Client, ClientError};
use bytes::Bytes;
use std::sync::Arc;
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use yard_common::limits::{EXEC_CHUNK_BYTES_MAX, EXEC_WINDOW_BYTES};
use yard_proto::v1::interactive_service_client::InteractiveServiceClient;
use yard_proto::v1::{
    ExecInput, ExecInputEnd, ExecOutput, ExecStart, ForwardEnd, ForwardInput, ForwardOutput,
    ForwardStart, TerminalSize, VisitGrant as CreditGrant, exec_input, exec_output, forward_input,
    forward_output,
};

/// The capacity of the send queue. Senders wait while it is full.
const SEND_QUEUE_LEN_MAX: usize = 8;

/// A bidirectional exec or port-forward stream. Once open, it ends with its connection and is not
/// reopened, because that would start another process or connection.
#[derive(Debug)]
pub struct InteractiveStream<In, Out> {
    inputs: InputSender<In>,
    outputs: Streaming<Out>,
}

/// The sending side of a stream. Once the [`InteractiveStream`] is dropped, writes fail with
/// [`StreamClosed`]. The sending side itself closes when all `InputSender`s are dropped too.
///
/// Flow control is credit-based: a write waits until the node grants enough bytes. Grants arrive on
/// the receiving side, so the caller must keep calling [`Exec::next`] or [`Forward::next`] while it
/// writes.
#[derive(Debug)]
pub struct InputSender<In> {
    queue: mpsc::Sender<In>,
    /// One permit for each byte that may be sent. It is closed when the stream is dropped.
    send_credit: Arc<Semaphore>,
}

/// The error for sending on an exec or port-forward stream that has closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamClosed;

/// The stream of a program that runs next to a rank.
pub type Exec = InteractiveStream<ExecInput, ExecOutput>;
/// The stream of a forwarded connection to a port.
pub type Forward = InteractiveStream<ForwardInput, ForwardOutput>;

impl Client {
    /// Runs a program next to a rank. [`Exec::next`] returns its output and exit status, as well as
    /// any refusal by the rank's node.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn exec(&self, start: ExecStart) -> Result<Exec, ClientError> {
        let start_message = ExecInput { what: Some(exec_input::What::Start(start)) };
        self.call_with_retries(|channel| {
            let (sender, receiver) = queue_starting_with(start_message.clone());
            async move {
                let mut client = InteractiveServiceClient::new(channel);
                let response = client.exec(ReceiverStream::new(receiver)).await?;
                Ok(response.map(|outputs| InteractiveStream::new(sender, outputs)))
            }
        })
        .await
    }

    /// Connects to a port on a rank's node. See [`Client::exec`].
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn forward(&self, start: ForwardStart) -> Result<Forward, ClientError> {
        let start_message = ForwardInput { what: Some(forward_input::What::Start(start)) };
        self.call_with_retries(|channel| {
            let (sender, receiver) = queue_starting_with(start_message.clone());
            async move {
                let mut client = InteractiveServiceClient::new(channel);
                let response = client.forward(ReceiverStream::new(receiver)).await?;
                Ok(response.map(|outputs| InteractiveStream::new(sender, outputs)))
            }
        })
        .await
    }
}

/// Creates a send queue that already holds `first_message`.
fn queue_starting_with<T>(first_message: T) -> (mpsc::Sender<T>, mpsc::Receiver<T>) {
    let (sender, receiver) = mpsc::channel(SEND_QUEUE_LEN_MAX);
    // This cannot fail: the queue is empty, and its receiver is alive.
    let _ = sender.try_send(first_message);
    (sender, receiver)
}

impl<In, Out> InteractiveStream<In, Out> {
    fn new(queue: mpsc::Sender<In>, outputs: Streaming<Out>) -> InteractiveStream<In, Out> {
        let send_credit = Arc::new(Semaphore::new(0));
        InteractiveStream { inputs: InputSender { queue, send_credit }, outputs }
    }

    /// A handle for sending on this stream.
    #[must_use]
    pub fn inputs(&self) -> InputSender<In> {
        self.inputs.clone()
    }
}

impl<In, Out> Drop for InteractiveStream<In, Out> {
    fn drop(&mut self) {
        self.inputs.send_credit.close();
    }
}

impl<In> Clone for InputSender<In> {
    fn clone(&self) -> InputSender<In> {
        InputSender { queue: self.queue.clone(), send_credit: Arc::clone(&self.send_credit) }
    }
}

impl<In> InputSender<In> {
    /// Adds the bytes that the node has granted to the send credit. The credit never exceeds
    /// `EXEC_WINDOW_BYTES`, however much the node grants.
    fn add_credit(&self, grant: CreditGrant) {
        let grant_bytes_max =
            EXEC_WINDOW_BYTES.saturating_sub(self.send_credit.available_permits());
        self.send_credit.add_permits(
            usize::try_from(grant.bytes).unwrap_or(grant_bytes_max).min(grant_bytes_max),
        );
    }

    async fn send(&self, message: In) -> Result<(), StreamClosed> {
        self.queue.send(message).await.map_err(|_| StreamClosed)
    }

    async fn send_bytes(
        &self,
        bytes: Bytes,
        to_message: fn(Bytes) -> In,
    ) -> Result<(), StreamClosed> {
        let mut remaining = bytes;
        while !remaining.is_empty() {
            let chunk = remaining.split_to(remaining.len().min(EXEC_CHUNK_BYTES_MAX));
            self.send_credit
                .acquire_many(chunk.len() as u32)
                .await
                .map_err(|_| StreamClosed)?
                .forget();
            self.send(to_message(chunk)).await?;
        }
        Ok(())
    }
}

impl InputSender<ExecInput> {
    /// Writes to the program's standard input. Waits for send credit.
    ///
    /// # Errors
    /// If the stream has closed.
    pub async fn write(&self, bytes: Bytes) -> Result<(), StreamClosed> {
        let to_message = |bytes| ExecInput { what: Some(exec_input::What::Stdin(bytes)) };
        self.send_bytes(bytes, to_message).await
    }

    /// Closes the program's standard input.
    ///
    /// # Errors
    /// See [`InputSender::write`].
    pub async fn end(&self) -> Result<(), StreamClosed> {
        self.send(ExecInput { what: Some(exec_input::What::End(ExecInputEnd {})) }).await
    }

    /// Resizes the program's terminal.
    ///
    /// # Errors
    /// See [`InputSender::write`].
    pub async fn resize(&self, size: TerminalSize) -> Result<(), StreamClosed> {
        self.send(ExecInput { what: Some(exec_input::What::Size(size)) }).await
    }
}

impl InputSender<ForwardInput> {
    /// Writes to the connection. Waits for send credit.
    ///
    /// # Errors
    /// If the stream has closed.
    pub async fn write(&self, bytes: Bytes) -> Result<(), StreamClosed> {
        let to_message = |bytes| ForwardInput { what: Some(forward_input::What::Data(bytes)) };
        self.send_bytes(bytes, to_message).await
    }

    /// Closes the sending direction of the connection.
    ///
    /// # Errors
    /// See [`InputSender::write`].
    pub async fn end(&self) -> Result<(), StreamClosed> {
        self.send(ForwardInput { what: Some(forward_input::What::End(ForwardEnd {})) }).await
    }
}

impl Exec {
    /// The next message, or `None` at the end of the stream. Flow-control grants are handled
    /// internally. This method is cancel safe.
    ///
    /// # Errors
    /// If the request was refused, or the connection broke.
    pub async fn next(&mut self) -> Result<Option<exec_output::What>, ClientError> {
        loop {
            match self.outputs.message().await? {
                Some(ExecOutput { what: Some(exec_output::What::Grant(grant)) }) => {
                    self.inputs.add_credit(grant);
                }
                Some(ExecOutput { what: Some(payload) }) => return Ok(Some(payload)),
                // A message type that this version does not know.
                Some(ExecOutput { what: None }) => {}
                None => return Ok(None),
            }
        }
    }
}

impl Forward {
    /// See [`Exec::next`].
    ///
    /// # Errors
    /// If the request was refused, or the connection broke.
    pub async fn next(&mut self) -> Result<Option<forward_output::What>, ClientError> {
        loop {
            match self.outputs.message().await? {
                Some(ForwardOutput { what: Some(forward_output::What::Grant(grant)) }) => {
                    self.inputs.add_credit(grant);
                }
                Some(ForwardOutput { what: Some(payload) }) => return Ok(Some(payload)),
                // A message type that this version does not know.
                Some(ForwardOutput { what: None }) => {}
                None => return Ok(None),
            }
        }
    }
}
