//! Parses a PMI-1 request line, such as `cmd=put kvsname=K key=K value=V`.

/// A request from a rank.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Command<'a> {
    /// Starts a session in this version of the protocol.
    Init { version: u32 },
    /// Asks for the maximum lengths of names, keys and values.
    Maxes,
    /// Asks for the maximum number of ranks.
    UniverseSize,
    /// Asks which program of a multi-program job the rank runs.
    Appnum,
    /// Asks for the name of the key-value space.
    SpaceName,
    /// Publishes a value to all ranks.
    Put { key: &'a str, value: &'a str },
    /// Reads a published value.
    Get { key: &'a str },
    /// Waits for all ranks.
    Barrier,
    /// Ends the session.
    Finalize,
    /// Aborts the whole gang with this exit code.
    Abort { code: i32 },
    /// The first line of a request for more processes. Further lines follow, up to [`SPAWN_END`].
    Spawn,
    /// An unsupported request, with the command name of its reply.
    Refused { answer: &'static str },
}

/// The last line of [`Command::Spawn`].
pub(super) const SPAWN_END: &str = "endcmd";

impl<'a> Command<'a> {
    /// Parses a line. Returns `None` if it is not a valid PMI-1 request.
    pub(super) fn parse(line: &'a str) -> Option<Command<'a>> {
        if line == "mcmd=spawn" {
            return Some(Command::Spawn);
        }
        let unsupported = |reply_command| Some(Command::Refused { answer: reply_command });
        match field(line, "cmd")? {
            "init" => Some(Command::Init { version: field(line, "pmi_version")?.parse().ok()? }),
            "get_maxes" => Some(Command::Maxes),
            "get_universe_size" => Some(Command::UniverseSize),
            "get_appnum" => Some(Command::Appnum),
            "get_my_kvsname" => Some(Command::SpaceName),
            "put" => {
                // A value extends to the end of the line, and may contain spaces.
                let (before_value, value) = line.split_once(" value=")?;
                Some(Command::Put { key: field(before_value, "key")?, value })
            }
            "get" => Some(Command::Get { key: field(line, "key")? }),
            "barrier_in" => Some(Command::Barrier),
            "finalize" => Some(Command::Finalize),
            "abort" => {
                let exit_code =
                    field(line, "exitcode").and_then(|exit_code| exit_code.parse().ok());
                Some(Command::Abort { code: exit_code.unwrap_or(1) })
            }
            "publish_name" => unsupported("publish_result"),
            "unpublish_name" => unsupported("unpublish_result"),
            "lookup_name" => unsupported("lookup_result"),
            _ => None,
        }
    }
}

/// Returns the value of the field `name=VALUE` in a line. The value ends at the next space.
fn field<'a>(line: &'a str, name: &str) -> Option<&'a str> {
    line.split(' ').find_map(|field| field.strip_prefix(name)?.strip_prefix('='))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_extends_to_the_end_of_its_line() {
        let line = "cmd=put kvsname=yard key=-bcast-1-0 value=a key=b value= c ";
        let put = Command::Put { key: "-bcast-1-0", value: "a key=b value= c " };
        assert_eq!(Command::parse(line), Some(put));
    }

    #[test]
    fn an_incomplete_line_is_not_a_command() {
        for line in ["", "cmd=", "init", "cmd=init", "cmd=put key=a", "cmd=put value=a", "cmd=get"]
        {
            assert_eq!(Command::parse(line), None, "{line}");
        }
    }
}
