//! Lists the services and RPCs, from the descriptors of the .proto files.

use prost::Message;
use prost_types::FileDescriptorSet;

/// The encoded descriptors of only the public API, for gRPC reflection.
pub const PUBLIC_DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/public.bin"));

/// The encoded descriptors of the public API and the internal protocol.
const ALL_DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/all.bin"));

/// One method of a gRPC service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rpc {
    /// The HTTP/2 path of its requests, such as `/yard.v1.JobService/Submit`.
    pub path: String,
    /// The full name of the request message, such as `yard.v1.SubmitRequest`.
    pub request: String,
    /// The full name of the response message.
    pub response: String,
    /// Whether the client sends a stream of requests, instead of one.
    pub client_streams: bool,
    /// Whether the server sends a stream of responses, instead of one.
    pub server_streams: bool,
}

impl Rpc {
    /// Whether the method belongs to the public API.
    #[must_use]
    pub fn is_public(&self) -> bool {
        self.path.starts_with("/yard.v1.")
    }
}

/// Returns every method of every service, public and internal, sorted by path.
#[must_use]
pub fn rpcs() -> Vec<Rpc> {
    let mut methods = Vec::new();
    for file in descriptors().file {
        let package = file.package().to_string();
        for service in &file.service {
            methods.extend(service.method.iter().map(|method| Rpc {
                path: format!("/{package}.{}/{}", service.name(), method.name()),
                request: method.input_type().trim_start_matches('.').to_string(),
                response: method.output_type().trim_start_matches('.').to_string(),
                client_streams: method.client_streaming(),
                server_streams: method.server_streaming(),
            }));
        }
    }
    methods.sort();
    methods
}

/// The descriptors that this crate was built from.
pub(crate) fn descriptors() -> FileDescriptorSet {
    FileDescriptorSet::decode(ALL_DESCRIPTORS).expect("the build wrote these bytes itself")
}
