//! One line of a rank: `cmd=put kvsname=K key=K value=V`.

/// What a rank says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Command<'a> {
    /// It begins, in this version of the protocol.
    Init { version: u32 },
    /// How long names and values may be.
    Maxes,
    /// How many ranks there could be.
    UniverseSize,
    /// Which of several programs it is.
    Appnum,
    /// The name of the space of keys.
    SpaceName,
    /// Tells something to all.
    Put { key: &'a str, value: &'a str },
    /// Asks what somebody has told.
    Get { key: &'a str },
    /// Waits for all.
    Barrier,
    /// It has done with MPI.
    Finalize,
    /// It gives up, and all others shall.
    Abort { code: i32 },
    /// The first line of a request for more processes; lines follow up to [`SPAWN_END`].
    Spawn,
    /// What we do not do, and what the answer to it is called.
    Refused { answer: &'static str },
}

/// The last line of [`Command::Spawn`].
pub(super) const SPAWN_END: &str = "endcmd";

impl<'a> Command<'a> {
    /// Reads a line; none: it is no command of PMI-1.
    pub(super) fn read(line: &'a str) -> Option<Command<'a>> {
        if line == "mcmd=spawn" {
            return Some(Command::Spawn);
        }
        let refused = |answer| Some(Command::Refused { answer });
        match field(line, "cmd")? {
            "init" => Some(Command::Init { version: field(line, "pmi_version")?.parse().ok()? }),
            "get_maxes" => Some(Command::Maxes),
            "get_universe_size" => Some(Command::UniverseSize),
            "get_appnum" => Some(Command::Appnum),
            "get_my_kvsname" => Some(Command::SpaceName),
            "put" => {
                // A value goes to the end of its line, whatever it holds.
                let (before, value) = line.split_once(" value=")?;
                Some(Command::Put { key: field(before, "key")?, value })
            }
            "get" => Some(Command::Get { key: field(line, "key")? }),
            "barrier_in" => Some(Command::Barrier),
            "finalize" => Some(Command::Finalize),
            "abort" => {
                let code = field(line, "exitcode").and_then(|code| code.parse().ok());
                Some(Command::Abort { code: code.unwrap_or(1) })
            }
            "publish_name" => refused("publish_result"),
            "unpublish_name" => refused("unpublish_result"),
            "lookup_name" => refused("lookup_result"),
            _ => None,
        }
    }
}

/// The value of a field without spaces.
fn field<'a>(line: &'a str, name: &str) -> Option<&'a str> {
    line.split(' ').find_map(|field| field.strip_prefix(name)?.strip_prefix('='))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_goes_to_the_end_of_its_line() {
        let line = "cmd=put kvsname=yard key=-bcast-1-0 value=a key=b value= c ";
        let put = Command::Put { key: "-bcast-1-0", value: "a key=b value= c " };
        assert_eq!(Command::read(line), Some(put));
    }

    #[test]
    fn what_lacks_a_part_is_no_command() {
        for line in ["", "cmd=", "init", "cmd=init", "cmd=put key=a", "cmd=put value=a", "cmd=get"]
        {
            assert_eq!(Command::read(line), None, "{line}");
        }
    }
}
