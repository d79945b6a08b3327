//! The payloads of the stream between the leader and an instance of the provider service.

use crate::limits::{INSTANCE_TEXT_BYTES_MAX, PAYLOAD_BYTES_MAX, SMALL_PAYLOAD_BYTES_MAX};
use crate::wire::Payload;
use yard_core::provision::{
    IntentList, Observation, PoolCheck, ProviderHello, ServiceInstance, VmQuery,
};

impl Payload for PoolCheck {
    const NAME: &'static str = "pool check";
    const BYTES_MAX: usize = PAYLOAD_BYTES_MAX;
}

impl Payload for VmQuery {
    const NAME: &'static str = "VM query";
    const BYTES_MAX: usize = SMALL_PAYLOAD_BYTES_MAX;
}

impl Payload for ProviderHello {
    const NAME: &'static str = "provider hello";
    const BYTES_MAX: usize = SMALL_PAYLOAD_BYTES_MAX;

    fn validate(&self) -> Result<(), String> {
        // The fields named `..._or_...` have one meaning for a provider, and another for a portal.
        let ServiceInstance { host, version, driver_or_issuer: driver, account_or_url: account } =
            &self.instance;
        let fields =
            [("host", host), ("version", version), ("driver", driver), ("account", account)];
        for (field, text) in fields {
            if text.len() > INSTANCE_TEXT_BYTES_MAX || text.contains(char::is_control) {
                return Err(format!(
                    "`{field}` must have at most {INSTANCE_TEXT_BYTES_MAX} bytes and no control \
                     characters"
                ));
            }
        }
        Ok(())
    }
}

impl Payload for IntentList {
    const NAME: &'static str = "provider work";
    const BYTES_MAX: usize = PAYLOAD_BYTES_MAX;
}

impl Payload for Vec<Observation> {
    const NAME: &'static str = "observations";
    const BYTES_MAX: usize = PAYLOAD_BYTES_MAX;
}
