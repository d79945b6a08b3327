//! `yard` for end-to-end tests. Cargo rebuilds a package's own binaries before its tests, so these
//! tests cannot run a stale program.
//!
//! A copy of this binary with [`NEXT_VERSION_MARK`] appended acts as a later version, for upgrade
//! tests: it supports one more feature level, and one more cluster setting, `next`. One binary
//! serves as both versions because linking the program is slow.
//!
//! The *new command* is an ordinary `SetClusterSetting` for `next`. In the Raft log, however, it is
//! encoded as if it were a new variant of [`Command`], which only the later version can decode.
#![forbid(unsafe_code)]

use minicbor::decode::Error;
use minicbor::{Decoder, Encoder};
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::process::ExitCode;
use yard_common::id::FeatureLevel;
use yard_coordinator::{BuildInfo, CommandCodec, Commands};
use yard_core::command::{Command, ConfigCommand};
use yard_integration::NEXT_VERSION_MARK;

/// The new command's tag in the encoded `Command` enum. No real variant uses this number.
const NEW_COMMAND_TAG: u32 = 1_000;
/// The setting that only the later version can set.
const NEW_SETTING: &str = "next";
/// The feature level that the new command requires.
const NEXT_FEATURE_LEVEL: FeatureLevel = FeatureLevel(BuildInfo::CURRENT.feature_level_max.0 + 1);

fn main() -> ExitCode {
    if !has_next_version_mark().unwrap_or(false) {
        return yard_program::main(BuildInfo::CURRENT);
    }
    let build = BuildInfo {
        version: concat!(env!("CARGO_PKG_VERSION_MAJOR"), ".999.0"),
        feature_level_max: NEXT_FEATURE_LEVEL,
        codec: CommandCodec {
            required_level: required_feature_level,
            encode_command,
            decode_entry: decode_commands,
        },
    };
    yard_program::main_with_settings(build, &[NEW_SETTING])
}

/// Whether the running executable ends with [`NEXT_VERSION_MARK`].
fn has_next_version_mark() -> io::Result<bool> {
    let mut file = File::open("/proc/self/exe")?;
    let mut tail = [0; NEXT_VERSION_MARK.len()];
    file.seek(SeekFrom::End(-(tail.len() as i64)))?;
    file.read_exact(&mut tail)?;
    Ok(tail == NEXT_VERSION_MARK.as_bytes())
}

/// The value that `command` sets, if it is the new command.
fn new_setting_value(command: &Command) -> Option<&str> {
    match command {
        Command::Config(ConfigCommand::SetClusterSetting(name, Some(value)))
            if name == NEW_SETTING =>
        {
            Some(value)
        }
        _ => None,
    }
}

fn required_feature_level(command: &Command) -> FeatureLevel {
    match new_setting_value(command) {
        Some(_) => NEXT_FEATURE_LEVEL,
        None => (BuildInfo::CURRENT.codec.required_level)(command),
    }
}

fn encode_command(command: &Command) -> Vec<u8> {
    let Some(value) = new_setting_value(command) else {
        return (BuildInfo::CURRENT.codec.encode_command)(command);
    };
    let mut encoder = Encoder::new(Vec::new());
    let cannot_fail_reason = "writing to memory does not fail";
    let encoder =
        encoder.array(2).expect(cannot_fail_reason).u32(NEW_COMMAND_TAG).expect(cannot_fail_reason);
    encoder.array(1).expect(cannot_fail_reason).str(value).expect(cannot_fail_reason);
    std::mem::take(encoder.writer_mut())
}

/// Decodes a log entry's list of envelopes and commands.
fn decode_commands(bytes: &[u8]) -> Result<Commands, Error> {
    let mut decoder = Decoder::new(bytes);
    let count = decoder.array()?.ok_or_else(|| Error::message("a list must have a length"))?;
    let pairs = (0..count).map(|_| {
        // Skips the header of the (envelope, command) pair.
        decoder.array()?;
        Ok((decoder.decode()?, decode_command(&mut decoder)?))
    });
    pairs.collect()
}

fn decode_command(decoder: &mut Decoder<'_>) -> Result<Command, Error> {
    let mut lookahead = decoder.probe();
    lookahead.array()?;
    if lookahead.u32()? != NEW_COMMAND_TAG {
        return decoder.decode();
    }
    // Skips the outer array header, the tag, and the header of the array of fields.
    decoder.array()?;
    decoder.skip()?;
    decoder.array()?;
    let value = decoder.str()?.to_string();
    Ok(Command::Config(ConfigCommand::SetClusterSetting(NEW_SETTING.into(), Some(value))))
}
