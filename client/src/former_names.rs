//! The former names of this crate's methods.
//!
//! They forward to the present names, so that code written for earlier releases of the Rust SDK
//! still compiles. New code uses the present names. `client/sdk/tests/released_names` checks that
//! no released name disappears.
//!
//! The former names of other items are part of a module's path, so they stay in their modules.

use crate::{Client, Roster, Upload, UploadSender};
use bytes::Bytes;

#[doc(hidden)]
impl Client {
    #[must_use]
    pub fn learnt(&self) -> Option<Roster> {
        self.discovered_coordinators()
    }
}

#[doc(hidden)]
impl Upload {
    #[must_use]
    pub fn inputs(&self) -> UploadSender {
        self.sender()
    }
}

#[doc(hidden)]
impl UploadSender {
    #[must_use]
    pub fn send(&self, data: Bytes) -> bool {
        self.blocking_send(data)
    }
}
