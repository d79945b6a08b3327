//! Converts timestamps, which have both cluster time and wall-clock time, to API messages.

use crate::ToProto;
use yard_core::command::Stamp;
use yard_proto::v1;

impl ToProto for Stamp {
    type Proto = v1::Stamp;

    fn to_proto(&self) -> v1::Stamp {
        v1::Stamp { cluster_ms: self.cluster_ms, wall_ms: self.wall_ms }
    }
}
