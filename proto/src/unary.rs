//! Makes and serves unary gRPC calls with messages that are already encoded as bytes. So tonic's
//! framing is compiled once, instead of once for each method. `build.rs` makes the generated
//! clients and servers call this module.

use bytes::{Buf, BufMut, Bytes};
use prost::Message;
use tonic::client::GrpcService;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::{Body, BoxFuture, StdError, http};
use tonic::server::UnaryService;
use tonic::{Request, Response, Status};

/// The request of a unary RPC of the public API. Each RPC has its own request type, which
/// identifies it.
pub trait UnaryRequest: Message {
    /// The RPC's response.
    type Response: Message + Default;

    /// The RPC's path, such as `/yard.v1.JobService/Submit`.
    const PATH: &str;

    /// The request id, which makes retries idempotent. Only requests that change something have
    /// one.
    fn request_id_mut(&mut self) -> Option<&mut Bytes>;
}

include!(concat!(env!("OUT_DIR"), "/unary_requests.rs"));

/// A codec for messages that are already encoded: it passes their bytes through unchanged.
pub struct BytesCodec;

/// Calls a unary method as a client: encodes the request, and decodes the response.
pub(crate) async fn call<T, Output: Message + Default>(
    grpc: &mut tonic::client::Grpc<T>,
    request: Request<impl Message>,
    path: http::uri::PathAndQuery,
    codec: BytesCodec,
) -> Result<Response<Output>, Status>
where
    T: GrpcService<tonic::body::Body, ResponseBody: Body<Error: Into<StdError>> + Send + 'static>,
{
    let response = grpc.unary(request.map(encode), path, codec).await?;
    let (metadata, bytes, extensions) = response.into_parts();
    Ok(Response::from_parts(metadata, decode(bytes)?, extensions))
}

/// A method of a gRPC server: the handler of one RPC, with its message types erased.
pub(crate) struct Method(Box<dyn FnMut(Request<Bytes>) -> ResponseFuture<Bytes> + Send>);

type ResponseFuture<T> = BoxFuture<Response<T>, Status>;

impl Method {
    pub(crate) fn new<Input: Message + Default, Output: Message + 'static>(
        mut handler: impl UnaryService<Input, Response = Output, Future = ResponseFuture<Output>>
        + Send
        + 'static,
    ) -> Method {
        Method(Box::new(move |request| {
            let (metadata, extensions, bytes) = request.into_parts();
            let call_handler =
                |message| handler.call(Request::from_parts(metadata, extensions, message));
            let response_future = decode(bytes).map(call_handler);
            Box::pin(async { Ok(response_future?.await?.map(encode)) })
        }))
    }
}

impl UnaryService<Bytes> for Method {
    type Response = Bytes;
    type Future = ResponseFuture<Bytes>;

    fn call(&mut self, request: Request<Bytes>) -> ResponseFuture<Bytes> {
        let Method(handler) = self;
        handler(request)
    }
}

fn encode(message: impl Message) -> Bytes {
    message.encode_to_vec().into()
}

/// Decodes a message. Fails with the same status as tonic's protobuf codec.
pub fn decode<T: Message + Default>(bytes: Bytes) -> Result<T, Status> {
    T::decode(bytes).map_err(|error| Status::internal(error.to_string()))
}

impl Codec for BytesCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = BytesCodec;
    type Decoder = BytesCodec;

    fn encoder(&mut self) -> BytesCodec {
        BytesCodec
    }

    fn decoder(&mut self) -> BytesCodec {
        BytesCodec
    }
}

impl Encoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
