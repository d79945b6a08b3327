//! The gRPC services of a coordinator, one directory each. `agents` and `members` are the internal
//! services; the others are the public API.
//!
//! `auth` authenticates and authorises every call before it reaches its service. `shared` holds
//! what several services use. A read on any coordinator sees every write that was acknowledged
//! before it; a write is forwarded to the leader.

mod agents;
mod auth;
mod cluster;
mod code;
mod history;
mod holders;
mod images;
mod interactive;
mod jobs;
mod machines;
mod members;
mod nodes;
pub(crate) mod samples;
mod secrets;
mod services;
mod shared;
mod spending;
mod users;
mod volumes;

pub(crate) use auth::AuthLayer;
pub(crate) use jobs::{ended_attempts, job_details, job_labels};

use crate::limits::{INTERNAL_FRAME_BYTES_MAX, MEMBER_FRAME_BYTES_MAX, PUBLIC_BYTES_MAX};
use crate::member::Member;
use std::ops::Deref;
use std::sync::Arc;
use tonic::service::Routes;
use yard_proto::internal::agent_service_server::AgentServiceServer;
use yard_proto::internal::instance_service_server::InstanceServiceServer;
use yard_proto::internal::member_service_server::MemberServiceServer;
use yard_proto::v1::cluster_service_server::ClusterServiceServer;
use yard_proto::v1::code_service_server::CodeServiceServer;
use yard_proto::v1::history_service_server::HistoryServiceServer;
use yard_proto::v1::holder_service_server::HolderServiceServer;
use yard_proto::v1::image_service_server::ImageServiceServer;
use yard_proto::v1::interactive_service_server::InteractiveServiceServer;
use yard_proto::v1::job_service_server::JobServiceServer;
use yard_proto::v1::machine_service_server::MachineServiceServer;
use yard_proto::v1::metric_service_server::MetricServiceServer;
use yard_proto::v1::node_service_server::NodeServiceServer;
use yard_proto::v1::sample_service_server::SampleServiceServer;
use yard_proto::v1::secret_service_server::SecretServiceServer;
use yard_proto::v1::service_service_server::ServiceServiceServer;
use yard_proto::v1::spending_service_server::SpendingServiceServer;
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
    let instances = InstanceServiceServer::new(api.clone());
    let members = MemberServiceServer::new(api.clone());
    let mut routes = Routes::builder();
    routes
        .add_service(public!(JobServiceServer))
        .add_service(public!(InteractiveServiceServer))
        .add_service(public!(NodeServiceServer))
        .add_service(public!(MachineServiceServer))
        .add_service(public!(SpendingServiceServer))
        .add_service(public!(SampleServiceServer))
        .add_service(public!(MetricServiceServer))
        .add_service(public!(HistoryServiceServer))
        .add_service(public!(ImageServiceServer))
        .add_service(public!(SecretServiceServer))
        .add_service(public!(HolderServiceServer))
        .add_service(public!(UserServiceServer))
        .add_service(public!(VolumeServiceServer))
        .add_service(public!(ClusterServiceServer))
        .add_service(public!(CodeServiceServer))
        .add_service(public!(ServiceServiceServer))
        .add_service(instances.max_decoding_message_size(INTERNAL_FRAME_BYTES_MAX))
        .add_service(agents.max_decoding_message_size(INTERNAL_FRAME_BYTES_MAX))
        .add_service(members.max_decoding_message_size(MEMBER_FRAME_BYTES_MAX));
    routes.routes()
}
