//! The program's version, and the commands that it supports. `main` passes them down as a
//! [`BuildInfo`] value, so that one test can run an older and a newer version together.

use minicbor::decode::Error as DecodeError;
use yard_common::id::FeatureLevel;
use yard_core::command::{Command, Envelope, required_level};
use yard_core::feature::{FEATURE_LEVEL_MAX, data_format};

/// Describes one version of the program.
#[derive(Clone, Copy, Debug)]
pub struct BuildInfo {
    /// The version number, as shown to users.
    pub version: &'static str,
    /// The highest feature level that this version supports. It supports all lower levels too.
    pub feature_level_max: FeatureLevel,
    /// Encodes and decodes the commands that this version supports.
    pub codec: CommandCodec,
}

/// The functions that encode, decode and classify the commands that a version supports.
#[derive(Clone, Copy, Debug)]
pub struct CommandCodec {
    /// The feature level that a command needs.
    pub required_level: fn(&Command) -> FeatureLevel,
    /// Encodes one command.
    pub encode_command: fn(&Command) -> Vec<u8>,
    /// Decodes the commands of an entry. An unknown command is an error.
    pub decode_entry: fn(&[u8]) -> Result<Commands, DecodeError>,
}

/// The commands of an entry, in order, each with its envelope.
pub type Commands = Vec<(Envelope, Command)>;

impl BuildInfo {
    /// This version.
    pub const CURRENT: BuildInfo = BuildInfo {
        version: env!("CARGO_PKG_VERSION"),
        feature_level_max: FEATURE_LEVEL_MAX,
        codec: CommandCodec {
            required_level: self::required_level,
            encode_command: self::encode_command,
            decode_entry: self::decode_entry,
        },
    };

    /// The text that `yard --version` prints after the program name.
    #[must_use]
    pub fn long_version(&self) -> String {
        let version = self.version;
        let level = self.feature_level_max;
        format!("{version} (feature level {level}, data format {})", data_format(level))
    }
}

fn encode_command(command: &Command) -> Vec<u8> {
    minicbor::to_vec(command).expect("writing to memory does not fail")
}

fn decode_entry(bytes: &[u8]) -> Result<Commands, DecodeError> {
    minicbor::decode(bytes)
}
