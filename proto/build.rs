//! Compiles the .proto files, without protoc: messages, clients, servers, and the descriptors.

use prost::Message;
use prost_types::{DescriptorProto, FileDescriptorSet};
use std::error::Error;
use std::path::PathBuf;

/// The root directory of the .proto files, relative to this crate.
const PROTO_DIR: &str = "proto";
/// The files of the public API, which gRPC reflection exposes.
const PUBLIC_FILES: [&str; 29] = [
    "yard/v1/checkpoint_status.proto",
    "yard/v1/cluster.proto",
    "yard/v1/code.proto",
    "yard/v1/common.proto",
    "yard/v1/data.proto",
    "yard/v1/events.proto",
    "yard/v1/explain.proto",
    "yard/v1/files.proto",
    "yard/v1/history.proto",
    "yard/v1/holders.proto",
    "yard/v1/images.proto",
    "yard/v1/interactive.proto",
    "yard/v1/job_files.proto",
    "yard/v1/jobs.proto",
    "yard/v1/logs.proto",
    "yard/v1/machines.proto",
    "yard/v1/metrics.proto",
    "yard/v1/nodes.proto",
    "yard/v1/progress.proto",
    "yard/v1/samples.proto",
    "yard/v1/scheduling.proto",
    "yard/v1/secrets.proto",
    "yard/v1/services.proto",
    "yard/v1/spending.proto",
    "yard/v1/steps.proto",
    "yard/v1/users.proto",
    "yard/v1/volumes.proto",
    "yard/v1/watchdog.proto",
    "yard/v1/diagnosis.proto",
];
/// The files of the internal protocol among agents, coordinators and services.
const INTERNAL_FILES: [&str; 13] = [
    "yard/internal/v1/agent.proto",
    "yard/internal/v1/checkpoints.proto",
    "yard/internal/v1/copies.proto",
    "yard/internal/v1/files.proto",
    "yard/internal/v1/history.proto",
    "yard/internal/v1/images.proto",
    "yard/internal/v1/inputs.proto",
    "yard/internal/v1/instance.proto",
    "yard/internal/v1/member.proto",
    "yard/internal/v1/peer.proto",
    "yard/internal/v1/portal.proto",
    "yard/internal/v1/programs.proto",
    "yard/internal/v1/setup.proto",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed={PROTO_DIR}");
    let out_dir = PathBuf::from(std::env::var("OUT_DIR")?);
    let all_descriptors = protox::compile(PUBLIC_FILES.iter().chain(&INTERNAL_FILES), [PROTO_DIR])?;
    let mut public_descriptors = protox::compile(PUBLIC_FILES, [PROTO_DIR])?;
    let mut all_embedded_descriptors = all_descriptors.clone();
    // Comments (`source_code_info`) become the documentation of the generated code. The descriptors
    // that are embedded in the program do not need them, so strip them there.
    for file in public_descriptors.file.iter_mut().chain(&mut all_embedded_descriptors.file) {
        file.source_code_info = None;
    }
    std::fs::write(out_dir.join("public.bin"), public_descriptors.encode_to_vec())?;
    std::fs::write(out_dir.join("all.bin"), all_embedded_descriptors.encode_to_vec())?;
    let unary_request_impls = generate_unary_request_impls(&public_descriptors);
    std::fs::write(out_dir.join("unary_requests.rs"), unary_request_impls)?;
    tonic_prost_build::configure()
        // Use `Bytes` for the `bytes` fields of all messages.
        .bytes(".")
        .boxed(".yard.internal.v1.JobRecord.details")
        // These types have redacting `Debug` implementations, in `src/secret.rs`.
        .skip_debug([".yard.v1.Secret", ".yard.v1.SecretValue"])
        .emit_rerun_if_changed(false)
        .compile_fds(all_descriptors)?;
    for path in ["yard.v1.rs", "yard.internal.v1.rs"].map(|name| out_dir.join(name)) {
        std::fs::write(&path, rewrite_unary_methods(&std::fs::read_to_string(&path)?))?;
    }
    Ok(())
}

/// Rewrites the generated unary methods to call the shared code in `src/unary.rs`. Tonic has no
/// option for that.
fn rewrite_unary_methods(generated_code: &str) -> String {
    const CODEC: &str = "tonic_prost::ProstCodec::default()";
    assert!(generated_code.contains(CODEC), "tonic's generated code has changed");
    // Each method creates its codec, and then makes one call with it. So the text up to the next
    // codec shows whether the method is unary.
    let mut parts = generated_code.split(CODEC);
    let mut rewritten_code = parts.next().unwrap_or_default().to_string();
    for after_codec in parts {
        rewritten_code +=
            if after_codec.contains(".unary(") { "crate::unary::BytesCodec" } else { CODEC };
        rewritten_code += &after_codec
            .replace("self.inner.unary(", "crate::unary::call(&mut self.inner, ")
            .replace("grpc.unary(method", "grpc.unary(crate::unary::Method::new(method)");
    }
    rewritten_code
}

/// Generates an implementation of `UnaryRequest` for the request of each unary RPC.
fn generate_unary_request_impls(descriptors: &FileDescriptorSet) -> String {
    let messages = descriptors.file.iter().flat_map(|file| &file.message_type);
    let has_request_id =
        |message: &&DescriptorProto| message.field.iter().any(|field| field.name() == "request_id");
    let requests_with_id: Vec<&str> =
        messages.filter(has_request_id).map(DescriptorProto::name).collect();
    let mut code = String::new();
    for service in descriptors.file.iter().flat_map(|file| &file.service) {
        for method in &service.method {
            if method.client_streaming() || method.server_streaming() {
                continue;
            }
            let request_type = method.input_type().trim_start_matches(".yard.v1.");
            let response_type = method.output_type().trim_start_matches(".yard.v1.");
            let path = format!("/yard.v1.{}/{}", service.name(), method.name());
            let request_id_expression = if requests_with_id.contains(&request_type) {
                "Some(&mut self.request_id)"
            } else {
                "None"
            };
            code += &format!(
                "impl UnaryRequest for crate::v1::{request_type} {{
                    type Response = crate::v1::{response_type};
                    const PATH: &str = {path:?};
                    fn request_id_mut(&mut self) -> Option<&mut Bytes> {{ {request_id_expression} }}
                }}\n"
            );
        }
    }
    code
}
