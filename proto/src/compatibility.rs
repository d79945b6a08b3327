//! Tests that the protocol stays backward compatible: compares every field, enum value and RPC in
//! the descriptors with the list in `published.txt`. Also tests the conventions for enums and
//! request ids.
//!
//! A line that disappears or changes breaks peers of earlier versions. Record new lines with
//! `UPDATE=1 cargo test -p yard-proto`, and review them like code.

use crate::descriptor::descriptors;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, EnumDescriptorProto, FieldDescriptorProto};
use std::collections::BTreeSet;

const PUBLISHED_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/published.txt");

/// The RPCs that need no request id, apart from those that match the `READ_ONLY_PREFIXES`. The
/// comment above each group gives the reason.
const RPCS_WITHOUT_REQUEST_ID: [&str; 16] = [
    // The nested `SubmitRequest` has the id.
    "/yard.v1.JobService/Replace",
    // These are idempotent.
    "/yard.v1.ClusterService/AddMember",
    "/yard.v1.ClusterService/DecommissionMember",
    "/yard.v1.ClusterService/RemoveMember",
    "/yard.v1.ClusterService/TransferLeader",
    "/yard.v1.DataService/Evacuate",
    "/yard.v1.ImageService/Pull",
    "/yard.v1.ImageService/Remove",
    // Files that are already stored are not written again.
    "/yard.v1.CodeService/Upload",
    "/yard.v1.DataService/NameOutput",
    "/yard.v1.DataService/Put",
    "/yard.v1.JobService/WriteFiles",
    // These act on a running job through a stream to its node, and change no cluster state.
    "/yard.v1.InteractiveService/Checkpoint",
    "/yard.v1.InteractiveService/Exec",
    "/yard.v1.InteractiveService/Forward",
    // This only reads the cluster; the client writes the backup file.
    "/yard.v1.ClusterService/SaveBackup",
];
/// The name prefixes of read-only RPCs. `RenewCertificate` counts as read-only, since it leaves the
/// old certificate unchanged.
const READ_ONLY_PREFIXES: [&str; 17] = [
    "CheckBucket",
    "CheckPool",
    "List",
    "Get",
    "Attempts",
    "Explain",
    "Watch",
    "Latest",
    "Logs",
    "SetupLog",
    "Read",
    "WhoAmI",
    "Status",
    "ReplicationStatus",
    "Events",
    "Usage",
    "RenewCertificate",
];

/// Describes the current protocol, with one line for each message, field, enum value and RPC.
fn current_lines() -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    for file in descriptors().file {
        let package = file.package().to_string();
        for message in &file.message_type {
            add_message_lines(&package, message, &mut lines);
        }
        for enum_type in &file.enum_type {
            add_enum_lines(&package, enum_type, &mut lines);
        }
    }
    for rpc in crate::rpcs() {
        let stream_prefix = |is_stream: bool| if is_stream { "stream " } else { "" };
        let request_prefix = stream_prefix(rpc.client_streams);
        let response_prefix = stream_prefix(rpc.server_streams);
        let crate::Rpc { path, request, response, .. } = rpc;
        lines.insert(format!(
            "rpc {path} ({request_prefix}{request}) returns ({response_prefix}{response})"
        ));
    }
    lines
}

fn add_message_lines(scope: &str, message: &DescriptorProto, lines: &mut BTreeSet<String>) {
    let name = format!("{scope}.{}", message.name());
    lines.insert(format!("message {name}"));
    for field in &message.field {
        lines.insert(format!("field {name} {}", field_text(message, field)));
    }
    for nested_message in &message.nested_type {
        add_message_lines(&name, nested_message, lines);
    }
    for nested_enum in &message.enum_type {
        add_enum_lines(&name, nested_enum, lines);
    }
}

fn field_text(message: &DescriptorProto, field: &FieldDescriptorProto) -> String {
    let type_name = match field.r#type() {
        Type::Message | Type::Enum => field.type_name().trim_start_matches('.').to_string(),
        scalar => scalar.as_str_name().trim_start_matches("TYPE_").to_lowercase(),
    };
    let label = match field.label() {
        Label::Repeated => "repeated ",
        Label::Optional | Label::Required if field.proto3_optional() => "optional ",
        Label::Optional | Label::Required => "",
    };
    // Ignore the synthetic oneof that proto3 generates for an optional field.
    let oneof_index = field.oneof_index.filter(|_| !field.proto3_optional());
    let oneof = oneof_index.and_then(|index| message.oneof_decl.get(usize::try_from(index).ok()?));
    let oneof_suffix = oneof.map(|oneof| format!(" of {}", oneof.name())).unwrap_or_default();
    format!("{:03} {} {label}{type_name}{oneof_suffix}", field.number(), field.name())
}

