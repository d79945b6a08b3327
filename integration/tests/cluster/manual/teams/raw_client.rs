//! A gRPC client that calls any method by its path, with messages that are already encoded.

use bytes::{Buf, BufMut};
use prost::Message;
use std::path::Path;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::Channel;
use tonic::{Request, Status};
use yard_proto::v1;
use yard_runtime::identity::{Credential, PrincipalKind};
use yard_runtime::tls::{self, ClientTls, ExpectedServer};

/// A connection to a coordinator, authenticated as one user.
pub(super) struct RawClient(Channel);

impl RawClient {
    /// Connects with the credential in a file.
    pub(super) fn new(file: &Path) -> RawClient {
        let Credential { addresses, identity } =
            Credential::load(file).expect("the credential file exists");
        let tls = ClientTls::new(&identity).expect("the certificate is valid");
        let channel = tls::channel(&addresses[0], &tls, ExpectedServer::Any(PrincipalKind::Member));
        RawClient(channel.expect("the address is valid"))
    }

    /// Sends one message to a method such as `JobService/Get`, and returns the responses. A watch
    /// is read until it has caught up, and any other stream up to its first response.
    pub(super) async fn call(
        &self,
        method: &str,
        request: Vec<u8>,
    ) -> Result<Vec<Vec<u8>>, Status> {
        let mut grpc = Grpc::new(self.0.clone());
        grpc.ready().await.expect("the coordinator is reachable");
        let path = format!("/yard.v1.{method}").parse().expect("the path is valid");
        let request = Request::new(tokio_stream::once(request));
        let mut stream = grpc.streaming(request, path, PassthroughCodec).await?.into_inner();
        let mut responses = Vec::new();
        while let Some(response) = stream.message().await? {
            let is_watch_catching_up =
                method == "JobService/Watch" && decode_watch_event(&response).is_some();
            responses.push(response);
            if !is_watch_catching_up {
                break;
            }
        }
        Ok(responses)
    }

    /// Makes a call that must succeed, and decodes its response.
    pub(super) async fn call_and_decode<T: Message + Default>(
        &self,
        method: &str,
        request: impl Message,
    ) -> T {
        let responses = self.call(method, request.encode_to_vec()).await.expect(method);
        T::decode(responses[0].as_slice()).expect("the response has this type")
    }
}

/// Decodes a response of `JobService/Watch`, and returns its event, if it has one.
pub(super) fn decode_watch_event(response: &[u8]) -> Option<v1::Event> {
    match v1::WatchResponse::decode(response).expect("a watch sends WatchResponse").what? {
        v1::watch_response::What::Event(event) => Some(event),
        _ => None,
    }
}

/// A codec that passes encoded messages through unchanged.
struct PassthroughCodec;

impl Codec for PassthroughCodec {
    type Encode = Vec<u8>;
    type Decode = Vec<u8>;
    type Encoder = PassthroughCodec;
    type Decoder = PassthroughCodec;

    fn encoder(&mut self) -> PassthroughCodec {
        PassthroughCodec
    }

    fn decoder(&mut self) -> PassthroughCodec {
        PassthroughCodec
    }
}

impl Encoder for PassthroughCodec {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, item: Vec<u8>, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&item);
        Ok(())
    }
}

impl Decoder for PassthroughCodec {
    type Item = Vec<u8>;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Vec<u8>>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining()).to_vec()))
    }
}
