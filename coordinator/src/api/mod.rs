//! The gRPC services of a coordinator, grouped in directories by subject. `AgentService`,
//! `MemberService` and `InstanceService` are internal; the others are the public API.
//! `HolderService` manages queues, pools and workspaces, whose jobs hold resources.
//! `ServiceService` manages the providers and the portal.
//!
//! `auth` authenticates and authorizes every call before it reaches its service. `shared` has the
//! code that several services use. A read on any coordinator reflects every write that was
//! acknowledged before the read began; a write is forwarded to the leader.

mod agents;
mod auth;
mod cluster;
mod code;
mod config;
mod data;
mod history;
mod images;
mod interactive;
mod jobs;
mod machines;
mod members;
mod nodes;
mod samples;
mod secrets;
mod services;
mod shared;
mod spending;
mod users;
mod volumes;
mod watchdog;

pub(crate) use auth::AuthLayer;

use crate::limits::{INTERNAL_FRAME_BYTES_MAX, MEMBER_FRAME_BYTES_MAX, PUBLIC_REQUEST_BYTES_MAX};
use crate::member::LocalCoordinator;
use std::ops::Deref;
use std::sync::Arc;
use tonic::service::Routes;
use yard_proto::internal::agent_service_server::AgentServiceServer;
use yard_proto::internal::instance_service_server::InstanceServiceServer;
use yard_proto::internal::member_service_server::MemberServiceServer;
use yard_proto::v1::cluster_service_server::ClusterServiceServer;
use yard_proto::v1::code_service_server::CodeServiceServer;
use yard_proto::v1::data_service_server::DataServiceServer;
use yard_proto::v1::file_service_server::FileServiceServer;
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
use yard_proto::v1::watchdog_service_server::WatchdogServiceServer;

/// Implements all gRPC services of one coordinator.
#[derive(Clone)]
pub(crate) struct Api(Arc<LocalCoordinator>);

impl Deref for Api {
    type Target = Arc<LocalCoordinator>;

    fn deref(&self) -> &Arc<LocalCoordinator> {
        &self.0
    }
}

/// The routes of all gRPC services of a coordinator.
pub(crate) fn routes(coordinator: &Arc<LocalCoordinator>) -> Routes {
    let api = Api(Arc::clone(coordinator));
    // The largest public request is a job file with its envelope. Responses are paginated, so they
    // need no limit here.
    macro_rules! public_service {
        ($server:ident) => {
            $server::new(api.clone()).max_decoding_message_size(PUBLIC_REQUEST_BYTES_MAX)
        };
    }
    let agent_service = AgentServiceServer::new(api.clone());
    let instance_service = InstanceServiceServer::new(api.clone());
    let member_service = MemberServiceServer::new(api.clone());
    let mut routes = Routes::builder();
    routes
        .add_service(public_service!(JobServiceServer))
        .add_service(public_service!(FileServiceServer))
        .add_service(public_service!(InteractiveServiceServer))
        .add_service(public_service!(NodeServiceServer))
        .add_service(public_service!(MachineServiceServer))
        .add_service(public_service!(SpendingServiceServer))
        .add_service(public_service!(SampleServiceServer))
        .add_service(public_service!(WatchdogServiceServer))
        .add_service(public_service!(MetricServiceServer))
        .add_service(public_service!(HistoryServiceServer))
        .add_service(public_service!(ImageServiceServer))
        .add_service(public_service!(SecretServiceServer))
        .add_service(public_service!(HolderServiceServer))
        .add_service(public_service!(UserServiceServer))
        .add_service(public_service!(VolumeServiceServer))
        .add_service(public_service!(ClusterServiceServer))
        .add_service(public_service!(CodeServiceServer))
        .add_service(public_service!(DataServiceServer))
        .add_service(public_service!(ServiceServiceServer))
        .add_service(instance_service.max_decoding_message_size(INTERNAL_FRAME_BYTES_MAX))
        .add_service(agent_service.max_decoding_message_size(INTERNAL_FRAME_BYTES_MAX))
        .add_service(member_service.max_decoding_message_size(MEMBER_FRAME_BYTES_MAX));
    routes.routes()
}