fn add_enum_lines(scope: &str, enum_type: &EnumDescriptorProto, lines: &mut BTreeSet<String>) {
    let name = format!("{scope}.{}", enum_type.name());
    for value in &enum_type.value {
        lines.insert(format!("value {name} {:03} {}", value.number(), value.name()));
    }
}

/// Returns the lines of `current` that are not published yet. If published lines are missing from
/// `current`, returns those as the error.
fn added_lines(
    published: &BTreeSet<String>,
    current: &BTreeSet<String>,
) -> Result<Vec<String>, Vec<String>> {
    let removed: Vec<String> = published.difference(current).cloned().collect();
    if removed.is_empty() {
        Ok(current.difference(published).cloned().collect())
    } else {
        Err(removed)
    }
}

fn published_lines() -> BTreeSet<String> {
    let text = std::fs::read_to_string(PUBLISHED_PATH).unwrap_or_default();
    text.lines().map(str::to_string).collect()
}

#[test]
fn published_definitions_are_unchanged() {
    let current = current_lines();
    let added = added_lines(&published_lines(), &current).unwrap_or_else(|removed| {
        panic!("these were published and must stay as they are:\n{}", removed.join("\n"))
    });
    if !added.is_empty() {
        let should_update = std::env::var_os("UPDATE").is_some();
        assert!(should_update, "new; record them with UPDATE=1:\n{}", added.join("\n"));
        let lines: Vec<String> = current.into_iter().collect();
        std::fs::write(PUBLISHED_PATH, lines.join("\n") + "\n").unwrap();
    }
}

#[test]
fn renumbering_a_field_is_detected_and_adding_one_is_allowed() {
    let to_set = |lines: &[&str]| lines.iter().map(|line| (*line).to_string()).collect();
    let published: BTreeSet<String> = to_set(&["field a.B 001 c uint32", "message a.B"]);
    let renumbered = to_set(&["field a.B 002 c uint32", "message a.B"]);
    let removed = added_lines(&published, &renumbered).unwrap_err();
    assert_eq!(removed, ["field a.B 001 c uint32"]);
    let extended = to_set(&["field a.B 001 c uint32", "field a.B 002 d bool", "message a.B"]);
    assert_eq!(added_lines(&published, &extended).unwrap(), ["field a.B 002 d bool"]);
}

#[test]
fn lines_include_types_labels_and_oneofs() {
    let current = current_lines();
    for line in [
        "field yard.v1.Job 008 state yard.v1.JobState",
        "field yard.v1.Job 012 time_limit_ms optional uint64",
        "field yard.v1.Job 033 nodes_held repeated string",
        "field yard.v1.WatchResponse 002 compacted yard.v1.Compacted of what",
        "value yard.v1.JobState 000 JOB_STATE_UNSPECIFIED",
        "rpc /yard.v1.JobService/Watch (yard.v1.WatchJobsRequest) \
         returns (stream yard.v1.WatchResponse)",
    ] {
        assert!(current.contains(line), "{line}");
    }
}

#[test]
fn every_enum_starts_with_an_unspecified_zero() {
    let proto_files = descriptors().file;
    let enums: Vec<_> = proto_files.iter().flat_map(|file| &file.enum_type).collect();
    assert!(enums.len() > 10, "the descriptors include the enums");
    for enum_type in enums {
        let first_value = &enum_type.value[0];
        assert_eq!(first_value.number(), 0, "{}", enum_type.name());
        assert!(first_value.name().ends_with("_UNSPECIFIED"), "{}", first_value.name());
    }
}

#[test]
fn every_mutating_rpc_has_a_request_id() {
    let proto_files = descriptors().file;
    let public_rpcs = crate::rpcs().into_iter().filter(crate::Rpc::is_public);
    for rpc in public_rpcs {
        let method_name = rpc.path.rsplit('/').next().unwrap();
        let is_read_only = READ_ONLY_PREFIXES.iter().any(|prefix| method_name.starts_with(prefix));
        let request_name = rpc.request.rsplit('.').next().unwrap();
        let mut messages = proto_files.iter().flat_map(|file| &file.message_type);
        let message = messages.find(|message| message.name() == request_name).unwrap();
        let has_request_id = message.field.iter().any(|field| field.name() == "request_id");
        let needs_request_id =
            !is_read_only && !RPCS_WITHOUT_REQUEST_ID.contains(&rpc.path.as_str());
        assert_eq!(has_request_id, needs_request_id, "{}", rpc.path);
    }
}
