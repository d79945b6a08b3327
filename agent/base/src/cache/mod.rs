//! What stays on the disk of a node for the next jobs of an account: virtual environments of Python
//! packages, and copies of inputs; and for all accounts, layers of images.
//!
//! ```text
//! cache/packages/1000/   of that account: nobody else gets into it
//!   <key>/               an entry; whoever fills it or begins to use it holds its lock
//!     whole              made last; its time is that of the last use
//! cache/public/65533/    copies for all accounts, which a user without any rights makes
//! cache/images/0/        see `yard_agent_images`
//! ```
//!
//! - `entry` is how programs of a job use it, which run as the job's user.
//! - `order` is how a step tells its program what to do, and hears which entries it uses.
//! - `keeper` is the agent, which removes what was used longest ago.
//! - `locality` tells the leader what there is.
//!
//! **Invariants:** which entries an assignment uses stands in the directory of its shim before it
//! uses them, and is written down under their lock. So nothing goes that is in use, and nothing is
//! taken for whole that is not. Root opens nothing in the directory of an account but entries, each
//! by its name, and no link.

mod entry;
mod keeper;
mod locality;
mod order;

pub use entry::{Entry, WHOLE};
pub use keeper::{Keeper, enforce_budget};
pub use locality::note;
pub use order::{Answer, answers, ask, in_use, take_order};

use crate::account::Account;
use crate::paths::Paths;
use crate::prepare_error::PrepareError;
use crate::task_files::make_dir;
use std::path::PathBuf;
use yard_runtime::digest::Sha256;

/// What is kept: a directory of the cache, and the file of a shim that names its entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Virtual environments.
    Packages,
    /// Copies of inputs.
    Inputs,
    /// Copies of inputs for all accounts.
    Public,
    /// Layers and documents of images.
    Images,
}

impl Kind {
    const ALL: [Kind; 4] = [Kind::Packages, Kind::Inputs, Kind::Public, Kind::Images];

    /// The name of its directory in the cache, and of its file in a shim's directory.
    pub fn name(self) -> &'static str {
        match self {
            Kind::Packages => "packages",
            Kind::Inputs => "inputs",
            Kind::Public => "public",
            Kind::Images => "images",
        }
    }

    /// Who gets into the directory of an account.
    fn mode(self) -> u32 {
        match self {
            Kind::Packages | Kind::Inputs | Kind::Images => 0o700,
            // Whoever knows the name of an entry.
            Kind::Public => 0o711,
        }
    }
}

/// Characters of a key.
const KEY_LEN: usize = 20;

/// The name of an entry whose content follows from all of these.
pub fn key<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> String {
    let mut hash = Sha256::default();
    for part in parts {
        // Where one ends and the next begins counts.
        hash.update(&(part.len() as u64).to_le_bytes());
        hash.update(part);
    }
    hash.finish()[..KEY_LEN / 2].iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Whether a line of an answer names an entry.
pub fn is_key(text: &str) -> bool {
    // Those of images are whole digests: nobody must find two layers with one key.
    [KEY_LEN, 64].contains(&text.len())
        && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// Makes the directory of an account, in which nobody else writes.
pub fn directory_of(paths: &Paths, kind: Kind, account: &Account) -> Result<PathBuf, PrepareError> {
    let above = paths.cache().join(kind.name());
    make_dir(&above, 0o711)?;
    let directory = above.join(account.uid.to_string());
    make_dir(&directory, kind.mode())?;
    account.give(&directory)?;
    Ok(directory)
}
