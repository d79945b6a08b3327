//! The calls that a member serves: the public API, and what agents and other members ask.
//!
//! Every call is authenticated first (`auth`). Reads see all that was answered before them, on any
//! member; writes go to the leader, whoever was asked.

mod agents;
mod attempt_location;
mod auth;
mod backup;
mod certify;
mod checkpoint;
mod cluster;
mod cluster_status;
mod code;
mod exec;
mod explain;
mod explanation;
mod failure_report;
mod feature_level;
mod file_servers;
mod file_targets;
mod files;
mod holders;
mod images;
mod input_binding;
mod input_files;
mod jobs;
mod last_lines;
mod leaving;
mod log_replicas;
mod logs;
mod member_join;
mod members;
mod membership;
mod merge;
mod mounts_away;
mod node_logs;
mod nodes;
mod output_list;
mod outputs;
mod pending_reasons;
mod permissions;
mod read;
mod refusal;
mod remove;
mod request_buffer;
mod samples;
mod secrets;
mod serve;
mod setup;
mod stream_auth;
mod submit;
mod submit_image;
mod unauthenticated;
mod unheard;
mod unknown_names;
mod uploads;
mod users;
mod volumes;
mod watch;
mod write;

pub(crate) use auth::AuthLayer;

use crate::member::Member;
use std::ops::Deref;
use std::sync::Arc;
use tonic::service::Routes;
use yard_common::limits::{INTERNAL_FRAME_BYTES_MAX, MEMBER_FRAME_BYTES_MAX, PUBLIC_BYTES_MAX};
use yard_proto::internal::agent_service_server::AgentServiceServer;
use yard_proto::internal::member_service_server::MemberServiceServer;
use yard_proto::v1::cluster_service_server::ClusterServiceServer;
use yard_proto::v1::code_service_server::CodeServiceServer;
use yard_proto::v1::holder_service_server::HolderServiceServer;
use yard_proto::v1::image_service_server::ImageServiceServer;
use yard_proto::v1::interactive_service_server::InteractiveServiceServer;
use yard_proto::v1::job_service_server::JobServiceServer;
use yard_proto::v1::node_service_server::NodeServiceServer;
use yard_proto::v1::sample_service_server::SampleServiceServer;
use yard_proto::v1::secret_service_server::SecretServiceServer;
use yard_proto::v1::user_service_server::UserServiceServer;
use yard_proto::v1::volume_service_server::VolumeServiceServer;

/// Serves the calls of one member.
#[derive(Clone)]
pub(crate) struct Api(Arc<Member>);

impl Deref for Api {
    type Target = Arc<Member>;

    fn deref(&self) -> &Arc<Member> {
        &self.0
    }
}

/// All services of a member.
pub(crate) fn routes(member: &Arc<Member>) -> Routes {
    let api = Api(Arc::clone(member));
    // A request is a job file and a little more; answers are pages.
    macro_rules! public {
        ($server:ident) => {
            $server::new(api.clone()).max_decoding_message_size(PUBLIC_BYTES_MAX)
        };
    }
    let agents = AgentServiceServer::new(api.clone());
    let members = MemberServiceServer::new(api.clone());
    let mut routes = Routes::builder();
    routes
        .add_service(public!(JobServiceServer))
        .add_service(public!(InteractiveServiceServer))
        .add_service(public!(NodeServiceServer))
        .add_service(public!(SampleServiceServer))
        .add_service(public!(ImageServiceServer))
        .add_service(public!(SecretServiceServer))
        .add_service(public!(HolderServiceServer))
        .add_service(public!(UserServiceServer))
        .add_service(public!(VolumeServiceServer))
        .add_service(public!(ClusterServiceServer))
        .add_service(public!(CodeServiceServer))
        .add_service(agents.max_decoding_message_size(INTERNAL_FRAME_BYTES_MAX))
        .add_service(members.max_decoding_message_size(MEMBER_FRAME_BYTES_MAX));
    routes.routes()
}
